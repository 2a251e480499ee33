// The base of the pages on which an auditor labels one row after another, and may revise the earlier labels.

import { get, post } from "./api.js";
import { h, loading, notice, replace } from "./dom.js";
import { givenLabels } from "./drafts.js";
import { TAB } from "./review.js";
import { keyButton, Stage } from "./stage.js";

const MAX_REVISABLE = 100;

// A subclass provides:
//   idOf(row), rowPath(id)  the id of a row, and the path that returns it again
//   buildCard(row)          {form, content, buttons, heading}
//   reportCard()            the element below the row, or null
export class LabellingPage {
  // `path` returns the view, whose `next` is the row to label. `parent` is the link that leads back.
  constructor(main, signal, path, parent) {
    Object.assign(this, { main, signal, path, parent, card: null, row: null });
    this.stage = new Stage(this);
    this.alert = h("p", { class: "notice", role: "alert", hidden: true });
  }

  async open() {
    replace(this.main, loading());
    this.view = await get(`${this.path}?session=${TAB}`, this.signal);
    const crumb = h("p", { class: "crumb" }, h("a", { href: this.parent.href }, `← ${this.parent.title}`));
    this.stage.element.classList.add("labelling");
    replace(this.main, crumb, this.stage.element);
    await this.work(() => this.draw(this.view.next));
  }

  work(action) {
    return this.stage.work(action, (error) => notice(this.alert, error.message));
  }

  // The labels that were given in this browser, the latest last.
  get given() {
    return givenLabels.get(this.path) ?? [];
  }

  // The earlier label of the row on the screen, or undefined.
  get revised() {
    return this.row && this.row !== this.view.next ? this.given.find(({ id }) => id === this.idOf(this.row)) : undefined;
  }

  // Post a request whose response is the new view.
  async send(target, body, query = {}) {
    const saving = { warn: (text) => notice(this.alert, text), signal: this.signal };
    this.view = await post(`${this.path}${target}?${new URLSearchParams({ ...query, session: TAB })}`, body, { saving });
  }

  // Store the label of the row on the screen, and show the next row. `label` describes it in the list of labels.
  async save(body, label) {
    const { row, revised } = this;
    const entry = { id: this.idOf(row), title: row.row_id, label, session: revised?.session ?? TAB };
    await this.send("/labels", body);
    const given = revised ? this.given.map((one) => (one.id === entry.id ? entry : one)) : [...this.given.filter(({ id }) => id !== entry.id), entry];
    givenLabels.put(this.path, given.slice(-MAX_REVISABLE));
    this.draw(this.view.next);
  }

  revise({ id }) {
    this.work(async () => this.draw(await get(this.rowPath(id), this.signal)));
  }

  draw(row) {
    if (this.signal.aborted) return;
    this.row = row;
    notice(this.alert, "");
    this.card = row && this.drawCard(row);
    replace(this.stage.element, this.card?.element, this.reportCard(!row && [this.backButton(), this.alert]), this.labelList());
    this.main.scrollTo(0, 0);
  }

  drawCard(row) {
    const { form, heading, content, buttons } = this.buildCard(row);
    const { revised } = this;
    const element = h("article", { class: "card item", tabindex: -1, "aria-label": "Row to label", "data-row": row.row_id },
      h("div", { class: "row" }, heading),
      revised && h("p", { class: "finding is-approval row revised" }, `Your label for this row is “${revised.label}”. A new label replaces it.`,
        keyButton("k", "Keep it", () => this.work(() => this.draw(this.view.next)))),
      content,
      h("footer", {}, this.alert, h("div", { class: "row" }, buttons, this.backButton())));
    return { form, element };
  }

  // Each press goes back by one more row.
  backButton() {
    const { given, revised } = this;
    const earlier = given[(revised ? given.findIndex(({ id }) => id === revised.id) : given.length) - 1];
    return earlier && keyButton("u", "Previous row", () => this.revise(earlier), { id: "previous" });
  }

  labelList() {
    const { given } = this;
    const line = (one) => h("li", {}, h("button", { type: "button", class: "plain", onclick: () => this.revise(one) }, one.title), h("span", { class: "dim" }, ` ${one.label}`));
    return given.length > 0 && h("details", { class: "card", id: "given-labels" }, h("summary", {}, "Change one of your labels"), h("ul", {}, given.toReversed().map(line)));
  }
}
