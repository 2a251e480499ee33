// Lists of effects: those of a run, and those that a question compares with a new call.

import { badge, h, labelOf, number } from "./dom.js";
import { valueBox } from "./values.js";

const isRecord = (value) => value?.constructor === Object && Object.keys(value).length > 0;

function facts(values) {
  return Object.keys(values).length > 0 && h("dl", { class: "facts" },
    Object.entries(values).map(([name, value]) => [h("dt", {}, labelOf(name)), h("dd", {}, isRecord(value) ? facts(value) : valueBox(value))]));
}

export function effectsSoFar({ effects, effects_total: total }) {
  const counted = total > effects.length ? `the latest ${effects.length} of ${number(total)}` : total;
  return total > 0 && h("section", { class: "pane" }, h("h3", {}, `Effects so far (${counted})`),
    h("ol", { class: "actions" }, effects.map((one) => h("li", {},
      h("div", { class: "call-head" }, h("span", { class: "name" }, one.name), badge(one.status)),
      facts(one.arguments),
      one.error !== null
        ? h("details", { class: "dim" }, h("summary", {}, "Technical details"), valueBox(one.error))
        : one.result !== null && h("div", { class: "dim" }, valueBox(one.result))))));
}

function nameOf({ kind, name }) {
  return kind === "child" ? `The unknown actions of ${name}` : name;
}

// An earlier effect beside the new call, with one row for each argument.
function comparison(effect, call) {
  const cell = (text) => h("td", {}, text ? valueBox(text) : h("span", { class: "dim" }, "none"));
  const row = (label, earlier, now, differs) => h("tr", { class: differs ? "differs" : null },
    h("th", { scope: "row" }, label, differs && h("span", { class: "badge" }, "differs")), cell(earlier), call && cell(now));
  const headings = [effect.is_unknown ? "May have been done" : "Already done", call && "Requested now"];
  return h("table", { class: "comparison" },
    h("thead", {}, h("tr", {}, h("td", {}), headings.map((text) => text && h("th", { scope: "col" }, text)))),
    h("tbody", {},
      row("Action", nameOf(effect), call?.name, false),
      Object.keys({ ...effect.arguments, ...call?.arguments }).map((name) => row(labelOf(name), effect.arguments[name], call?.arguments[name], effect.differing.includes(name))),
      effect.result && row("Result", effect.result, "", false)));
}

// The effects of a question. If there are several, the reviewer selects those that an answer is about.
export class EarlierEffects {
  constructor({ effects, new_call: call }, canSelect) {
    this.hasChoice = canSelect && effects.length > 1;
    this.element = h("div", { class: "earlier-effects" }, effects.map((effect) => h("div", {},
      this.hasChoice && !effect.is_unknown && h("label", {}, h("input", { type: "checkbox", value: effect.id }), " Select this action"),
      comparison(effect, call))));
  }

  get selected() {
    return [...this.element.querySelectorAll("input:checked")].map(({ value }) => value);
  }

  // Return the reason why the selection does not fit an answer, or "".
  problem(answer) {
    const { length } = this.selected;
    if (!this.hasChoice) return "";
    if (answer === "same") return length === 1 ? "" : "Select the one earlier action that is the same.";
    if (answer === "undone") return length ? "" : "Select the actions that you have reversed.";
    return length ? "This answer applies to all listed actions. Clear your selection first." : "";
  }
}

// Checkboxes for a dialog that runs steps again, or false if the run has no effect to reverse.
export function undoneChoices(effects) {
  const standing = effects.filter(({ id, status }) => id && status === "succeeded");
  return standing.length > 0 && h("fieldset", { class: "earlier-steps" },
    h("legend", {}, "Select any action that you have reversed. The others are not repeated."),
    standing.map((one) => h("label", { class: "earlier-step" }, h("input", { type: "checkbox", name: `undone-${one.id}`, value: one.id }),
      h("div", {}, h("strong", {}, one.name), facts(one.arguments)))));
}

export const undoneIn = (values) => Object.keys(values).filter((name) => name.startsWith("undone-")).map((name) => values[name]);
