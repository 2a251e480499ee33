// The question whether an effect has happened, and the other questions with its cause.

import { count, h, replace } from "./dom.js";

// An argument that is a record has the form of JSON: {"payee": "Ada"} becomes (payee: Ada).
const withoutJson = (call) => call.replace(/\{".*[}\]]/, (records) => records.replace(/"((?:[^"\\]|\\.)*)"|[{}]/g, (mark, text) => text ?? (mark === "{" ? "(" : ")")));

// The lines of the question are its summary, the call, advice for developers and the answers.
export const partsOf = (question) => {
  const [summary, call, advice] = question.split("\n");
  return { summary, call: withoutJson(call.replace(/^Call: /, "")), advice };
};

export function outcomeQuestion(question) {
  const { summary, call, advice } = partsOf(question);
  return [
    h("p", { class: "question" }, "Has this action happened? Look it up in the records of the service."),
    h("p", { class: "question" }, h("strong", {}, call)),
    h("details", {}, h("summary", {}, "Technical details"), h("p", { class: "question" }, summary), h("p", {}, advice)),
  ];
}

// Nothing is selected at first, because one outage need not have treated all calls alike.
export class SameCause {
  // `loading` resolves to the item's own wait, followed by the others.
  constructor(loading) {
    this.boxes = new Map();
    this.element = h("div", { class: "same-cause" });
    loading.then(([, ...others]) => this.draw(others), (error) => replace(this.element, h("p", { class: "dim" }, `Similar questions could not be listed: ${error.message}`)));
  }

  draw(others) {
    if (!others.length) return;
    for (const wait of others) this.boxes.set(wait, h("input", { type: "checkbox" }));
    const all = h("input", { type: "checkbox", name: "all", onchange: () => this.boxes.forEach((box) => { box.checked = all.checked; }) });
    for (const box of this.boxes.values()) box.addEventListener("change", () => { all.checked = this.selected.length === others.length; });
    replace(this.element, h("fieldset", { class: "notes" }, h("legend", {}, "Your answer also applies to the checked actions"),
      h("label", {}, all, " ", h("strong", {}, `${count(others.length, "other action")} with the same error`)),
      h("div", { class: "calls" }, [...this.boxes].map(([wait, box]) => h("label", {}, box, " ", partsOf(wait.question).call)))));
  }

  get selected() {
    return [...this.boxes].filter(([, box]) => box.checked).map(([wait]) => wait);
  }
}
