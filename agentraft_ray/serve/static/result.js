// The result of a run, or the empty output of its failed step, beside its documents.

import { get, pathOf, post, session } from "./api.js";
import { h, notice, replace, runLink, toast } from "./dom.js";
import { effectsSoFar } from "./effects.js";
import { RecordForm } from "./record-form.js";

export async function resultPage(main, signal, runId) {
  const [{ form, digest, obstacle, failure }, run] = await Promise.all([get(`${pathOf(runId)}/result`, signal), get(pathOf(runId), signal)]);
  const problem = session.may("operate") && (failure || session.may("overrule")) ? obstacle : "A correction needs the scopes operate and overrule.";
  const record = new RecordForm(form, { readOnly: Boolean(problem) });
  const back = run.batch ? `#/batch/${run.batch}` : runLink(runId);
  const alert = h("p", { class: "notice", role: "alert", hidden: !problem }, problem);
  const note = h("input", { type: "text", name: "note", required: true, maxlength: 2000, "aria-label": "Reason", placeholder: failure ? "Where does the value come from?" : "Why does it need a correction?" });
  const save = async ({ currentTarget: button }) => {
    if (!record.isChanged) return notice(alert, "Change a field first.");
    if (!record.check() || !note.reportValidity()) return;
    button.disabled = true;
    try {
      const done = await post(`${pathOf(runId)}/correct`, { ...record.answers(), digest, note: note.value });
      toast(failure ? `Saved. ${done.next_step}` : "Corrected. The history keeps the earlier result.");
      location.hash = back;
    } catch (error) {
      notice(alert, error.message);
      button.disabled = false;
    }
  };
  document.addEventListener("keydown", (event) => {
    const action = record.actionOf(event);
    if (!action) return;
    event.preventDefault();
    action();
  }, { signal });
  replace(main, h("p", { class: "crumb" }, h("a", { href: back }, `← ${run.batch ?? runId}`)),
    h("article", { class: "card item" }, h("div", { class: "row" }, h("h2", { class: "grow" }, run.row_id ?? runId), h("a", { class: "meta", href: runLink(runId) }, "History")),
      failure && h("p", { class: "finding is-rejected" }, failure), effectsSoFar(run), record.element,
      h("footer", {}, alert, !problem && [note, h("button", { type: "button", class: "main", id: "save", onclick: save }, failure ? "Save the value" : "Save the correction")])));
}
