// The fields of a form on which voters disagree, with a button for each voter's value.

import { count, h, labelOf, number, replace, toast } from "./dom.js";
import { hasParts, plainValue } from "./form-fields.js";

const CONTEXT_CELLS = 3;
const CONTEXT_CHARS = 40;

export class Disputes {
  // `form` provides changes, fields, isReadOnly, point(field), leaveField() and changed().
  constructor(form) {
    this.form = form;
    this.changes = form.changes;
    this.all = [];
    this.marked = null;
    this.rows = new Map(); // The row of a list that contains a field, by the field's name.
    this.copies = new Map(); // The function that redraws `copyOf` a field, by the field's name.
    this.progress = h("span", { class: "dim", role: "status" });
  }

  // The disputes without an answer.
  get open() {
    return this.all.filter(({ field }) => field.is_disputed && !this.changes.isAnswered(field.name));
  }

  draw() {
    const { root } = this.changes;
    if (root) this.find(root, [], []);
    const hasColumns = !this.form.isReadOnly && new Set(this.all.map(({ column }) => column)).size < this.all.length;
    return this.all.length > 0 && [
      h("h3", {}, root.choices.length ? "Choose the right answer" : "Disputed fields", this.progress),
      hasColumns && h("small", { class: "dim" }, "Hold Shift to take a voter's values for the rest of a column."),
      this.all.map((one) => one.element),
    ];
  }

  // `row` is the item of a list that contains the field, and `column` its path without indexes.
  find(field, labels, siblings, row = null, column = []) {
    this.rows.set(field.name, row);
    if (field.choices.length) return this.add(field, labels, siblings, JSON.stringify(column));
    const isList = field.kind === "list";
    field.parts.forEach((part, at) => {
      const label = isList ? `Row ${at + 1}` : labelOf(part.label);
      this.find(part, [...labels, label], labels.length ? field.parts : [], isList ? part : row, [...column, isList || part.label]);
    });
  }

  add(field, labels, siblings, column) {
    const agreed = siblings.filter((one) => !hasParts(one) && !one.is_disputed && one.text);
    const context = agreed.slice(0, CONTEXT_CELLS).map((one) => one.text.slice(0, CONTEXT_CHARS));
    const dispute = { field, column, editor: h("div", { class: "editor" }) };
    dispute.buttons = field.choices.map((choice, index) => h("button", {
      type: "button", class: "choice", disabled: this.form.isReadOnly,
      onclick: ({ shiftKey }) => (shiftKey ? this.chooseColumn(dispute, index) : this.choose(dispute, index)),
    },
    index < 9 && h("kbd", {}, String(index + 1)),
    this.form.fields.draw(choice.field, true),
    h("small", {}, choice.voters.join(", ")),
    choice.finding && h("small", { class: "is-bad" }, choice.finding)));
    dispute.element = h("div", { class: "dispute", role: "group", "aria-label": labels.join(", ") || "Answer", onfocusin: () => this.mark(dispute, false) },
      labels.length > 0 && h("div", {}, h("strong", {}, labels.join(" › ")), h("span", { class: "dim meta" }, ` ${context.join(" · ")}`)),
      h("div", { class: "choices" }, dispute.buttons),
      dispute.editor);
    this.all.push(dispute);
    this.drawEditor(dispute);
  }

  drawEditor(dispute) {
    const { field } = dispute;
    const { isReadOnly, fields } = this.form;
    const isOpen = field.is_disputed && !this.changes.chosen.has(field.name);
    const shown = isOpen ? { ...field, text: "", reading: "", marks: [] } : this.changes.current(field);
    const hasEditor = shown.kind !== "fixed" && !(isOpen && (hasParts(field) || isReadOnly));
    replace(dispute.editor, hasEditor && fields.draw({ ...shown, choices: [], marks: shown === field ? field.marks : [], dispute }, isReadOnly));
    this.drawAnswer(dispute);
  }

  drawAnswer({ field: { name }, buttons, element }) {
    const { chosen, typed } = this.changes;
    buttons.forEach((button, index) => { button.ariaPressed = String(chosen.get(name) === index && !typed.has(name)); });
    element.classList.toggle("is-answered", this.changes.isAnswered(name));
    this.copies.get(name)?.();
  }

  drawProgress() {
    const { length } = this.open;
    this.progress.textContent = length ? `${number(length)} left` : "";
  }

  // Return the place of a disputed field within the record, which shows its answer.
  copyOf(field) {
    const { name } = field;
    const button = h("button", { type: "button", class: "copy", onclick: () => this.mark(this.all.find((one) => one.field === field)) });
    const redraw = () => {
      const { typed } = this.changes;
      const shown = { ...this.changes.current(field), ...(typed.has(name) && { text: typed.get(name), reading: "" }) };
      if (!this.changes.isAnswered(name)) replace(button, "Disputed");
      else replace(button, hasParts(shown) ? "As chosen above" : plainValue(shown));
    };
    this.copies.set(name, redraw);
    redraw();
    return button;
  }

  mark(dispute, scrolls = true) {
    this.marked?.element.classList.remove("is-marked");
    this.marked = dispute;
    this.drawProgress();
    if (!dispute) return;
    dispute.element.classList.add("is-marked");
    if (scrolls) dispute.element.scrollIntoView({ block: "nearest" });
    this.form.point(dispute.field);
  }

  markNext() {
    const [first] = this.open;
    this.mark(first ?? this.marked, Boolean(first));
  }

  choose(dispute, index) {
    this.changes.filled.delete(dispute.field.name);
    this.take(dispute, index);
    this.mark(dispute, false);
    this.form.leaveField();
    this.form.changed(dispute.field.name);
  }

  // Choose the same voters' values in the later rows too. Answers that were given one by one stay.
  chooseColumn(dispute, index) {
    const { chosen, filled } = this.changes;
    const { voters } = dispute.field.choices[index];
    let rows = 0;
    for (const later of this.all.slice(this.all.indexOf(dispute) + 1)) {
      const { name, choices } = later.field;
      const isAnswered = (chosen.has(name) && !filled.has(name)) || this.changes.hasTextWithin(name);
      if (later.column !== dispute.column || isAnswered) continue;
      const matching = choices.filter((choice) => voters.some((voter) => choice.voters.includes(voter)));
      this.take(later, matching.length === 1 ? choices.indexOf(matching[0]) : null);
      filled.set(name, true);
      if (matching.length === 1) rows += 1;
    }
    toast(`Chose ${voters.join(", ")} in ${count(rows, "further row")}.`);
    this.choose(dispute, index);
  }

  take(dispute, index) {
    this.changes.choose(dispute.field.name, index);
    this.drawEditor(dispute);
  }
}
