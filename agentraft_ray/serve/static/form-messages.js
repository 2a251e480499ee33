// What the server says about a form's entries: how it has read each, and what is wrong. See `serve/_form_check.py`.

import { fieldName, h, replace } from "./dom.js";

let lastId = 0;

export class Messages {
  // `form` provides changes and changed(). `problems` are those of an earlier entry.
  constructor(form, problems) {
    this.form = form;
    // Only the run could find these, so they stay until their field changes.
    this.earlier = new Map(problems.map((one) => [one.field, one]));
    this.problems = new Map(this.earlier);
    this.readings = new Map();
    this.places = new Map(); // The element below a field, with the field and its input, by the field's name.
    this.summary = h("div", { class: "problem", role: "alert", tabindex: -1 });
  }

  // Return the element that shows the messages about a field.
  placeAt(field, input = null) {
    lastId += 1;
    const element = h("div", { class: "message", id: `message-${lastId}`, "aria-live": "polite" });
    input?.setAttribute("aria-describedby", element.id);
    this.places.set(field.name, { field, input, element });
    this.drawPlace(field.name);
    return element;
  }

  show(problems, readings) {
    this.problems = new Map([...this.earlier, ...problems.map((one) => [one.field, one])]);
    this.readings = new Map(Object.entries(readings));
    this.draw();
  }

  // Remove the messages about a field's earlier text.
  forget(name) {
    for (const field of this.earlier.keys()) if (field === name || !this.placeOf(field)?.input) this.earlier.delete(field);
    this.problems.delete(name);
    this.readings.delete(name);
    this.drawPlace(name);
  }

  draw() {
    for (const name of this.places.keys()) this.drawPlace(name);
    // A rule may be about a whole record, and a row may be on another page.
    const unplaced = [...this.problems.values()].filter(({ field }) => !this.placeOf(field));
    replace(this.summary, unplaced.map(({ field, message }) => h("p", {}, field && h("strong", {}, `${fieldName(field)}: `), message)));
  }

  placeOf(name) {
    const place = this.places.get(name);
    return place && this.form.element.contains(place.element) ? place : null;
  }

  drawPlace(name) {
    if (!this.places.has(name)) return;
    const { field, input, element } = this.places.get(name);
    const problem = this.problems.get(name);
    const typed = this.readings.has(name) && `Read as ${this.readings.get(name)}`;
    const reading = this.form.changes.typed.has(name) ? typed : field.reading;
    const content = JSON.stringify([problem, reading]);
    if (element.dataset.content === content) return; // A redraw would swallow a click on a reading.
    element.dataset.content = content;
    if (input) input.ariaInvalid = problem ? "true" : null;
    replace(element, problem ? this.problemAt(name, problem) : reading && h("span", { class: "dim reading" }, reading));
  }

  problemAt(name, { message, readings }) {
    const choose = (notation) => {
      this.form.changes.notations.set(name, notation);
      this.places.get(name).input.focus();
      this.form.changed(name);
    };
    const button = ([notation, words]) => h("button", { type: "button", "data-notation": notation, onclick: () => choose(notation) }, words);
    return h("div", { class: "problem row" }, message, Object.entries(readings ?? {}).map(button));
  }

  focusFirst() {
    const message = this.form.element.querySelector(".message:has(.problem)");
    const input = message?.parentElement.querySelector(":scope > [aria-invalid]");
    if (input?.hidden) message.parentElement.querySelector(".edit").click();
    (message ?? this.summary).scrollIntoView({ block: "center" });
    (input ?? this.summary).focus({ preventScroll: true });
  }
}
