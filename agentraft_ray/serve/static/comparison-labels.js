// The labelling of the rows on which two versions differ. It shows neither the origin of an output, nor the verdict so far.

import { comparisonPath } from "./comparison.js";
import { h, number } from "./dom.js";
import { Form } from "./form.js";
import { LabellingPage } from "./labelling.js";
import { keyButton } from "./stage.js";

const CHOICES = { first: "the first is right", second: "the second is right", both: "both are right", neither: "neither is right" };

export async function labelsPage(main, signal, old, other) {
  await new LabelsPage(main, signal, old, other).open();
}

class LabelsPage extends LabellingPage {
  constructor(main, signal, old, other) {
    const parent = { href: `#/compare/${encodeURIComponent(old)}/${encodeURIComponent(other)}`, title: "Comparison" };
    super(main, signal, `${comparisonPath(old, other)}/draw`, parent);
  }

  idOf(row) {
    return row.row_id;
  }

  rowPath(id) {
    return `${this.path}/row?${new URLSearchParams({ row_id: id })}`;
  }

  // Only the first view counts the rows that are left.
  async send(target, body) {
    const isNew = !this.revised;
    const unlabelled = this.view.unlabelled - Number(isNew);
    await super.send(target, body);
    // After the label of an earlier step, the same row may return with its results.
    this.view.unlabelled = unlabelled + Number(isNew && this.view.next?.row_id === body.row_id);
  }

  buildCard({ row_id, form: shown, given, outputs, step }) {
    const { obstacle, size, unlabelled } = this.view;
    const form = new Form(shown);
    const button = (key, choice, content, attributes) => keyButton(key, content,
      () => this.work(() => this.save({ row_id, choice, step }, CHOICES[choice])), { "data-label": choice, ...attributes });
    const output = ({ value, effects }, at) => button(String(at + 1), ["first", "second"][at],
      h("span", {},
        value ? form.show(value) : h("span", { class: "dim" }, "This version has shipped no output."),
        effects.map((effect) => h("small", {}, `Action: ${effect}`))),
      { class: "choice", disabled: !value || Boolean(obstacle) });
    form.panel.append(
      h("h3", {}, step ? `Which output of the step “${step}” is right?` : "Which output is right?"),
      h("div", { class: "choices pair" }, outputs.map(output)));
    return {
      form,
      heading: [
        h("h2", { class: "grow" }, row_id.replace(/^\d+$/, "Row $&")),
        h("progress", { max: size, value: size - unlabelled }),
        h("span", { class: "dim meta", id: "left" }, `${number(Math.max(this.revised ? 0 : 1, unlabelled))} of ${number(size)} left`),
      ],
      content: [
        form.element,
        h("details", { open: !(shown.context.length || shown.documents.length) }, h("summary", {}, "Goal and inputs"), h("pre", { class: "output" }, given)),
      ],
      buttons: obstacle
        ? h("p", { class: "dim" }, `A label can correct a result. ${obstacle}`)
        : [outputs.every(({ value }) => value) && button("3", "both", "Both are right"), button("4", "neither", "Neither is right")],
    };
  }

  reportCard(extra) {
    if (this.row) return null;
    const { size, unlabelled } = this.view;
    let text = unlabelled > 0 ? "No row is left for you. Other auditors may hold the remaining rows, for up to five minutes each." : "All drawn rows have a label.";
    if (!size) text = "No rows have been drawn for these versions.";
    const verdict = keyButton("v", "Read the verdict", () => { location.hash = this.parent.href; }, { class: "main", id: "read-verdict" });
    return h("section", { class: "card", "aria-label": "Labels" }, h("h1", {}, "Rows that differ"), h("p", { role: "status" }, text), h("div", { class: "row" }, verdict, extra));
  }
}
