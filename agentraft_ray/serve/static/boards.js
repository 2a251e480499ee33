// The boards of verifiers and breakers. Read again every few seconds while they are shown.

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
    h("p", { class: "dim" }, "Verdicts are counted from all logs of the store. No log says whether they were right: ",
      "recall and false alarms are what a verifier's calibration measured, with 95% intervals."), board));
  await keepReading("/v1/verifiers", signal, (scores) => replace(board, scores.some((one) => !one.is_complete) && h("p", { class: "dim" }, "Still reading logs: the counts are too low."), scores.length ? table(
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
    h("p", { class: "dim" }, "A breaker opens when the attempts of a step, or the calls of a model, fail in a row or in half of the cases, in at least three runs."), board));
  const looks = { closed: "succeeded", open: "failed", half_open: "waiting" };
  await keepReading("/v1/breakers", signal, (breakers) => replace(board, breakers.length ? table(
    ["scope", "state", "failed of the last", "tries again"],
    breakers.map((one) => [
      one.scope, h("span", { class: `badge is-${looks[one.state]}` }, one.state.replace("_", " ")), `${one.failures} of ${one.outcomes}`, clock(one.retry_at) || "–",
    ])) : h("p", { class: "empty" }, "No breaker has counted anything yet.")));
}

function share(part, whole) {
  return `${number(part)} (${number((100 * part) / Math.max(1, whole), 1)}%)`;
}

// On a phone every row is a card, and each cell has its name.
export function table(names, rows) {
  return h("div", { class: "scroll" }, h("table", { class: "board" },
    h("thead", {}, h("tr", {}, names.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, rows.map(([first, ...rest]) => h("tr", {}, h("th", { scope: "row" }, first),
      rest.map((cell, place) => h("td", { "data-name": names[place + 1] }, cell)))))));
}
