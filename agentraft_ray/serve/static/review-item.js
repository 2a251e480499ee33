// One item of the review inbox: its findings, its form and the buttons that decide it.

import { session } from "./api.js";
import { ask, field, fieldName, h, notice, replace, runLink } from "./dom.js";
import { drafts, submitted } from "./drafts.js";
import { EarlierEffects, effectsSoFar } from "./effects.js";
import { Form } from "./form.js";
import { outcomeQuestion, SameCause } from "./outcomes.js";
import { keyButton } from "./stage.js";
import { remarksOf, valueBox } from "./values.js";

export const CAUSES = { approval: "approval", rejected: "rejected", disagreement: "disagreement", unknown_effect: "unclear action", question: "question" };
const PROPOSALS = { accept: "accepts", reject: "rejects", answer: "answers", release: "releases" };
export const causeBadge = ({ cause, culprit }) => h("span", { class: `badge is-${cause}` }, culprit ? "has this happened?" : CAUSES[cause]);
export const titleOf = (entry) => (entry.row_id === null ? entry.wait.run_id : entry.row_id.replace(/^\d+$/, "Row $&"));

export function headline({ step, node, about, cause }) {
  const output = { approval: "is waiting for your approval", rejected: "has not passed verification", disagreement: "has no agreed output" }[cause];
  return `${node || step} ${{ output, running: "needs your approval to run", failure: "has failed, and needs your value", question: "asks", entity: "is blocked by an unknown effect" }[about]}`;
}

const digit = (index) => (index < 9 ? String(index + 1) : null);

// Copy the marks of whole texts, and the findings on candidates, to the form.
function annotated({ form, output, candidates }) {
  if (output?.is_text) form.value.marks = output.marks;
  for (const choice of form.value?.choices ?? []) {
    const candidate = candidates.find(({ id }) => id === choice.candidate);
    if (candidate?.shown.is_text) choice.field.marks = candidate.shown.marks;
    if (candidate) choice.finding = candidate.finding || (!candidate.is_usable && "The vote could not use this output.");
  }
  return form;
}

// The notes that the next attempt of a step receives. A rejection removes those that are not checked.
function noteList(notes, legend, isReadOnly = false) {
  return notes.length > 0 && h("fieldset", { class: "notes" }, h("legend", {}, legend),
    notes.map((text) => h("label", {}, h("input", { type: "checkbox", value: text, checked: true, disabled: isReadOnly }), " ", text)));
}

// The messages about an invalid edit fit the form only if it has that edit, and no removed row has shifted the others.
const isPlaced = ({ changes }) => changes?.removed.length === 0;

const removedFrom = (list) => (list ? [...list.querySelectorAll("input:not(:checked)")].map(({ value }) => value) : []);

export class ItemCard {
  // `inbox` provides decide(body, options), checkForm(wait, body), listSameCause(wait) and skip().
  constructor(item, inbox) {
    const { wait, output } = item;
    Object.assign(this, { item, wait, inbox, hasEnded: false });
    const draft = drafts.get(wait.id) ?? this.invalidDraft() ?? {};
    this.note = h("input", { type: "text", name: "note", maxlength: 2000, value: draft.note, "aria-label": "Note", placeholder: "Add a note (n)", oninput: () => this.saveDraft() });
    this.takesAnswer = wait.about === "question" && !wait.options.length;
    this.takesResult = Boolean(wait.culprit && item.form.value);
    this.form = new Form(annotated(item), {
      check: this.allows(this.takesAnswer || this.takesResult ? "answer" : "accept") && ((body) => inbox.checkForm(wait, body)),
      saved: draft.changes,
      problems: isPlaced(draft) || wait.about === "failure" ? item.problems : [],
      flagged: output?.marks.map((range) => [...output.text].slice(...range).join("")),
      title: this.takesResult ? "If it has happened, what did the service return?" : this.takesAnswer ? "Your answer" : "Result",
      onchange: () => {
        this.saveDraft();
        if (!this.hasEnded) this.warn("");
      },
    });
    this.proposals = h("div", { class: "finding is-approval proposals" });
    this.listed = wait.effects.length ? new EarlierEffects(wait, this.allows("answer")) : null;
    this.sameCause = wait.culprit && this.allows("answer") ? new SameCause(inbox.listSameCause(wait)) : null;
    this.notes = noteList(item.notes, "If you reject this result, the next attempt receives the checked notes too", !this.allows("reject"));
    this.alert = h("p", { class: "notice", role: "alert", hidden: true });
    this.buttons = h("div", { class: "row" });
    this.element = h("article", { class: "card item", tabindex: -1, "data-wait": wait.id, "aria-label": titleOf(item) },
      h("div", { class: "row" }, h("h2", {}, titleOf(item)), causeBadge(wait), h("span", { class: "grow" }),
        item.batch && h("a", { class: "meta", href: `#/batch/${item.batch}` }, `Batch ${item.batch}`), h("a", { class: "meta", href: runLink(wait.run_id) }, "History")),
      item.goal && h("div", { class: "dim" }, valueBox(item.goal)), this.finding(), this.listed?.element, this.sameCause?.element, this.earlier(), this.proposals, this.form.element,
      item.original && h("details", {}, h("summary", {}, `Edited by ${wait.edited_by || "a reviewer"}. Show the original`), valueBox(item.original.text, true)), !this.listed && effectsSoFar(item), this.notes,
      h("footer", {}, this.alert, session.may("operate") ? this.note : h("p", { class: "dim" }, "This token is read-only. Decisions need the scope ", h("code", {}, "operate"), "."), this.buttons));
    this.drawProposals(item);
    this.drawControls();
  }

  // The text that stays the same when the item returns after an invalid entry.
  get subject() {
    return this.wait.about === "question" ? this.item.question : this.item.output?.text;
  }

  isSubjectOf({ run_id, step, subject }) {
    return run_id === this.wait.run_id && step === this.wait.step && subject === this.subject;
  }

  // Return the entries with which this item was sent before, if they were invalid. The server restores those of a failed step.
  invalidDraft() {
    const { wait, item } = this;
    if (!item.problems.length || wait.about === "failure") return null;
    return submitted.entries().find(([, one]) => this.isSubjectOf(one))?.[1].draft;
  }

  allows(kind) {
    return session.may("operate") && !this.hasEnded && this.wait.decisions.includes(kind);
  }

  finding() {
    const { cause, verdict, invalid_edit: invalid } = this.wait;
    const { question, problems } = this.item;
    const problem = ({ field: name, message }) => h("p", { class: "question" }, name && `${fieldName(name)}: `, message);
    return [
      problems.length > 0 && h("div", { class: "finding is-rejected" },
        h("strong", {}, invalid ? `The edit by ${invalid.by || "a reviewer"} is invalid` : "The last answer is invalid"), problems.map(problem)),
      h("div", { class: `finding is-${cause}` }, h("strong", {}, headline(this.wait)),
        this.wait.culprit ? outcomeQuestion(question) : question && h("p", { class: "question" }, this.listed ? question.split("\n")[0] : question), remarksOf(verdict)),
    ];
  }

  // The decisions on earlier outputs of the step. The finding says why the latest one does not apply.
  earlier() {
    const { decided, decided_fields: fields, finding } = this.item;
    if (!decided.length) return ["approval", "question"].includes(this.wait.cause) && !this.wait.invalid_edit && finding && h("p", { class: "finding is-approval" }, finding);
    return h("div", { class: "finding is-approval" }, h("strong", {}, finding), decided.map((one, at) => h("details", { open: !at || one === this.accepted },
      h("summary", {}, `${one.kind === "accept" ? "Accepted" : "Rejected"} by ${one.by || "a reviewer"}${one.note && `: ${one.note}`}`), this.form.show(fields[at]))));
  }

  // The decisions that wait for further reviewers.
  drawProposals({ proposed, proposed_fields: fields }) {
    this.proposed = proposed;
    const line = ({ by, kind, note }, at) => h("li", {},
      h("strong", {}, by === session.me.name ? `${by} (you)` : by),
      `${PROPOSALS[kind]}${fields[at] ? ":" : ""}`,
      fields[at] && this.form.show(fields[at]),
      note && h("span", { class: "dim" }, ` ${note}`));
    const differ = proposed.some(({ supporters }) => supporters < proposed.length);
    const reason = differ ? "These decisions differ, so this item waits until enough reviewers agree." : "This item waits for more reviewers with the same decision.";
    replace(this.proposals, proposed.length > 0 && [h("ul", {}, proposed.map(line)), h("p", {}, `${reason} Only the latest decision of each reviewer counts.`)]);
  }

  // The latest accepted value that nobody has rejected since.
  get accepted() {
    return this.item.decided.find((one, at, all) => one.kind === "accept" && all.findIndex(({ id }) => id === one.id) === at);
  }

  drawControls() {
    const { wait } = this;
    const answers = this.allows("answer") && !this.allows("accept") && wait.options.map((value, index) => keyButton(digit(index), wait.meanings[value] ?? value, () => this.answer(value), { class: "answer", value }));
    const isExplained = Object.keys(wait.meanings).length > 0;
    replace(this.buttons,
      isExplained && h("div", { class: "answers" }, answers),
      keyButton("s", this.hasEnded || !session.may("operate") ? "Next" : "Skip", () => this.inbox.skip()),
      session.may("operate") && !this.hasEnded && this.item.earlier_steps.length > 0 && keyButton("B", "Send back…", () => this.sendBack(), { class: "send-back" }),
      this.allows("reject") && keyButton("d", "Reject", () => this.decideWithoutForm("Reject", "reject", { remove_notes: removedFrom(this.notes) }), { class: "danger reject" }),
      !isExplained && answers,
      this.allows("answer") && this.takesAnswer && [keyButton("e", "Edit", () => this.form.edit()), keyButton("Ctrl+Enter", "Answer", () => this.saveForm("answer"), { class: "main answer" })],
      this.allows("release") && keyButton("r", "Release…", () => this.release()),
      this.allows("accept") && this.accepted && keyButton("k", "Keep the accepted value", () => this.decideWithoutForm("Keep the accepted value", "accept", { candidate: this.accepted.id })),
      this.allows("accept") && keyButton("a", "Accept", () => this.accept(), { class: "main accept saves" }));
  }

  decide(kind, body) {
    this.inbox.decide({ kind, ...body, note: this.note.value }, { others: kind === "answer" ? this.sameCause?.selected : [] });
  }

  saveForm(kind) {
    const { form } = this;
    const hasEntries = this.takesAnswer || form.isChanged || form.disputes.open.length > 0;
    this.inbox.decide({ kind, ...form.body(), note: this.note.value }, { hasEntries });
  }

  async decideWithoutForm(action, kind, body) {
    if (await this.form.mayIgnoreText(action)) this.decide(kind, body);
  }

  answer(value) {
    const problem = this.listed?.problem(value);
    if (problem) return this.warn(problem);
    if (!(this.takesResult && value === "yes" && this.form.isChanged)) return this.decideWithoutForm(this.wait.meanings[value], "answer", { value, effects: this.listed?.selected });
    this.inbox.decide({ kind: "answer", value, note: this.note.value }, { others: this.sameCause?.selected, result: this.form.body(), hasEntries: true });
  }

  async accept() {
    if (this.wait.about === "failure" && !this.form.isChanged) return this.warn("Enter the value first.");
    if (this.wait.cause === "rejected" && !this.form.isChanged && !this.form.disputes.open.length) {
      if (!session.may("overrule")) return this.warn("You may correct or reject this result. Accepting it unchanged needs the scope overrule.");
      const values = await ask("Accept despite the finding?", [h("p", { class: "finding is-rejected" }, this.item.finding),
        field("Why is the result right?", h("input", { type: "text", name: "note", required: true, maxlength: 2000, value: this.note.value }))], { yes: "Accept" });
      if (!values) return;
      this.note.value = values.note;
      this.saveDraft();
    }
    this.saveForm("accept");
  }

  async sendBack() {
    const steps = this.item.earlier_steps;
    const notes = new Map(steps.map((step) => [step.name, noteList(step.notes, `${step.name} receives the checked notes too`)]));
    const choice = ({ name, output }) => [h("label", { class: "earlier-step" },
      h("input", { type: "radio", name: "blame", value: name, required: true, checked: steps.length === 1 }),
      h("div", {}, h("strong", {}, name), h("pre", {}, output.text, output.is_truncated && "…"))), notes.get(name)];
    const values = await ask("Send back to an earlier step", [
      h("p", {}, "The step is done again with your note, and so are the steps after it. This item is neither approved nor refused. If one of these steps has already acted, you are asked first."),
      this.form.changes.hasText && h("p", { class: "notice" }, "What you have typed into the form is not saved."),
      h("fieldset", { class: "earlier-steps" }, h("legend", {}, "Which result is wrong?"), steps.map(choice)),
      field("What is wrong with it?", h("input", { type: "text", name: "note", required: true, maxlength: 2000, value: this.note.value, autofocus: steps.length === 1 }))], { yes: "Send back" });
    if (!values) return;
    this.note.value = values.note;
    this.saveDraft();
    this.decide("reject", { blame: values.blame, remove_notes: removedFrom(notes.get(values.blame)) });
  }

  async release() {
    if (await ask("Release the entity?", h("p", {}, "Waiting runs will act on it. First check whether the unknown effect has happened."), { yes: "Release", danger: true })) this.decide("release");
  }

  saveDraft() {
    const draft = { title: titleOf(this.item), run_id: this.wait.run_id, note: this.note.value, changes: this.form.changes.state };
    drafts.put(this.wait.id, (this.form.isChanged || draft.note) && draft);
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
