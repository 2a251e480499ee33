// One item of the review inbox, with the monitor's only form for individual decisions.

import { session } from "./api.js";
import { ago, ask, badge, field, h, notice, number, replace, runLink } from "./dom.js";
import { drafts } from "./drafts.js";
import { formOf } from "./form.js";
import { highlighted, remarksOf, valueBox, verdictName } from "./values.js";

export const CAUSES = { approval: "approval", rejected: "rejected", disagreement: "disagreement", unknown_effect: "unknown effect", question: "question" };
export const causeBadge = (cause) => h("span", { class: `badge is-${cause}` }, CAUSES[cause]);
export const titleOf = (entry) => (entry.row_id === null ? entry.wait.run_id : `Row ${entry.row_id}`);

export function headline({ step, about, cause }) {
  const output = { approval: "is waiting for your approval", rejected: "has not passed verification", disagreement: "has no agreed output" }[cause];
  return `${step} ${{ output, running: "needs your approval to run", question: "asks", entity: "is blocked by an unknown effect" }[about]}`;
}

// The inbox finds the button of a pressed key by `data-press`, so a key does only what a visible button does.
export function keyButton(key, label, onclick, attributes) {
  return h("button", { type: "button", "data-press": key, onclick, ...attributes }, label, key && h("kbd", {}, key.replace(/^[A-Z]$/, "Shift+$&")));
}

const digit = (index) => (index < 9 ? String(index + 1) : null);
const part = (title, ...content) => h("section", { class: "pane" }, h("h3", {}, title), content);
const shownBox = (shown, kind = "") => h("pre", { class: `output ${kind} ${shown.is_text ? "prose" : ""}` }, highlighted(shown.text, shown.marks), shown.is_truncated && " […]");

export class ItemCard {
  // `inbox` provides decide(body), skip() and showInFull().
  constructor(item, inbox) {
    const { wait } = item;
    Object.assign(this, { item, wait, inbox, hasEnded: false });
    const draft = drafts.get(wait.id) ?? {};
    this.note = h("input", { type: "text", name: "note", maxlength: 2000, value: draft.note, "aria-label": "Note", placeholder: this.allows("deny") && wait.about === "output" ? "Note, or a hint for the retry (n)" : "Note (n)" });
    this.editor = h("textarea", { rows: 8, "aria-label": "Edited output", spellcheck: String(Boolean(item.output?.is_text)) });
    this.editor.value = draft.edit ?? "";
    this.editPane = part(item.output?.is_text ? "Your edit" : "Your edit, as JSON", this.editor);
    this.editPane.hidden = draft.edit === undefined;
    this.form = this.allows("answer") && !wait.options.length ? formOf(wait.form ?? { type: "string" }) : null;
    const answer = h("div", { class: "row" }, this.form?.inputs);
    this.fields = [...answer.querySelectorAll("input, select")];
    draft.answer?.forEach((value, index) => { this.fields[index].value = value; });
    this.alert = h("p", { class: "notice", role: "alert", hidden: true });
    this.candidates = h("div", { class: "panes" });
    this.buttons = h("div", { class: "row" });
    this.element = h("article", { class: "card item", tabindex: -1, "data-wait": wait.id, "aria-label": titleOf(item), oninput: () => this.saveDraft() },
      h("div", { class: "row" }, h("h2", {}, titleOf(item)), causeBadge(wait.cause), h("span", { class: "grow" }),
        h("span", { class: "dim meta" }, `${item.pipeline}, started ${ago(item.started_at)} ago`),
        item.batch && h("a", { href: `#/batch/${item.batch}` }, `Batch ${item.batch}`), h("a", { href: runLink(wait.run_id) }, "Run")),
      this.finding(), wait.cause === "disagreement" ? [this.candidates, this.values()] : [this.values(), this.candidates], this.effects(), answer,
      h("footer", {}, this.editPane, this.alert, session.may("operate") ? this.note : h("p", { class: "dim" }, "This token is read-only. Decisions need the scope ", h("code", {}, "operate"), "."), this.buttons));
    this.drawControls();
  }

  allows(kind) {
    return session.may("operate") && !this.hasEnded && this.wait.decisions.includes(kind);
  }

  finding() {
    const { cause, verdict, question, invalid_edit: invalid } = this.wait;
    return [
      invalid && h("div", { class: "finding is-rejected" }, h("strong", {}, `The edit by ${invalid.by || "a reviewer"} is invalid`), h("p", { class: "question" }, invalid.problem), valueBox(invalid.text)),
      h("div", { class: `finding is-${cause}` }, h("strong", {}, headline(this.wait)),
        verdict && cause !== "disagreement" && h("span", { class: "dim meta" }, `${verdict.verifier}: ${verdictName(verdict)}, confidence ${number(verdict.confidence, 2)}`),
        question && h("p", { class: "question" }, question), remarksOf(verdict)),
    ];
  }

  values() {
    const { goal, inputs, earlier, output, original, candidates } = this.item;
    const isCut = [inputs, output, original, ...Object.values(earlier), ...candidates.map((one) => one.shown)].some((shown) => shown?.is_truncated);
    return [
      isCut && h("p", { class: "notice row" }, "Long values are truncated, and cannot be accepted until they are shown in full.", keyButton("f", "Show in full", () => this.inbox.showInFull(), { class: "more" })),
      h("div", { class: "panes" },
        h("div", {}, part("Input", valueBox(goal), inputs.text !== "{}" && shownBox(inputs, "context")), Object.entries(earlier).map(([step, shown]) => part(`Output of ${step}`, shownBox(shown, "context")))),
        output && this.wait.cause !== "disagreement" && h("div", { class: "subject" }, part(original ? `Output, as edited by ${this.wait.edited_by || "a reviewer"}` : "Output", shownBox(output, "proposed")),
          original && part("Original output", shownBox(original, "compared")))),
    ];
  }

  effects() {
    const { effects, effects_total: total } = this.item;
    return total > 0 && part(total > effects.length ? `Effects so far (the latest ${effects.length} of ${number(total)})` : `Effects so far (${total})`,
      h("ol", { class: "actions" }, effects.map((one) => h("li", {}, h("div", { class: "call-head" }, h("span", { class: "name" }, one.name), badge(one.status)),
        Object.keys(one.arguments).length > 0 && valueBox(one.arguments), (one.error ?? one.result) !== null && h("div", { class: "dim" }, valueBox(one.error ?? one.result))))));
  }

  drawControls() {
    const { wait, item } = this;
    const isEditing = !this.editPane.hidden;
    const offers = (kind) => this.allows(kind) && !isEditing;
    const disabled = (wait.about === "running" ? [item.inputs, ...Object.values(item.earlier)] : [item.output]).some((shown) => shown?.is_truncated);
    const start = wait.invalid_edit?.text ?? (wait.cause === "disagreement" ? item.candidates[0]?.shown : item.output)?.edit_text ?? null;
    const hasChoice = wait.cause === "disagreement" || item.candidates.some(({ shown }) => shown.text !== (item.original ?? item.output).text);
    replace(this.candidates, hasChoice && item.candidates.map(({ id, voters, shown, finding, is_usable: isUsable }, index) => h("section", { class: "pane candidate" },
      h("h3", {}, `Candidate ${index + 1}, from ${voters.join(", ")}`), shownBox(shown, "compared"),
      (finding || !isUsable) && h("p", { class: "is-bad" }, finding || "The vote could not use this output."),
      offers("pick") && h("div", { class: "row" }, keyButton(digit(index), "Pick", () => this.decide("pick", id), { disabled: shown.is_truncated }),
        keyButton(null, "Edit this", () => this.edit(shown.edit_text), { class: "quiet", disabled: shown.edit_text === null })))));
    replace(this.buttons,
      offers("approve") && wait.cause === "approval" && keyButton("a", "Approve", () => this.decide("approve"), { class: "main approve", disabled }),
      offers("answer") && !offers("approve") && wait.options.map((option, index) => keyButton(digit(index), option, () => this.decide("answer", option), { class: "answer" })),
      offers("answer") && this.form && [keyButton("Ctrl+Enter", "Answer", () => this.decide("answer", this.form.answer()), { class: "main answer" }), keyButton("e", "Type", () => this.fields[0]?.focus())],
      offers("release") && keyButton("r", "Release…", () => this.release()),
      offers("edit") && keyButton("e", "Edit", () => this.edit(start), { class: wait.cause === "rejected" ? "main" : null, disabled: start === null }),
      offers("deny") && keyButton("d", "Deny", () => this.decide("deny"), { class: "danger deny" }),
      isEditing && this.allows("edit") && [keyButton("Ctrl+Enter", "Submit the edit", () => this.decide("edit", this.editor.value), { class: "main" }),
        keyButton("e", "Type", () => this.editor.focus()), keyButton("x", "Discard…", () => this.discard())],
      keyButton("s", this.hasEnded || !session.may("operate") ? "Next" : "Skip", () => this.inbox.skip()), h("span", { class: "grow" }),
      offers("approve") && wait.cause === "rejected" && keyButton("O", "Overrule…", () => this.overrule(), { class: "quiet dim", disabled }));
  }

  decide(kind, value = "", overrule = false) {
    this.inbox.decide({ kind, value, overrule, note: this.note.value });
  }

  async overrule() {
    const values = await ask("Overrule the verifier?", [h("p", {}, "This output has not passed verification. It will be committed unchanged, and count as correct when verifiers are trained."),
      h("p", { class: "finding is-rejected" }, this.item.finding), field("Why is the output correct?", h("input", { type: "text", name: "note", required: true, maxlength: 2000, value: this.note.value })),
    ], { yes: "Overrule and approve", danger: true });
    if (!values) return;
    this.note.value = values.note;
    this.saveDraft();
    this.decide("approve", "", true);
  }

  async release() {
    if (await ask("Release the entity?", h("p", {}, "Waiting runs will act on it. First check whether the unknown effect has happened."), { yes: "Release", danger: true })) this.decide("release");
  }

  // Open the editor with a text, or close it with null.
  edit(text) {
    this.editPane.hidden = text === null;
    this.editor.value = text ?? "";
    this.unedited = this.editor.value;
    this.saveDraft();
    this.drawControls();
    (text === null ? this.element : this.editor).focus({ preventScroll: true });
  }

  async discard() {
    if (await ask("Discard your edit?", [], { yes: "Discard", danger: true })) this.edit(null);
  }

  leaveField() {
    if (this.editor.value === this.unedited) this.edit(null);
    this.element.focus({ preventScroll: true });
  }

  saveDraft() {
    const edit = this.editPane.hidden || this.editor.value === this.unedited ? undefined : this.editor.value;
    const draft = { title: titleOf(this.item), run_id: this.wait.run_id, note: this.note.value, edit, answer: this.fields.map((one) => one.value) };
    drafts.put(this.wait.id, (edit !== undefined || draft.note || draft.answer.some(Boolean)) && draft);
  }

  warn(text) {
    notice(this.alert, text);
  }

  end(reason) {
    this.hasEnded = true;
    this.warn(`This item no longer waits.${drafts.has(this.wait.id) ? " Your text is kept as a draft." : ""} (${reason})`);
    this.drawControls();
  }
}
