// The breaker page. It refreshes every few seconds while it is shown.

import { get, pause } from "./api.js";
import { clock, count, h, replace, toast } from "./dom.js";

const AGAIN_MS = 3000;
const REVEAL_MS = 10_000;

// The rows of a stalled batch wait for a service, a breaker or a machine, which its reason names.
export const isStalled = (batch) => batch.state === "running" && batch.reason !== "";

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

// The tab of this page appears once a breaker has opened.
export async function revealBreakers() {
  const tab = document.querySelector("nav a[data-page=breakers]");
  while (tab.hidden) {
    const breakers = document.hidden ? [] : await get("/v1/breakers").catch(() => []); // The bar shows the state of the connection.
    if (breakers.some(({ state }) => state !== "closed")) tab.hidden = false;
    else await pause(REVEAL_MS);
  }
}

export async function breakersPage(main, signal) {
  const board = h("div");
  const stalls = h("div", { id: "stalls" });
  replace(main, h("section", { class: "card", "aria-label": "Breakers" }, h("h1", {}, "Breakers"),
    h("p", { class: "dim" }, "A step's breaker opens when nearly all recent runs are rejected. Rejections are listed as failures only if failure_threshold is set. A model's breaker opens when its requests keep failing."), stalls, board));
  await Promise.all([
    keepReading("/v1/breakers", signal, (breakers) => replace(board, breakerTable(breakers))),
    // A batch's breakers are in the process that runs it, which reports only the one that stalls it.
    keepReading("/v1/batches", signal, (batches) => replace(stalls, batches.filter(isStalled).map(({ name, running, reason }) =>
      h("p", { class: "notice warning" }, h("a", { href: `#/batch/${name}` }, name), ` is stalled with ${count(running, "row")} in progress. ${reason}`)))),
  ]);
}

function breakerTable(breakers) {
  if (!breakers.length) return h("p", { class: "empty" }, "No breaker of this server's own runs has recorded an outcome yet.");
  const looks = { closed: "succeeded", open: "failed", half_open: "waiting" };
  // An outage opens a breaker without counting outcomes.
  const failuresOf = ({ failures, outcomes, state }) => (outcomes ? `${failures} of ${outcomes}` : state === "closed" ? "none" : "not counted while it is open");
  return table(["scope", "state", "recent failures", "next retry"], breakers.map((one) => [
    one.scope, h("span", { class: `badge is-${looks[one.state]}` }, one.state.replace("_", " ")), failuresOf(one), clock(one.retry_at) || "–",
  ]));
}

// On a phone, each row is displayed as a card, so each cell needs its column name.
export function table(names, rows) {
  return h("div", { class: "scroll" }, h("table", { class: "board" },
    h("thead", {}, h("tr", {}, names.map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", {}, rows.map(([first, ...rest]) => h("tr", {}, h("th", { scope: "row" }, first),
      rest.map((cell, place) => h("td", { "data-name": names[place + 1] }, cell)))))));
}
