// The audit of a batch: the next row to label, in the form of the inbox, and the report.

import { get, post, session } from "./api.js";
import { table } from "./boards.js";
import { h, loading, notice, number, replace } from "./dom.js";
import { labelOf, RecordForm } from "./record-form.js";
import { TAB } from "./review.js";

const MORE_ROWS = 250;
const MAX_ROWS = 10_000;

export async function auditPage(main, signal, name) {
  await new AuditPage(main, signal, name).open();
}

export class AuditPage {
  constructor(main, signal, name) {
    Object.assign(this, { main, signal, name, path: `/v1/batches/${encodeURIComponent(name)}/audit`, mayLabel: session.may("operate") });
    this.parent = { href: `#/batch/${encodeURIComponent(name)}`, title: name };
  }

  async open() {
    replace(this.main, loading());
    document.addEventListener("keydown", (event) => this.press(event), { signal: this.signal });
    this.draw(await get(`${this.path}?session=${TAB}`, this.signal));
  }

  press(event) {
    if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("dialog")) return;
    // A key that is held down would label the next rows unseen.
    const isCommand = !event.repeat && !event.target.closest("input, textarea, select");
    const button = isCommand && [...this.main.querySelectorAll("[data-shortcut]")].find((one) => one.dataset.shortcut === event.key);
    const action = button ? () => button.click() : this.record?.actionOf(event);
    if (!action) return;
    event.preventDefault();
    action();
  }

  async send(target, body) {
    if (this.isSending) return;
    this.isSending = true;
    try {
      const view = await post(`${this.path}${target}${target.includes("?") ? "&" : "?"}session=${TAB}`, body);
      if (!this.signal.aborted) this.draw(view, target === "/labels" && this.view.next);
    } catch (error) {
      notice(this.alert, error.message);
    } finally {
      this.isSending = false;
    }
  }

  // `previous` is the row that was just labelled.
  draw(view, previous) {
    Object.assign(this, { view, record: null, alert: h("p", { class: "notice", role: "alert", hidden: true }) });
    const back = previous && this.button("u", "Label the last row again", () => this.draw({ ...view, next: previous }));
    replace(this.main, h("p", { class: "crumb" }, h("a", { href: this.parent.href }, `← ${this.parent.title}`)),
      view.next && this.itemCard(view.next, back), this.reportCard(view, !view.next && [back, this.alert]));
    this.main.scrollTo(0, 0);
  }

  // The second click of a double click is ignored, because it would label the next row unseen.
  button(key, text, action, attributes = {}) {
    return h("button", { type: "button", "data-shortcut": key, onclick: (event) => event.detail < 2 && action(), ...attributes }, h("span", {}, text), " ", h("kbd", {}, key));
  }

  itemCard({ run_id, row_id, form, given, effects }, back) {
    const save = (label) => this.send("/labels", { run_id, ...label });
    const confirm = this.button("a", "Right", () => record.check() && save(record.isChanged ? record.answers() : { label: "right" }), { class: "main", "data-label": "right" });
    const onchange = () => { confirm.firstChild.textContent = record.isChanged ? "Save the correct value" : "Right"; };
    const mayCorrect = this.mayLabel && session.may("overrule");
    const record = new RecordForm(form, { readOnly: !mayCorrect || effects.length > 0, onchange });
    const judge = (key, label) => this.button(key, labelOf(label), () => save({ label }), { "data-label": label });
    this.record = record;
    return h("article", { class: "card item", "aria-label": "Row to label" },
      h("div", { class: "row" }, h("h2", { class: "grow" }, row_id), h("span", { class: "dim meta" }, `${number(this.view.estimate.unlabelled)} left`)),
      h("p", { class: "dim" }, effects.length ? "Are the result and its actions right?" : mayCorrect ? "Correct any wrong field. For free text, choose Right or Wrong." : "Is the result right? A correction needs the scope overrule."),
      record.element, effects.length > 0 && [h("h3", {}, "Actions"), h("pre", { class: "output" }, effects.join("\n"))],
      h("details", { open: effects.length > 0 || !(form.context.length || form.documents.length) }, h("summary", {}, "Goal and tool results"), h("pre", { class: "output" }, given)),
      h("footer", {}, this.alert, this.mayLabel && h("div", { class: "row" }, confirm, judge("w", "wrong"), judge("s", "unsure"), back)));
  }

  reportCard({ estimate, text, next }, extra) {
    const lines = estimate ? text.split("\n") : ["Label a random sample of the rows to measure how many results are wrong."];
    const draw = (label, query) => this.mayLabel && h("button", { type: "button", "data-draw": "", onclick: () => this.send(query, {}) }, label);
    return h("section", { class: "card", "aria-label": "Audit" }, h("h1", {}, `Audit of ${this.name}`),
      h("div", { role: "status" }, lines.map((line, index) => h("p", { class: index ? "dim" : "" }, line))),
      !next && estimate?.unlabelled > 0 && h("p", { class: "dim" }, "Other auditors hold the remaining rows, for up to five minutes each."),
      estimate && [errorTable("field", estimate.errors.fields), errorTable("expected class", estimate.errors.classes)],
      h("div", { class: "row" }, !estimate && draw("Draw a sample", ""), estimate?.is_outdated && draw("Draw again", "?again=true"),
        estimate?.can_grow && !next && draw("Add rows to the sample", `?size=${Math.min(MAX_ROWS, estimate.size + MORE_ROWS)}`), extra));
  }
}

function errorTable(title, shares) {
  const rows = Object.entries(shares).filter(([, { count }]) => count).sort(([, a], [, b]) => b.count / b.of - a.count / a.of);
  return rows.length > 0 && table([title, "wrong"], rows.map(([name, { count, of }]) => [labelOf(name), `${number(count)} of ${number(of)}`]));
}
