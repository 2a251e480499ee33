// The audit of a batch: the next row to label, and the report.

import { post, session } from "./api.js";
import { table } from "./boards.js";
import { field, h, labelOf, number } from "./dom.js";
import { givenLabels, labelDrafts } from "./drafts.js";
import { Form } from "./form.js";
import { LabellingPage } from "./labelling.js";
import { keyButton } from "./stage.js";

const SAMPLE_ROWS = 500;
const MORE_ROWS = 250;
const MAX_ROWS = 10_000;

export async function auditPage(main, signal, name) {
  await new AuditPage(main, signal, name).open();
}

class AuditPage extends LabellingPage {
  constructor(main, signal, name) {
    const encoded = encodeURIComponent(name);
    super(main, signal, `/v1/batches/${encoded}/audit`, { href: `#/batch/${encoded}`, title: name });
    this.name = name;
    this.mayLabel = session.may("operate");
  }

  idOf(row) {
    return row.run_id;
  }

  rowPath(id) {
    return `${this.path}/rows/~${encodeURIComponent(id)}`;
  }

  buildCard({ run_id, row_id, form: shown, given, effects }) {
    const { obstacle, estimate } = this.view;
    const mayCorrect = !obstacle && !effects.length;
    const confirmation = h("span", {});
    const drawConfirmation = () => { confirmation.textContent = form.isChanged ? "Save the correct value" : "Right"; };
    // The draft outlives the label, so that a revision starts from the earlier corrections.
    const form = new Form(shown, {
      check: mayCorrect && ((body) => post(`${this.path}/labels/check`, { run_id, ...body })),
      saved: mayCorrect && labelDrafts.get(run_id),
      onchange: () => {
        labelDrafts.put(run_id, form.isChanged && form.changes.state);
        drawConfirmation();
      },
    });
    drawConfirmation();
    const save = (body, label) => this.save({ run_id, earlier_session: this.revised?.session, ...body }, label);
    const confirm = () => this.work(async () => {
      if (!form.isChanged) return save({ label: "right" }, "right");
      const { is_edit: isEdit } = await form.validate();
      return save(form.body(), isEdit ? "corrected" : "right");
    });
    const judge = (key, label, text) => keyButton(key, text, async () => {
      if (await form.mayIgnoreText(labelOf(label))) this.work(() => save({ label }, label));
    }, { "data-label": label });
    let task = mayCorrect ? "Correct any wrong field. For free text, choose Right or Wrong." : `Is the result right? ${obstacle}`;
    if (effects.length) task = "Are the result and its actions right?";
    return {
      form,
      heading: [h("h2", { class: "grow" }, row_id), h("span", { class: "dim meta" }, `${number(estimate.unlabelled)} left`)],
      content: [
        h("p", { class: "dim" }, task),
        form.element,
        effects.length > 0 && [h("h3", {}, "Actions"), h("pre", { class: "output" }, effects.join("\n"))],
        h("details", { open: effects.length > 0 || !(shown.context.length || shown.documents.length) },
          h("summary", {}, "Goal and tool results"), h("pre", { class: "output" }, given)),
      ],
      // `s` has no meaning here, because it skips an item in the inbox.
      buttons: this.mayLabel && [
        keyButton("a", confirmation, confirm, { class: "main saves", "data-label": "right" }),
        judge("w", "wrong", "Wrong"),
        judge("x", "unsure", "Unsure (counts as wrong)"),
      ],
    };
  }

  reportCard(extra) {
    const { estimate, text, next } = this.view;
    const lines = estimate ? text.split("\n") : ["Label a random sample of the rows to measure how many results are wrong."];
    return h("section", { class: "card", "aria-label": "Audit" },
      h("h1", {}, `Audit of ${this.name}`),
      h("div", { role: "status" }, lines.map((line, index) => h("p", { class: index ? "dim" : "" }, line))),
      !next && estimate?.unlabelled > 0 && h("p", { class: "dim" }, "Other auditors hold the remaining rows, for up to five minutes each."),
      estimate && [errorTable("field", estimate.errors.fields), errorTable("expected class", estimate.errors.classes)],
      this.mayLabel && (!estimate || estimate.is_outdated) && this.sizeForm(Boolean(estimate)),
      h("div", { class: "row" },
        this.mayLabel && estimate?.can_grow && !next && this.drawButton(`Add up to ${MORE_ROWS} rows to the sample`, () => ({ size: Math.min(MAX_ROWS, estimate.size + MORE_ROWS) })),
        extra));
  }

  sizeForm(again) {
    const sizes = [50, 100, 200, SAMPLE_ROWS, 1000, 2000];
    const size = h("select", { name: "size" }, sizes.map((rows) => h("option", { value: rows, selected: rows === SAMPLE_ROWS }, `up to ${number(rows)} rows`)));
    return h("div", { class: "sample-size" },
      field("Size of the sample", size),
      h("p", { class: "dim" }, "More rows give a more exact result. You can stop at any time, and add rows later."),
      this.drawButton(again ? "Draw again" : "Draw a sample", () => ({ size: size.value, again })));
  }

  drawButton(label, queryOf) {
    return h("button", { type: "button", "data-draw": "", onclick: () => this.drawSample(queryOf()) }, label);
  }

  drawSample(query) {
    this.work(async () => {
      await this.send("", {}, query);
      if (query.again) givenLabels.put(this.path, null);
      this.draw(this.view.next);
    });
  }
}

function errorTable(title, shares) {
  const rows = Object.entries(shares).filter(([, { count }]) => count).sort(([, a], [, b]) => b.count / b.of - a.count / a.of);
  return rows.length > 0 && table([title, "wrong"], rows.map(([name, { count, of }]) => [labelOf(name), `${number(count)} of ${number(of)}`]));
}
