// The results of a batch over time: three charts that share one axis, the rows in the order in which they have ended.

import { clock, count, h, number, s } from "./dom.js";

const ENDINGS = { passed: ["succeeded", "passed the checks"], waiting: ["waiting", "doubted by a check"], failed: ["failed", "failed"] };
const GAP = 0.12; // between two bars, as a share of the width of a full period
const TICKS = 4;
const MIN_TICK_SHARE = 0.2; // The part of the axis that a label needs. A phone shows every second label.

const rowsOf = (period) => period.passed + period.waiting + period.failed;
const significant = (value) => value.toLocaleString(undefined, { maximumSignificantDigits: 2 });

// `cost` is the cost of the batch. Unless all of its prices are known, the chart shows tokens.
export function courseCharts(periods, cost) {
  if (!periods.length) return h("p", { class: "empty" }, "No row has ended yet.");
  let total = 0;
  const placed = periods.map((period) => ({ ...period, from: total, to: total += rowsOf(period) }));
  const throughput = { title: "Rows per second", value: (period) => (period.seconds ? rowsOf(period) / period.seconds : 0), text: significant };
  const spending = cost.usd
    ? { title: "Cost per row", value: (period) => period.usd_at_least / rowsOf(period), text: (value) => `$${significant(value)}` }
    : { title: "Tokens per row", value: (period) => period.tokens / rowsOf(period), text: (value) => number(value) };
  const measures = cost.usd || cost.tokens ? [throughput, spending] : [throughput];
  const describe = (period) => [
    `Rows ${number(period.from + 1)} to ${number(period.to)}, until ${new Date(period.ended_at * 1000).toLocaleString()}`,
    ...Object.entries(ENDINGS).map(([ending, [, label]]) => `${number(period[ending])} ${label}`),
    ...measures.map(({ title, value, text }) => `${title}: ${text(value(period))}`),
  ].join("\n");
  const chart = (name, label, bars) => s("svg", { class: `plot ${name}`, viewBox: `0 0 ${total} 1`, preserveAspectRatio: "none", role: "img", "aria-label": label },
    placed.map((period) => s("g", {}, s("title", {}, describe(period)), bars(period))));
  const bar = (period, top, height, kind) => s("rect", { class: `is-${kind}`, x: period.from, y: top, width: (1 - GAP) * rowsOf(period), height });
  const stack = (period) => {
    let top = 1;
    return Object.entries(ENDINGS).filter(([ending]) => period[ending]).map(([ending, [kind]]) => {
      const share = period[ending] / rowsOf(period);
      return bar(period, top -= share, share, kind);
    });
  };
  return h("div", { class: "course" },
    caption("Outcomes", "100 %"), chart("outcomes", outcomesText(placed), stack),
    measures.map((measure) => {
      const most = ceilingOf(placed, measure.value);
      const height = (period) => (most ? Math.min(1, measure.value(period) / most) : 0);
      return [caption(measure.title, measure.text(most)), chart("measure", measure.title, (period) => bar(period, 1 - height(period), height(period), "running"))];
    }),
    h("span", { class: "dim caption" }, "Rows run"), axis(placed));
}

export function courseNote() {
  return h("p", { class: "dim" }, "A row counts when it first stops. It has passed the checks if it only waits for an approval or an answer.");
}

export function courseLegend() {
  return Object.values(ENDINGS).map(([kind, label]) => h("span", { class: `legend is-${kind}` }, label));
}

function caption(title, top) {
  return h("div", { class: "caption" }, h("span", {}, title), h("span", { class: "dim" }, top));
}

// The top of a chart. A single outlier, such as rows that end in one write, must not flatten the rest.
function ceilingOf(periods, value) {
  const values = periods.map(value).sort((a, b) => a - b);
  return Math.min(values.at(-1), 2 * values[Math.floor(0.9 * values.length)] || Infinity);
}

function outcomesText(periods) {
  const share = (part) => `${number((100 * part.reduce((sum, one) => sum + one.passed, 0)) / part.reduce((sum, one) => sum + rowsOf(one), 0))} %`;
  const quarter = Math.ceil(periods.length / 4);
  return `Of ${count(periods.at(-1).to, "row")}, ${share(periods.slice(0, quarter))} passed in the first quarter, and ${share(periods.slice(-quarter))} in the last.`;
}

function axis(periods) {
  const last = periods.at(-1);
  const day = (at) => new Date(at * 1000).toLocaleDateString([], { month: "short", day: "numeric" });
  const showsDays = day(periods[0].ended_at) !== day(Date.now() / 1000);
  const ticks = [last];
  for (let part = TICKS - 1; part > 0; part -= 1) {
    const period = periods.find(({ to }) => to >= (part * last.to) / TICKS);
    if (ticks[0].to - period.to >= MIN_TICK_SHARE * last.to) ticks.unshift(period);
  }
  let from = 0;
  return h("div", { class: "axis dim" }, ticks.map(({ to, ended_at: at }) => {
    const tick = h("span", {}, h("strong", {}, number(to)), showsDays && h("span", {}, day(at)), h("span", {}, clock(at)));
    tick.style.width = `${(100 * (to - from)) / last.to}%`;
    from = to;
    return tick;
  }));
}
