// The comparison of two batches: the choice of the other side, the verdict, and the rows that differ.

import { readQuery, writeQuery } from "./address.js";
import { download, get, post } from "./api.js";
import { table } from "./boards.js";
import { ago, ask, badge, count, field, h, keepingFocus, labelOf, loading, money, number, replace, runLink, toast } from "./dom.js";
import { givenLabels } from "./drafts.js";

const PAGE_ROWS = 50;
const DRAW_ROWS = 80;
const MAX_DRAW_ROWS = 10_000;
// The color of each kind of row that differs, and its meaning.
const CHANGES = {
  broken: ["failed", "Only the old version is right."],
  repaired: ["succeeded", "Only the new version is right."],
  neutral: ["pending", "Both versions are right, or neither is."],
  unlabelled: ["waiting", "The right answer is not known."],
};
const VERDICTS = { better: ["succeeded", "The new version is better"], worse: ["failed", "The new version is worse"], undecided: ["waiting", "Undecided"] };

export const comparisonPath = (old, other) => `/v1/batches/${encodeURIComponent(old)}/comparisons/${encodeURIComponent(other)}`;
const batchLink = (name) => h("a", { href: `#/batch/${encodeURIComponent(name)}` }, name);

export async function versionsPage(main, signal, name) {
  replace(main, loading());
  const [experiments, batches] = await Promise.all([get(`/v1/batches/${encodeURIComponent(name)}/experiments`, signal), get("/v1/batches", signal)]);
  // A version names changes of code within one batch and its experiments, so it cannot tell other batches apart.
  const listed = (title, found, hasVersions) => table([title, "pipeline", ...(hasVersions ? ["version"] : []), "state", "rows", "cost", "updated"], found.map((one) => [
    h("a", { href: `#/compare/${encodeURIComponent(name)}/${one.name}`, "data-key": one.name }, one.name), one.pipeline, ...(hasVersions ? [h("code", {}, one.pipeline_version)] : []), badge(one.state),
    number(one.done + one.waiting), money(one.cost), `${ago(one.updated_at)} ago`,
  ]));
  const others = batches.filter((one) => one.name !== name);
  replace(main, h("p", { class: "crumb" }, h("a", { href: `#/batch/${encodeURIComponent(name)}` }, `← ${name}`)),
    h("section", { class: "card", "aria-label": "Experiments" }, h("h1", {}, `Compare ${name} with an experiment`),
      experiments.length ? listed("experiment", experiments, true) : h("p", { class: "empty" }, "This batch has no experiments. Try another version on its rows with ", h("code", {}, `agentraft batch experiment ${name}`), ".")),
    others.length > 0 && h("section", { class: "card", "aria-label": "Batches" }, h("h2", {}, "Or with another batch that has the same rows"), listed("batch", others)));
}

export async function comparisonPage(main, signal, old, other) {
  const page = new ComparisonPage(main, signal, old, other);
  document.title = `${old} and ${other} · AgentRaft`;
  await page.read();
}

class ComparisonPage {
  constructor(main, signal, old, other) {
    Object.assign(this, { signal, old, other, path: comparisonPath(old, other), change: readQuery().get("change"), start: Number(readQuery().get("start")) || 0 });
    this.head = h("section", { class: "card", "aria-label": "Verdict" }, loading());
    this.list = h("section", { class: "card", id: "differences", "aria-label": "Rows that differ", hidden: true });
    replace(main, h("p", { class: "crumb" }, h("a", { href: `#/compare/${encodeURIComponent(old)}` }, `← Comparisons of ${old}`)), this.head, this.list);
  }

  async read() {
    const query = new URLSearchParams({ ...(this.change && { change: this.change }), start: this.start, limit: PAGE_ROWS });
    const turn = this.turn = Symbol();
    this.list.ariaBusy = "true";
    try {
      const view = await get(`${this.path}?${query}`, this.signal);
      if (turn !== this.turn) return;
      this.view = view;
      keepingFocus(this.head, () => this.drawHead());
      keepingFocus(this.list, () => this.drawList());
    } catch (error) {
      if (error.status === 401 || this.signal.aborted) throw error;
      if (this.view) toast(error.message, "bad");
      else replace(this.head, h("h1", {}, "These batches cannot be compared"), h("p", { role: "alert" }, error.message));
    }
    this.list.ariaBusy = null;
  }

  show(change, start = 0) {
    Object.assign(this, { change, start });
    writeQuery({ change, start });
    this.read().catch((error) => this.signal.aborted || toast(error.message, "bad"));
  }

  get differing() {
    return Object.values(this.view.changes).reduce((sum, rows) => sum + rows, 0);
  }

  // Whether drawn rows still need labels.
  get isOpen() {
    return this.view.draw_size > 0 && this.view.unlabelled > 0;
  }

  drawHead() {
    const { verdict, is_optimistic: isOptimistic, summary, old, new: next, right_change: change, labels, unlabelled, draw_size: drawn } = this.view;
    const [color, title] = VERDICTS[verdict];
    const side = (name, one) => [name, batchLink(one.name), number(one.shipped), number(one.in_review), number(one.failed), priceOf(one.cost_per_row)];
    const { isOpen } = this;
    replace(this.head,
      h("div", { class: "row" }, h("h1", { class: `verdict is-${color}`, id: "verdict" }, title), isOptimistic && h("span", { class: "badge is-waiting" }, "optimistic"), h("span", { class: "grow" }),
        !this.view.obstacle && isOpen && h("button", { type: "button", id: "label", class: "main", onclick: () => this.label() }, `Label ${count(unlabelled, "more row")}`),
        !this.view.obstacle && !isOpen && (!drawn || verdict === "undecided") && this.view.changes.unlabelled > 0 && h("button", { type: "button", id: "draw", class: verdict === "undecided" ? "main" : null, onclick: () => this.draw() }, drawn ? "Draw again…" : "Label rows that differ…"),
        this.differing > 0 && h("button", { type: "button", id: "download", onclick: () => download(`${this.path}/export`, "differences.csv").catch((error) => toast(error.message, "bad")) }, "Download CSV")),
      h("div", { class: "columns evidence" }, h("div", { role: "status" }, summary.slice(1).map((line) => h("p", {}, line))),
        h("div", {}, labels > 0 && interval(change, color), table(["", "batch", "shipped", "in review", "failed", "cost per row"], [side("Old", old), side("New", next)]))));
  }

  label() {
    location.hash = `#/label/${encodeURIComponent(this.old)}/${encodeURIComponent(this.other)}`;
  }

  async draw() {
    const again = this.view.draw_size > 0;
    const most = Math.min(MAX_DRAW_ROWS, this.differing);
    const values = await ask("Label rows that differ", [
      h("p", {}, "You will see random rows with both outputs, but not which version gave which. Choose the number now: the verdict is valid only if you label them all."),
      h("p", {}, "Your labels become the rows' right answers, and correct their wrong results."),
      again && h("p", {}, "A further draw reuses your labels, but adds to the risk of a false verdict."),
      field(`Rows to label, of ${number(this.differing)} that differ`, h("input", { type: "number", name: "size", min: 1, max: most, value: Math.min(most, DRAW_ROWS), required: true })),
    ], { yes: "Start" });
    if (!values) return;
    try {
      await post(`${this.path}/draw?${new URLSearchParams({ size: Number(values.size), again })}`, {});
      givenLabels.put(`${this.path}/draw`, null);
      this.label();
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  drawList() {
    const { changes, differences } = this.view;
    const total = this.change ? changes[this.change] ?? 0 : this.differing;
    const chip = (change, text, color, about) => h("button", {
      type: "button", class: `chip is-${color}`, "data-key": change ?? "all", title: about, "aria-pressed": String(change === this.change), onclick: () => this.show(change),
    }, text);
    const turn = (id, label, start) => h("button", { type: "button", id, disabled: start < 0 || start >= total, onclick: () => this.show(this.change, start) }, label);
    this.list.hidden = !this.differing;
    if (this.isOpen) return replace(this.list, h("p", { class: "empty" }, "The rows appear when the draw is labelled, because they show which version gave which output."));
    replace(this.list,
      h("div", { class: "filters" }, h("h2", {}, "Rows that differ"), h("div", { class: "chips", role: "group", "aria-label": "Change" }, chip(null, `all ${number(this.differing)}`, "pending"),
        Object.entries(CHANGES).filter(([change]) => changes[change]).map(([change, style]) => chip(change, `${number(changes[change])} ${change}`, ...style)))),
      table(["id", "change", "input", "old", "new", "right answer"], differences.map((row) => [
        [row.id, row.step && h("div", { class: "dim" }, `at step ${row.step}`)], h("span", { class: `badge is-${CHANGES[row.change][0]}` }, row.change), fieldsOf(withoutId(row)), sideOf(row, "old"), sideOf(row, "new"), fieldsOf(differingPart(row, row.right_answer)),
      ])),
      h("div", { class: "row end" }, differences.length > 0 && h("span", { class: "dim", id: "range" }, `${number(this.start + 1)} to ${number(this.start + differences.length)} of ${number(total)}`),
        turn("previous", "Previous", this.start - PAGE_ROWS), turn("next", "Next", this.start + PAGE_ROWS)));
  }
}

// The 95 % interval of the change in right outputs, on an axis with zero in the middle.
function interval({ value, low, high }, color) {
  const extent = 1.15 * Math.max(-low, high, 0.001);
  const place = (share) => 50 + (50 * share) / extent;
  const points = (share) => `${share > 0 ? "+" : ""}${number(100 * share, 1)}`;
  const part = (name, from, to) => {
    const element = h("span", { class: name });
    Object.assign(element.style, { left: `${place(from)}%`, width: to === undefined ? null : `${place(to) - place(from)}%` });
    return element;
  };
  return h("figure", { class: `interval is-${color}` },
    h("div", { role: "img", "aria-label": `${points(value)} points, from ${points(low)} to ${points(high)}` }, part("zero", 0), part("range", low, high), part("point", value)),
    h("figcaption", { class: "dim" }, h("span", {}, "← fewer right outputs"), h("span", {}, "0"), h("span", {}, "more right outputs →")));
}

// Most rows cost less than the last digit of other prices.
function priceOf({ usd, tokens }) {
  const price = usd === null ? "unknown price" : `$${usd.toLocaleString(undefined, { maximumSignificantDigits: 3 })}`;
  return tokens ? `${price}, ${count(tokens, "token")}` : price;
}

function withoutId({ id, inputs }) {
  return inputs && Object.fromEntries(Object.entries(inputs).filter(([, text]) => text !== id));
}

// The fields of a value in which the two outputs differ, or all of them.
function differingPart(row, value) {
  const { old_output: old, new_output: next } = row;
  const differing = old && next && Object.entries(value ?? {}).filter(([name]) => old[name] !== next[name]);
  return differing?.length ? Object.fromEntries(differing) : value;
}

function fieldsOf(value, showsNames = Object.keys(value ?? {}).length > 1) {
  return Object.entries(value ?? {}).map(([name, text]) => h("div", {}, showsNames && name && h("span", { class: "dim" }, `${labelOf(name)}: `), h("bdi", {}, text)));
}

function sideOf(row, side) {
  const runId = row[`${side}_run`];
  return [outputOf(row, side), runId && h("a", { class: "meta", href: runLink(runId), "aria-label": `History of the ${side} version` }, "History")];
}

function outputOf(row, side) {
  const [output, grade] = [row[`${side}_output`], row[`${side}_grade`]];
  if (grade === "not shipped") return h("span", { class: "dim" }, grade);
  return h("div", { class: `graded ${grade ? `is-${grade}` : ""}`, title: grade },
    grade && h("span", { class: "sign", role: "img", "aria-label": grade }, grade === "right" ? "✓" : "✗"),
    h("div", {}, fieldsOf(differingPart(row, output), Object.keys(output ?? {}).length > 1), row[`${side}_effects`].map((effect) => h("div", { class: "dim" }, `effect: ${effect}`))));
}
