// A run's documents beside one value, with an input for each field. See `serve/_form.py`.
//
// Only changes are sent, as text, so JavaScript never rounds or reorders a value.

import { diffBox } from "./diff.js";
import { DocumentViewer } from "./documents.js";
import { count, h, keepingFocus, number, replace, toast, written } from "./dom.js";
import { formatMarkdown, looksLikeMarkdown } from "./markdown.js";
import { highlighted } from "./values.js";

const PAGE_ROWS = 50;
const CONTEXT_CELLS = 3;
const SEARCHED_TEXTS = 100;
const SEARCHED_CHARS = 200;
const DRAFT_CHARS = 600; // A longer text gets most of the form's width.
const BOOLEANS = { "": "", true: "Yes", false: "No" };

export const FORM_KEYS = [["1 to 9", "choose a value for the marked field"], ["Shift+1 to 9", "choose this voter for the rest of the column"], ["↑ ↓", "mark another disputed field"], ["e", "type a value"], ["Enter", "leave the field"], ["+ -", "zoom"], ["[ ]", "turn the page"], ["o", "rotate the page"]];
export const labelOf = (name) => name.replaceAll("_", " ").replace(/^./, (first) => first.toUpperCase());

const hasParts = ({ kind }) => kind === "record" || kind === "list";
const isWithin = (name, other) => !name || other === name || other.startsWith(`${name}.`) || other.startsWith(`${name}[`);
const isDay = (text) => new Date(text).toJSON()?.slice(0, 10) === text;
// The name of the month makes a swapped day and month obvious.
const spelled = (kind, text) => (kind === "date" && isDay(text) ? new Date(text).toLocaleDateString([], { dateStyle: "medium", timeZone: "UTC" }) : kind === "boolean" ? BOOLEANS[text] : text);
// The name of a class wraps between its words.
const breakable = (text) => text.split(/(?<=[_/.])/).map((word) => [word, h("wbr")]);
const plain = ({ kind, text, marks, options }) => (marks?.length
  ? h("bdi", { class: "shown" }, highlighted(text, marks), spelled(kind, text) !== text && h("span", { class: "dim" }, ` (${spelled(kind, text)})`))
  : h("bdi", { class: text ? "shown" : "dim" }, text ? (options?.length ? breakable(text) : spelled(kind, text)) : "(none)"));
const leavesOf = (field) => (field.kind === "record" ? field.parts.flatMap(leavesOf) : field.kind === "list" ? [] : [field]);
const searched = (fields) => fields.filter(({ kind, text }) => text && kind !== "boolean").slice(0, SEARCHED_TEXTS).map(({ text }) => text.slice(0, SEARCHED_CHARS).toWellFormed());
const renamed = (field, from, to) => field && { ...field, name: to + field.name.slice(from.length), parts: field.parts.map((part) => renamed(part, from, to)), blank: renamed(field.blank, from, to) };

// Show a text that is written in Markdown either formatted or in its input.
function withPreview(input, isEditing) {
  const preview = h("div", { class: "preview" });
  const show = (edits) => {
    input.hidden = !edits;
    preview.hidden = edits;
    if (!edits) replace(preview, formatMarkdown(input.value));
    tabs.forEach((tab, index) => { tab.ariaPressed = String(edits === (index === 1)); });
  };
  const tabs = [h("button", { type: "button", class: "read", onclick: () => show(false) }, "Formatted"), h("button", { type: "button", class: "edit", onclick: () => show(true) }, "Exact text")];
  show(isEditing);
  return [h("div", { class: "tabs" }, tabs), preview, input];
}

export class RecordForm {
  // `saved` is an earlier `state`. Fields that contain one of the `flagged` texts are marked.
  // A page passes its key events to `actionOf`, and posts `answers()` if `check()` returns true.
  constructor(form, { readOnly = false, saved, flagged = [], onchange = () => {} } = {}) {
    Object.assign(this, { root: form.value, readOnly, flagged, onchange, disputes: [], copies: new Map(), rows: new Map() });
    // By the name of a field: its text, its choice, the number of its new items, whether it is removed, and
    // whether its choice was made for a whole column.
    for (const name of ["typed", "chosen", "added", "removed", "filled"]) this[name] = new Map(saved?.[name]);
    this.viewer = form.documents.length ? new DocumentViewer(form.run_id, form.documents) : null;
    this.progress = h("span", { class: "dim", role: "status" });
    if (this.root) this.findDisputes(this.root, [], []);
    const rest = this.root && !this.root.choices.length && this.draw(this.root, readOnly);
    const hasColumns = !readOnly && new Set(this.disputes.map(({ column }) => column)).size < this.disputes.length;
    this.fields = h("div", { class: "fields", tabindex: -1 },
      this.disputes.length > 0 && [h("h3", {}, this.root.choices.length ? "Choose the right answer" : "Disputed fields", this.progress),
        hasColumns && h("small", { class: "dim" }, "Hold Shift to take a voter's values for the rest of a column."), this.disputes.map((one) => one.element)],
      rest && rest.childElementCount > 0 && [h("h3", {}, this.disputes.length ? "Agreed fields" : "Result"), rest]);
    this.element = h("div", { class: "record-form" },
      h("div", { class: "source" }, this.viewer?.element, form.context.map((one) => h("section", { class: "given" }, h("h3", {}, labelOf(one.label)), this.draw(one, true)))), this.fields);
    this.mark(this.open[0] ?? this.disputes[0]);
  }

  get state() {
    return { typed: [...this.typed], chosen: [...this.chosen], added: [...this.added], removed: [...this.removed], filled: [...this.filled] };
  }

  get isChanged() {
    const { fields, choices, candidate } = this.answers();
    return Boolean(candidate) || Object.keys({ ...fields, ...choices }).length > 0;
  }

  // The disputes without an answer.
  get open() {
    return this.disputes.filter(({ field }) => field.is_disputed && !this.chosen.has(field.name) && !this.typed.has(field.name));
  }

  // Return true if the form is complete. Otherwise show the first problem.
  check() {
    const [first] = this.open;
    if (first) this.mark(first);
    return !first && [...this.fields.querySelectorAll("input")].every((input) => input.reportValidity());
  }

  // The body of a request: `FormAnswers`, and the id of a chosen candidate.
  answers() {
    const body = { fields: Object.create(null), choices: Object.create(null) };
    const visit = (field, isNew) => {
      const { name } = field;
      const index = this.chosen.get(name) ?? (field.is_disputed && this.typed.has(name) ? 0 : undefined);
      if (field.choices[index]?.candidate) body.candidate = field.choices[index].candidate;
      else if (field.choices[index] || isNew) body.choices[name] = index ?? 0;
      if (this.removed.has(name) || this.typed.has(name)) body.fields[name] = this.removed.has(name) ? null : this.typed.get(name);
      else this.partsOf(this.current(field)).forEach((part, at) => visit(part, at >= this.current(field).parts.length));
    };
    if (this.root) visit(this.root, false);
    return body;
  }

  // Return the action of a key event, or a false value.
  actionOf({ key, code, target, shiftKey, ctrlKey, metaKey }) {
    if (ctrlKey || metaKey) return null;
    if (target.closest("input, textarea, select")) {
      const leaves = key === "Enter" && !shiftKey && this.fields.contains(target) && !target.matches(".long");
      return leaves && (() => this.advance());
    }
    const { marked } = this;
    const neighbour = this.disputes[this.disputes.indexOf(marked) + { ArrowDown: 1, ArrowUp: -1 }[key]];
    if (neighbour) return () => this.mark(neighbour);
    if (!this.readOnly && /^[1-9]$/.test(key) && marked?.field.choices[key - 1]) return () => this.choose(marked, key - 1);
    // Some keyboards need Shift for digits or for "+".
    const shifted = shiftKey && !this.viewer?.actionOf(key) && /^Digit([1-9])$/.exec(code);
    if (!this.readOnly && shifted && marked?.field.choices[shifted[1] - 1]) return () => this.chooseColumn(marked, shifted[1] - 1);
    const input = key === "e" && (marked?.element ?? this.fields).querySelector("input, textarea, select");
    return input ? () => { input.closest(".leaf").querySelector(".edit")?.click(); input.focus(); if (!input.matches(".long")) input.select?.(); } : this.viewer?.actionOf(key);
  }

  current(field) {
    return field.choices[this.chosen.get(field.name)]?.field ?? field;
  }

  partsOf({ name, parts, blank }) {
    return [...parts, ...Array.from({ length: this.added.get(name) ?? 0 }, (_, at) => renamed(blank, blank.name, `${name}[${parts.length + at}]`))];
  }

  // --- disputes ---

  // `row` is the item of a list that contains the field, and `column` its path without indexes.
  findDisputes(field, labels, siblings, row = null, column = []) {
    this.rows.set(field.name, row);
    if (!field.choices.length) {
      const isList = field.kind === "list";
      field.parts.forEach((part, at) => this.findDisputes(part, [...labels, isList ? `Row ${at + 1}` : labelOf(part.label)], labels.length ? field.parts : [], isList ? part : row, [...column, isList || part.label]));
      return;
    }
    const context = siblings.filter((one) => !hasParts(one) && !one.is_disputed && one.text).slice(0, CONTEXT_CELLS).map((one) => one.text.slice(0, 40));
    const dispute = { field, column: JSON.stringify(column), editor: h("div", { class: "editor" }) };
    dispute.buttons = field.choices.map((choice, index) => h("button", { type: "button", class: "choice", disabled: this.readOnly, onclick: ({ shiftKey }) => (shiftKey ? this.chooseColumn(dispute, index) : this.choose(dispute, index)) },
      index < 9 && h("kbd", {}, String(index + 1)), this.draw(choice.field, true), h("small", {}, choice.voters.join(", ")), choice.finding && h("small", { class: "is-bad" }, choice.finding)));
    dispute.element = h("div", { class: "dispute", role: "group", "aria-label": labels.join(", ") || "Answer", onfocusin: () => this.mark(dispute, false) },
      labels.length > 0 && h("div", {}, h("strong", {}, labels.join(" › ")), h("span", { class: "dim meta" }, ` ${context.join(" · ")}`)), h("div", { class: "choices" }, dispute.buttons), dispute.editor);
    this.disputes.push(dispute);
    this.drawEditor(dispute);
  }

  drawEditor(dispute) {
    const { field } = dispute;
    const isOpen = field.is_disputed && !this.chosen.has(field.name);
    const shown = isOpen ? { ...field, text: "", marks: [] } : this.current(field);
    replace(dispute.editor, !(isOpen && (hasParts(field) || this.readOnly)) && shown.kind !== "fixed" && this.draw({ ...shown, choices: [], marks: shown === field ? field.marks : [], dispute }, this.readOnly));
    this.drawAnswer(dispute);
  }

  drawAnswer({ field, buttons, element }) {
    const { name } = field;
    buttons.forEach((button, index) => { button.ariaPressed = String(this.chosen.get(name) === index && !this.typed.has(name)); });
    element.classList.toggle("is-answered", this.chosen.has(name) || this.typed.has(name));
    this.copies.get(name)?.();
  }

  choose(dispute, index) {
    this.filled.delete(dispute.field.name);
    this.take(dispute, index);
    this.marked = dispute;
    this.advance();
    this.onchange();
  }

  // Choose the same voters' values in the later rows too. Answers that were given one by one stay.
  chooseColumn(dispute, index) {
    const { voters } = dispute.field.choices[index];
    let rows = 0;
    for (const later of this.disputes.slice(this.disputes.indexOf(dispute) + 1)) {
      const { name, choices } = later.field;
      const isAnswered = (this.chosen.has(name) && !this.filled.has(name)) || [...this.typed.keys()].some((key) => isWithin(name, key));
      if (later.column !== dispute.column || isAnswered) continue;
      const matching = choices.filter((choice) => voters.some((voter) => choice.voters.includes(voter)));
      this.take(later, matching.length === 1 ? choices.indexOf(matching[0]) : null);
      this.filled.set(name, true);
      if (matching.length === 1) rows += 1;
    }
    toast(`Chose ${voters.join(", ")} in ${count(rows, "further row")}.`);
    this.choose(dispute, index);
  }

  // Replace the answer of a dispute with a choice, or with no answer if `index` is null.
  take(dispute, index) {
    const { name } = dispute.field;
    for (const changes of [this.typed, this.added, this.removed]) [...changes.keys()].filter((key) => isWithin(name, key)).forEach((key) => changes.delete(key));
    if (index === null) this.chosen.delete(name);
    else this.chosen.set(name, index);
    this.drawEditor(dispute);
  }

  // Show the place of a field in the documents.
  point(field) {
    const versions = (field.choices.length ? field.choices.map((choice) => choice.field) : [field]).flatMap(leavesOf);
    const row = this.rows.get(field.name);
    const others = row ? leavesOf(row).filter((cell) => !cell.is_disputed && cell.name !== field.name) : [];
    this.viewer?.point(hasParts(field) ? { values: [], row: searched([...versions, ...others]) } : { values: searched(versions), row: searched(others), label: field.label });
  }

  advance() {
    this.fields.focus({ preventScroll: true });
    this.mark(this.open[0] ?? this.marked, this.open.length > 0);
  }

  mark(dispute, scrolls = true) {
    this.fields.querySelector(".is-marked")?.classList.remove("is-marked");
    this.marked = dispute;
    dispute?.element.classList.add("is-marked");
    if (scrolls) dispute?.element.scrollIntoView({ block: "nearest" });
    if (dispute) this.point(dispute.field);
    this.drawProgress();
  }

  drawProgress() {
    this.progress.textContent = this.open.length ? `${number(this.open.length)} left` : "";
  }

  // The place of a disputed field within the record, which shows its answer.
  copyOf(field) {
    const { name } = field;
    const button = h("button", { type: "button", class: "copy", onclick: () => this.mark(this.disputes.find((one) => one.field === field)) });
    const redraw = () => {
      const shown = { ...this.current(field), ...(this.typed.has(name) && { text: this.typed.get(name) }) };
      replace(button, !this.chosen.has(name) && !this.typed.has(name) ? "Disputed" : hasParts(shown) ? "As chosen above" : plain(shown));
    };
    this.copies.set(name, redraw);
    redraw();
    return button;
  }

  // --- fields ---

  draw(field, isFixed) {
    if (field.choices.length) return this.copyOf(field);
    if (field.diff) return diffBox(field.diff);
    if (field.kind === "list") return this.list(field, isFixed);
    if (field.kind !== "record") return h("div", { class: field.text?.length > DRAFT_CHARS ? "leaf is-draft" : "leaf" }, isFixed || field.kind === "fixed" ? plain(field) : this.input(field));
    const parts = field.parts.filter((part) => field !== this.root || !part.is_disputed);
    return h("div", { class: "record" }, field.text && h("span", { class: "kind" }, field.text),
      parts.map((part) => h("div", { class: hasParts(part) ? "group" : "line" }, h("span", { class: "label" }, labelOf(part.label)), this.draw(part, isFixed))));
  }

  input(field) {
    const { name, kind, text, options, dispute, marks = [] } = field;
    const input = {
      boolean: () => h("select", {}, Object.entries(BOOLEANS).map(([value, label]) => h("option", { value }, label))),
      option: () => h("select", {}, [...new Set(["", ...options, text])].map((value) => h("option", { value }, value))),
      date: () => h("input", { type: "date" }),
      // A number input would silently read "1,5" as 15.
      number: () => h("input", { type: "text", inputmode: "decimal", pattern: "\\s*[+\\-]?(\\d+\\.?\\d*|\\.\\d+)([eE][+\\-]?\\d+)?\\s*|nan|-?inf", title: "A number such as 1234.50" }),
      text: () => h("textarea", { rows: 1, class: (!name || text.includes("\n")) && "long" }),
    }[options.length ? "option" : kind]();
    Object.assign(input, { value: text, ariaLabel: labelOf(field.label) || "Value", placeholder: dispute ? "Or type the right value" : "" });
    if (kind === "date" && input.value !== text) Object.assign(input, { type: "text", value: text });
    const unchanged = input.value;
    input.value = this.typed.get(name) ?? text;
    input.dataset.field = name;
    input.classList.toggle("is-flagged", this.flagged.some((one) => text.includes(one)));
    input.classList.toggle("is-changed", this.typed.has(name));
    if (!dispute) input.addEventListener("focus", () => this.point(field));
    input.addEventListener("input", () => {
      if (input.classList.toggle("is-changed", input.value !== unchanged)) this.typed.set(name, input.value);
      else this.typed.delete(name);
      if (dispute) this.drawAnswer(dispute);
      this.drawProgress();
      this.onchange();
    });
    // An input can show neither marks nor invisible characters.
    if (marks.length > 0 || written(text) !== text) return [plain(field), input];
    return kind === "text" && !dispute && looksLikeMarkdown(text) ? withPreview(input, this.typed.has(name)) : input;
  }

  list(field, isFixed) {
    const box = h("div", { class: "items" });
    const redraw = (start) => keepingFocus(box, () => {
      const items = isFixed ? field.parts : this.partsOf(field);
      const end = Math.min(items.length, start + PAGE_ROWS);
      const button = (label, disabled, action) => h("button", { type: "button", class: "plain", "data-key": label, disabled, onclick: (event) => { event.stopPropagation(); action(); } }, label);
      const add = () => { this.added.set(field.name, items.length - field.parts.length + 1); redraw(items.length - (items.length % PAGE_ROWS)); this.onchange(); };
      const starts = items.map((_, at) => at).filter((at) => at % PAGE_ROWS === 0);
      replace(box, items.length ? h("div", { class: "scroll" }, this.table(items.slice(start, end), start, isFixed)) : h("span", { class: "dim" }, "(no rows)"),
        h("div", { class: "row meta" }, !isFixed && button("Add a row", false, add), starts.length > 1 && [h("span", { class: "grow" }), button("Previous", !start, () => redraw(start - PAGE_ROWS)),
          h("select", { "aria-label": "Rows", "data-key": "rows", onchange: (event) => redraw(starts[event.target.selectedIndex]) },
            starts.map((at) => h("option", { selected: at === start }, `${number(at + 1)} to ${number(Math.min(items.length, at + PAGE_ROWS))} of ${number(items.length)}`))),
          button("Next", end === items.length, () => redraw(end))]));
    });
    redraw(0);
    return box;
  }

  table(items, start, isFixed) {
    const records = items.filter((item) => item.kind === "record");
    const hasOneClass = new Set(records.map((item) => item.text).filter(Boolean)).size < 2;
    const columns = hasOneClass ? [...new Set(records.flatMap((item) => item.parts.map((part) => part.label)))] : [];
    const cells = (item) => (item.kind === "record" && columns.length && !item.is_disputed
      ? columns.map((label) => h("td", {}, item.parts.filter((part) => part.label === label).map((part) => this.draw(part, isFixed))))
      : h("td", { colspan: columns.length || 1 }, this.draw(item, isFixed)));
    return h("table", {}, columns.length > 0 && h("thead", {}, h("tr", {}, h("td"), columns.map((label) => h("th", { scope: "col" }, labelOf(label))))),
      h("tbody", {}, items.map((item, at) => h("tr", {}, h("th", { scope: "row" }, number(start + at + 1)), cells(item), !isFixed && !item.is_disputed && h("td", { class: "remove" }, this.remover(item))))));
  }

  remover({ name }) {
    const toggle = ({ currentTarget }) => {
      if (!this.removed.delete(name)) this.removed.set(name, true);
      currentTarget.ariaPressed = String(this.removed.has(name));
      this.onchange();
    };
    return h("button", { type: "button", class: "quiet", title: "Remove or restore this row", "aria-label": "Remove this row", "aria-pressed": String(this.removed.has(name)), onclick: toggle }, "×");
  }
}
