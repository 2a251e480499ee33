// The verifier and breaker pages. They refresh every few seconds while they are shown.

import { get, pause } from "./api.js";
import { clock, h, money, number, percent, replace, toast } from "./dom.js";

const AGAIN_MS = 3000;

export async function keepReading(path, signal, draw) {
  while (!signal.aborted) {
    try {
      draw(await get(path, signal));
    } catch (error) {
      if (signal.aborted) return;
      toast(error.message, "bad");
    }
    await pause(AGAIN_MS, signal);
  }
}

export async function verifiersPage(main, signal) {
  const board = h("div");
  replace(main, h("section", { class: "card", "aria-label": "Verifiers" }, h("h1", {}, "Verifiers"),
    h("p", { class: "dim" }, "Verdicts are counted from all logs in the store. Logs do not show whether a verdict was correct, so ",
      "recall and false alarms come from each verifier's calibration, with 95% confidence intervals."), board));
  await keepReading("/v1/verifiers", signal, (scores) => replace(board, scores.some((one) => !one.is_complete) && h("p", { class: "dim" }, "The logs are still being read, so the counts are incomplete."), scores.length ? table(
    ["verifier", "judged", "rejected", "abstained", "classes", "recall", "false alarms", "mean confidence", "ms per verdict", "tokens", "cost"],
    scores.map((one) => [
      one.verifier, number(one.judged), share(one.rejected, one.judged), number(one.abstained),
      Object.entries(one.by_class).sort((a, b) => b[1] - a[1]).map(([name, count]) => `${name} ${count}`).join(", ") || "–",
      percent(one.recall) || (one.calibration ? `in ${one.calibration}` : "not calibrated"), percent(one.false_positives) || "–",
      number(one.confidence, 2), number((1000 * one.cost.seconds) / one.judged, 1), number(one.cost.tokens), money(one.cost),
    ])) : h("p", { class: "empty" }, "No verdicts yet.")));
}

export async function breakersPage(main, signal) {
  const board = h("div");
  replace(main, h("section", { class: "card", "aria-label": "Breakers" }, h("h1", {}, "Breakers"),
    h("p", { class: "dim" }, "A step's breaker opens when nearly all recent runs are rejected, or after repeated failures such as a refused key. Rejections are listed as failures only if failure_threshold is set. A model's breaker opens when its requests keep failing."), board));
  const looks = { closed: "succeeded", open: "failed", half_open: "waiting" };
  await keepReading("/v1/breakers", signal, (breakers) => replace(board, breakers.length ? table(
    ["scope", "state", "recent failures", "next retry"],
    breakers.map((one) => [
      one.scope, h("span", { class: `badge is-${looks[one.state]}` }, one.state.replace("_", " ")), `${one.failures} of ${one.outcomes}`, clock(one.retry_at) || "–",
    ])) : h("p", { class: "empty" }, "No breaker has recorded an outcome yet.")));
}

function share(part, whole) {
  return `${number(part)} (${number((100 * part) / Math.max(1, whole), 1)}%)`;
}

// On a phone, each row is displayed as a card, so each cell needs its column name.
export function table(names, rows) {
  return h("div", { class: "scroll" }, h("table", { class: "board" },
    h("thead", {}, h("tr", {}, names.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, rows.map(([first, ...rest]) => h("tr", {}, h("th", { scope: "row" }, first),
      rest.map((cell, place) => h("td", { "data-name": names[place + 1] }, cell)))))));
}
