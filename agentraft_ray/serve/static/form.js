// The one form of the monitor, for answers, outputs, corrections, audits and comparisons. See `serve/_form.py`.
//
// It shows a run's documents beside one value. Only changes are sent, as text, so JavaScript never
// parses, rounds or reorders a value.

import { isLost } from "./api.js";
import { DocumentViewer } from "./documents.js";
import { ask, h, labelOf } from "./dom.js";
import { Changes } from "./form-changes.js";
import { Disputes } from "./form-disputes.js";
import { Fields, hasParts } from "./form-fields.js";
import { Messages } from "./form-messages.js";

const CHECK_DELAY_MS = 300;
const SEARCHED_TEXTS = 100;
const SEARCHED_CHARS = 200;
const INPUTS = "input, textarea, select";

export const FORM_KEYS = [
  ["1 to 9", "choose a value for the marked field"],
  ["Shift+1 to 9", "choose this voter for the rest of the column"],
  ["↑ ↓", "mark another disputed field"],
  ["e", "type a value"],
  ["Enter", "leave the field"],
  ["+ -", "zoom"],
  ["[ ]", "turn the page"],
  ["o", "rotate the page"],
];

function leavesOf(field) {
  if (field.kind === "record") return field.parts.flatMap(leavesOf);
  return field.kind === "list" ? [] : [field];
}

function searchedTexts(fields) {
  const searched = fields.filter(({ kind, text }) => text && kind !== "boolean").slice(0, SEARCHED_TEXTS);
  return searched.map(({ text }) => text.slice(0, SEARCHED_CHARS).toWellFormed());
}

export class Form {
  // Options:
  //   check     posts a `body()`, and resolves to a `FormCheck`. Without it, the form is read-only.
  //   saved     an earlier `changes.state`
  //   problems  the problems of an earlier entry
  //   flagged   texts. The fields that contain one are marked.
  //   title     the heading of the fields
  constructor(form, { check = null, saved, problems = [], flagged = [], title = "Result", onchange = () => {} } = {}) {
    Object.assign(this, { check, flagged, onchange, isReadOnly: !check });
    // Errors appear after the first attempt to save, because half a date is no mistake yet.
    this.showsErrors = problems.length > 0;
    this.changes = new Changes(form.value, saved);
    this.messages = new Messages(this, problems);
    this.fields = new Fields(this);
    this.disputes = new Disputes(this);
    this.viewer = form.documents.length ? new DocumentViewer(form.run_id, form.documents) : null;

    const disputes = this.disputes.draw();
    const rest = form.value && !form.value.choices.length && this.fields.draw(form.value, this.isReadOnly);
    const given = (field) => h("section", { class: "given" }, h("h3", {}, labelOf(field.label)), this.show(field));
    this.panel = h("div", { class: "fields", tabindex: -1 },
      form.value && this.messages.summary,
      disputes,
      rest && rest.childElementCount > 0 && [h("h3", {}, disputes ? "Agreed fields" : title), rest]);
    this.element = h("div", { class: "record-form" }, h("div", { class: "source" }, this.viewer?.element, form.context.map(given)), this.panel);
    this.messages.draw();
    this.disputes.mark(this.disputes.open[0] ?? this.disputes.all[0]);
    if (check && this.changes.hasText) this.checkSoon();
  }

  get isChanged() {
    return !this.changes.isEmpty;
  }

  body() {
    return this.changes.body();
  }

  // Return a read-only view of any field.
  show(field) {
    return this.fields.draw(field, true);
  }

  changed(name) {
    this.messages.forget(name);
    this.disputes.drawProgress();
    this.checkSoon();
    this.onchange();
  }

  // --- validation ---

  checkSoon() {
    clearTimeout(this.timer);
    this.turn = null;
    if (!this.showsErrors && !this.changes.hasText) return;
    // A failed request is not reported here. Saving repeats it, and reports its error.
    this.timer = setTimeout(() => this.element.isConnected && this.checkNow().catch(() => {}), CHECK_DELAY_MS);
  }

  async checkNow() {
    clearTimeout(this.timer);
    const turn = this.turn = Symbol();
    const result = await this.check(this.body());
    if (turn === this.turn) this.messages.show(result.problems.filter((one) => this.showsErrors || one.readings), result.readings);
    return result;
  }

  // Resolve to the server's `FormCheck` if the form may be saved. Otherwise show its problems, and throw.
  async validate() {
    const [open] = this.disputes.open;
    if (open) {
      this.disputes.mark(open);
      throw new Error("Choose or type a value for each disputed field.");
    }
    this.showsErrors = true;
    const result = await this.checkNow().catch((error) => {
      throw isLost(error) ? new Error(`Nothing was saved yet, but your entries are kept. ${error.message}`) : error;
    });
    if (!result.problems.length) return result;
    throw Object.assign(new Error("Nothing was saved yet. Please check the marked entries."), { show: () => this.messages.focusFirst() });
  }

  // Resolve to true if an action that does not save the form may go on.
  async mayIgnoreText(action) {
    if (!this.changes.hasText) return true;
    const text = `You have typed a correction, which “${action}” does not save.`;
    return Boolean(await ask("Go on without your correction?", h("p", {}, text), { yes: action, no: "Back to the form", danger: true }));
  }

  // --- keys and documents ---

  // Return the action of a key event, or a false value.
  actionOf({ key, code, target, shiftKey, ctrlKey, metaKey }) {
    if (ctrlKey || metaKey) return null;
    if (target.closest(INPUTS)) {
      const leaves = key === "Enter" && !shiftKey && this.panel.contains(target) && !target.matches(".long");
      return leaves && (() => this.leaveField());
    }
    const { disputes } = this;
    const { marked, all } = disputes;
    const neighbour = all[all.indexOf(marked) + { ArrowDown: 1, ArrowUp: -1 }[key]];
    if (neighbour) return () => disputes.mark(neighbour);
    const mayChoose = (digit) => !this.isReadOnly && marked?.field.choices[digit - 1];
    if (/^[1-9]$/.test(key) && mayChoose(key)) return () => disputes.choose(marked, key - 1);
    // Some keyboards need Shift for digits or for "+".
    const shifted = shiftKey && !this.viewer?.actionOf(key) && /^Digit([1-9])$/.exec(code);
    if (shifted && mayChoose(shifted[1])) return () => disputes.chooseColumn(marked, shifted[1] - 1);
    if (key === "e" && this.firstInput) return () => this.edit();
    return this.viewer?.actionOf(key);
  }

  get firstInput() {
    return (this.disputes.marked?.element ?? this.panel).querySelector(`.leaf :is(${INPUTS})`);
  }

  edit() {
    const input = this.firstInput;
    input?.closest(".leaf").querySelector(".edit")?.click();
    input?.focus();
    if (!input?.matches(".long")) input?.select?.();
  }

  leaveField() {
    this.panel.focus({ preventScroll: true });
    this.disputes.markNext();
  }

  // Show the place of a field in the documents.
  point(field) {
    if (!this.viewer) return;
    const versions = (field.choices.length ? field.choices.map((choice) => choice.field) : [field]).flatMap(leavesOf);
    const row = this.disputes.rows.get(field.name);
    const others = row ? leavesOf(row).filter((cell) => !cell.is_disputed && cell.name !== field.name) : [];
    if (hasParts(field)) this.viewer.point({ values: [], row: searchedTexts([...versions, ...others]) });
    else this.viewer.point({ values: searchedTexts(versions), row: searchedTexts(others), label: field.label });
  }
}
