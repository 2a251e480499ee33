// Draws the fields of a form: plain values, inputs, records and lists.

import { diffBox } from "./diff.js";
import { h, keepingFocus, labelOf, number, replace, written } from "./dom.js";
import { formatMarkdown, looksLikeMarkdown } from "./markdown.js";
import { highlighted } from "./values.js";

const PAGE_ROWS = 50;
const DRAFT_CHARS = 600; // A longer text gets most of the form's width.
const BOOLEANS = { "": "", true: "Yes", false: "No" };

export const hasParts = ({ kind }) => kind === "record" || kind === "list";

// The name of a class wraps between its words.
const breakable = (text) => text.split(/(?<=[_/.])/).map((word) => [word, h("wbr")]);

export function plainValue({ kind, text, reading, marks, options }) {
  const words = (kind === "boolean" ? BOOLEANS[text] : reading) || text;
  if (marks?.length) return h("bdi", { class: "shown" }, highlighted(text, marks), words !== text && h("span", { class: "dim" }, ` (${words})`));
  if (!text) return h("bdi", { class: "dim" }, "(none)");
  return h("bdi", { class: "shown" }, options?.length ? breakable(text) : words);
}

// Numbers and dates are typed as text. A browser's own inputs would silently read "12,50" as 1250, and "26" as the year 26.
function emptyInput({ name, kind, text, options, placeholder }) {
  const select = (entries) => h("select", {}, entries.map(([value, label]) => h("option", { value }, label)));
  if (options.length) return select([...new Set(["", ...options, text])].map((value) => [value, value]));
  if (kind === "boolean") return select(Object.entries(BOOLEANS));
  if (kind === "text") return h("textarea", { rows: 1, placeholder, class: ((!name && !placeholder) || text.includes("\n")) && "long" });
  return h("input", { type: "text", inputmode: kind === "number" && "decimal", autocomplete: "off", placeholder });
}

// Show a text that is written in Markdown either formatted or in its input.
function withPreview(input, isEditing) {
  const preview = h("div", { class: "preview" });
  const read = h("button", { type: "button", class: "read", onclick: () => show(false) }, "Formatted");
  const edit = h("button", { type: "button", class: "edit", onclick: () => show(true) }, "Exact text");
  const show = (edits) => {
    input.hidden = !edits;
    preview.hidden = edits;
    if (!edits) replace(preview, formatMarkdown(input.value));
    read.ariaPressed = String(!edits);
    edit.ariaPressed = String(edits);
  };
  show(isEditing);
  return [h("div", { class: "tabs" }, read, edit), preview, input];
}

export class Fields {
  // `form` provides changes, messages, disputes, flagged, point(field) and changed().
  constructor(form) {
    this.form = form;
    this.changes = form.changes;
  }

  draw(field, isFixed) {
    if (field.choices.length) return this.form.disputes.copyOf(field);
    if (field.diff) return diffBox(field.diff);
    if (field.kind === "list") return this.list(field, isFixed);
    if (field.kind === "record") return this.record(field, isFixed);
    return h("div", { class: field.text.length > DRAFT_CHARS ? "leaf is-draft" : "leaf" },
      isFixed || field.kind === "fixed" ? plainValue(field) : this.input(field));
  }

  record(field, isFixed) {
    const parts = field.parts.filter((part) => field !== this.changes.root || !part.is_disputed);
    const line = (part) => h("div", { class: hasParts(part) ? "group" : "line" },
      h("span", { class: "label" }, labelOf(part.label), part.description && h("small", {}, part.description)),
      this.draw(part, isFixed));
    return h("div", { class: "record" }, field.text && h("span", { class: "kind" }, field.text), parts.map(line));
  }

  input(field) {
    const { name, kind, text, dispute, marks } = field;
    const { typed } = this.changes;
    const input = emptyInput(field);
    input.value = text;
    const unchanged = input.value; // An input normalizes line breaks.
    input.value = typed.get(name) ?? text;
    input.ariaLabel = labelOf(field.label) || "Value";
    input.dataset.field = name;
    input.classList.toggle("is-flagged", this.form.flagged.some((one) => text.includes(one)));
    input.classList.toggle("is-changed", typed.has(name));
    if (dispute) input.placeholder = "Or type the right value";
    else input.addEventListener("focus", () => this.form.point(field));
    input.addEventListener("input", () => {
      const isChanged = input.classList.toggle("is-changed", input.value !== unchanged);
      this.changes.type(name, isChanged ? input.value : null);
      if (dispute) this.form.disputes.drawAnswer(dispute);
      this.form.changed(name);
    });
    const message = this.form.messages.placeAt(field, input);
    // An input can show neither marks nor invisible characters.
    if (marks.length > 0 || written(text) !== text) return [plainValue(field), input, message];
    const isFormatted = kind === "text" && !dispute && looksLikeMarkdown(text);
    return [isFormatted ? withPreview(input, typed.has(name)) : input, message];
  }

  list(field, isFixed) {
    const box = h("div", { class: "items" });
    const button = (label, disabled, action) => h("button", {
      type: "button", class: "plain", "data-key": label, disabled, onclick: (event) => { event.stopPropagation(); action(); },
    }, label);
    const add = (length) => {
      this.changes.added.set(field.name, length - field.parts.length + 1);
      redraw(length - (length % PAGE_ROWS));
      this.form.changed(field.name);
    };
    const pager = (start, length) => {
      const starts = Array.from({ length: Math.ceil(length / PAGE_ROWS) }, (_, page) => page * PAGE_ROWS);
      const option = (at) => h("option", { selected: at === start }, `${number(at + 1)} to ${number(Math.min(length, at + PAGE_ROWS))} of ${number(length)}`);
      return starts.length > 1 && [
        h("span", { class: "grow" }),
        button("Previous", !start, () => redraw(start - PAGE_ROWS)),
        h("select", { "aria-label": "Rows", "data-key": "rows", onchange: (event) => redraw(starts[event.target.selectedIndex]) }, starts.map(option)),
        button("Next", start === starts.at(-1), () => redraw(start + PAGE_ROWS)),
      ];
    };
    const redraw = (start) => keepingFocus(box, () => {
      const items = isFixed ? field.parts : this.changes.partsOf(field);
      const page = items.slice(start, start + PAGE_ROWS);
      replace(box,
        items.length ? h("div", { class: "scroll" }, this.table(page, start, isFixed)) : h("span", { class: "dim" }, "(no rows)"),
        h("div", { class: "row meta" }, !isFixed && button("Add a row", false, () => add(items.length)), pager(start, items.length)),
        !isFixed && this.form.messages.placeAt(field));
    });
    redraw(0);
    return box;
  }

  table(items, start, isFixed) {
    const records = items.filter((item) => item.kind === "record");
    const hasOneClass = new Set(records.map((item) => item.text).filter(Boolean)).size < 2;
    const columns = hasOneClass ? [...new Set(records.flatMap((item) => item.parts.map((part) => part.label)))] : [];
    const cell = (item, label) => h("td", {}, item.parts.filter((part) => part.label === label).map((part) => this.draw(part, isFixed)));
    const cells = (item) => (item.kind === "record" && columns.length && !item.is_disputed
      ? columns.map((label) => cell(item, label))
      : h("td", { colspan: columns.length || 1 }, this.draw(item, isFixed)));
    const row = (item, at) => h("tr", {},
      h("th", { scope: "row" }, number(start + at + 1)),
      cells(item),
      !isFixed && !item.is_disputed && h("td", { class: "remove" }, this.remover(item)));
    return h("table", {},
      columns.length > 0 && h("thead", {}, h("tr", {}, h("td"), columns.map((label) => h("th", { scope: "col" }, labelOf(label))))),
      h("tbody", {}, items.map(row)));
  }

  remover({ name }) {
    const { removed } = this.changes;
    const toggle = ({ currentTarget }) => {
      if (!removed.delete(name)) removed.set(name, true);
      currentTarget.ariaPressed = String(removed.has(name));
      this.form.changed(name);
    };
    return h("button", {
      type: "button", class: "quiet", title: "Remove or restore this row", "aria-label": "Remove this row", "aria-pressed": String(removed.has(name)), onclick: toggle,
    }, "×");
  }
}
