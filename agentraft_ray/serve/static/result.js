// The result of a run, or the empty output of its failed step, beside its documents.

import { get, pathOf, post, session } from "./api.js";
import { h, notice, replace, runLink, toast } from "./dom.js";
import { corrections } from "./drafts.js";
import { effectsSoFar } from "./effects.js";
import { Form } from "./form.js";
import { waitPath } from "./review.js";
import { Stage } from "./stage.js";

export async function resultPage(main, signal, runId) {
  const [result, run] = await Promise.all([get(`${pathOf(runId)}/result`, signal), get(pathOf(runId), signal)]);
  await new ResultPage(main, signal, runId, run, result).open();
}

class ResultPage {
  constructor(main, signal, runId, run, { form, digest, obstacle, failure }) {
    Object.assign(this, { main, signal, runId, run, digest, failure });
    this.obstacle = session.may("operate") ? obstacle : "A correction needs a token with the scope operate.";
    this.back = run.batch ? `#/batch/${run.batch}` : runLink(runId);
    this.stage = new Stage(this);
    const draft = (!this.obstacle && corrections.get(digest)) || {};
    this.form = new Form(form, {
      check: !this.obstacle && ((body) => post(`${waitPath({ run_id: runId, id: digest })}/check`, body)),
      saved: draft.changes,
      onchange: () => this.saveDraft(),
    });
    this.alert = h("p", { class: "notice", role: "alert", hidden: !this.obstacle }, this.obstacle);
    this.note = h("input", {
      type: "text", name: "note", required: true, maxlength: 2000, value: draft.note, "aria-label": "Reason", oninput: () => this.saveDraft(),
      placeholder: failure ? "Where does the value come from?" : "Why does it need a correction?",
    });
  }

  open() {
    const { run, runId, failure, form, note } = this;
    const save = h("button", { type: "button", class: "main saves", id: "save", "data-press": "Ctrl+Enter", onclick: () => this.save() }, failure ? "Save the value" : "Save the correction");
    const element = h("article", { class: "card item", tabindex: -1 },
      h("div", { class: "row" }, h("h2", { class: "grow" }, run.row_id ?? runId), h("a", { class: "meta", href: runLink(runId) }, "History")),
      failure && h("p", { class: "finding is-rejected" }, failure),
      effectsSoFar(run),
      form.element,
      h("footer", {}, this.alert, !this.obstacle && [note, save]));
    this.card = { element, form, note };
    replace(this.main, h("p", { class: "crumb" }, h("a", { href: this.back }, `← ${run.batch ?? runId}`)), this.stage.element);
    return this.work(() => replace(this.stage.element, element));
  }

  work(action) {
    return this.stage.work(action, (error) => notice(this.alert, error.message));
  }

  saveDraft() {
    notice(this.alert, "");
    const draft = { note: this.note.value, changes: this.form.changes.state };
    corrections.put(this.digest, (this.form.isChanged || draft.note) && draft);
  }

  save() {
    if (!this.form.isChanged) return notice(this.alert, "Change a field first.");
    this.work(async () => {
      await this.form.validate();
      if (!this.note.value.trim()) throw Object.assign(new Error("Give a reason first."), { show: () => this.note.focus() });
      const { digest, failure } = this;
      const saving = { warn: (text) => notice(this.alert, text), signal: this.signal };
      const done = await post(`${pathOf(this.runId)}/correct`, { ...this.form.body(), digest, note: this.note.value }, { saving });
      corrections.put(digest, null);
      toast(failure ? `Saved. ${done.next_step}` : "Corrected. The history keeps the earlier result.");
      location.hash = this.back;
    });
  }
}
