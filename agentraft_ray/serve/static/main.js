// The application shell: routing, sign-in, the theme and keyboard shortcuts. Each page receives a
// signal that aborts its work when the user leaves it.

import { findToken, get, isEvaluation, isLost, pause, Problem, session } from "./api.js";
import { auditPage } from "./audit.js";
import { batchesPage, batchPage } from "./batches.js";
import { breakersPage, revealBreakers } from "./boards.js";
import { comparisonPage, versionsPage } from "./comparison.js";
import { labelsPage } from "./comparison-labels.js";
import { ask, field, h, replace, toast } from "./dom.js";
import * as changes from "./changes.js";
import { keepBadgeCurrent, REVIEW_KEYS, reviewPage } from "./review.js";
import { resultPage } from "./result.js";
import { runPage } from "./run.js";
import { runsPage } from "./runs.js";

const RETRY_MS = 3000;

const main = document.getElementById("main");
const link = document.getElementById("link");
let shown = null;
let isSigningIn = false;

async function show() {
  shown?.abort();
  // A dialog is about the page that has opened it.
  for (const dialog of document.querySelectorAll("dialog")) dialog.close("");
  shown = new AbortController();
  const { signal } = shown;
  const [route, query] = location.hash.split("?");
  const [, page = "", id = "", step = "", attempt] = route.split("/");
  for (const anchor of document.querySelectorAll("nav a")) {
    const isHere = anchor.dataset.page === ({ "": "runs", run: "runs", batch: "batches", audit: "batches", compare: "batches", label: "batches", result: "batches" }[page] ?? page);
    anchor.hidden &&= !isHere;
    if (isHere) anchor.setAttribute("aria-current", "page");
    else anchor.removeAttribute("aria-current");
  }
  document.title = "AgentRaft";
  if (page !== "review") keepBadgeCurrent(signal);
  try {
    if (page === "run") await runPage(main, signal, decodeURIComponent(id), decodeURIComponent(step), attempt);
    else if (page === "result") await resultPage(main, signal, decodeURIComponent(id));
    else if (page === "batches") await batchesPage(main, signal);
    else if (page === "batch") await batchPage(main, signal, decodeURIComponent(id));
    else if (page === "audit") await auditPage(main, signal, decodeURIComponent(id));
    else if (page === "compare" && !step) await versionsPage(main, signal, decodeURIComponent(id));
    else if (page === "compare") await comparisonPage(main, signal, decodeURIComponent(id), decodeURIComponent(step));
    else if (page === "label") await labelsPage(main, signal, decodeURIComponent(id), decodeURIComponent(step));
    else if (page === "breakers") await breakersPage(main, signal);
    else if (page === "review") await reviewPage(main, signal, Object.fromEntries(new URLSearchParams(query)));
    else await runsPage(main, signal);
  } catch (error) {
    if (signal.aborted || error.status === 401) return; // `signIn` shows the page again.
    await showError(error);
    if (isLost(error) && !signal.aborted) show();
  }
}

// Show an error in place of a page, and resolve when it is time to try again.
function showError(error) {
  replace(main, h("section", { class: "card" }, h("h1", {}, "Error"), h("p", { role: "alert" }, error.message, isLost(error) && " This page keeps trying."), h("p", {}, h("a", { href: "#/" }, "← Runs"))));
  return pause(RETRY_MS);
}

// Ask for a token until the server accepts one, and then show the page.
async function signIn() {
  if (isSigningIn) return;
  isSigningIn = true;
  shown?.abort();
  changes.stop();
  for (;;) {
    try {
      session.me = await get("/v1/me");
      break;
    } catch (error) {
      if (isLost(error)) { // The token's scopes are unknown, and the pages depend on them.
        await showError(error);
        continue;
      }
      if (!(error instanceof Problem) || error.status !== 401) {
        toast(error.message, "bad");
        session.me = { name: "?", scopes: ["read"] };
        break;
      }
      state("no token");
      const values = await ask("This server needs a token", [
        h("p", {}, "Copy it from the link that ", h("code", {}, "agentraft serve"), " printed at startup, or create one with ",
          h("code", {}, "agentraft serve --new-token NAME"), ". It is stored only in this tab."),
        field("Token", h("input", { type: "password", name: "token", autocomplete: "off", required: true, autofocus: true })),
      ], { yes: "Continue" });
      session.token = values?.token.trim() ?? "";
    }
  }
  isSigningIn = false;
  changes.start(state);
  const hasBatches = !location.hash && (await get("/v1/batches").catch(() => [])).some((batch) => !isEvaluation(batch));
  if (hasBatches && !location.hash) history.replaceState(null, "", "#/batches");
  await show();
}

function state(text) {
  if (link.textContent === text) return; // A screen reader would announce it again.
  link.textContent = text;
  link.className = `link is-${text.replace(" ", "-")}`;
}

// --- theme and keyboard shortcuts ---

function theme(next) {
  if (next) localStorage.setItem("agentraft-theme", next);
  const chosen = localStorage.getItem("agentraft-theme");
  if (chosen) document.documentElement.dataset.theme = chosen;
}

document.getElementById("theme").addEventListener("click", () => {
  const isDark = getComputedStyle(document.documentElement).colorScheme.trim() === "dark";
  theme(isDark ? "light" : "dark");
});

const KEYS = [["/", "search"], ["j k ↑ ↓", "move in the list"], ["Enter", "open"], ["g", "all runs"], ["t", "batches"], ["b", "breakers"], ["r", "review"], ["?", "this"]];

function showKeys() {
  const keys = location.hash.startsWith("#/review") ? [...REVIEW_KEYS, ...KEYS.filter(([key]) => "/gtb?".includes(key))] : KEYS;
  ask("Keyboard shortcuts", [h("dl", { class: "facts" }, keys.map(([key, what]) => [h("dt", {}, h("kbd", {}, key)), h("dd", {}, what)]))], { yes: "Close", no: "" });
}

// The address selects the page, so the link must not change it.
document.querySelector("a.skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
document.getElementById("keys").addEventListener("click", showKeys);
document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, textarea, select, dialog")) return;
  const actions = {
    "/": () => document.getElementById("search")?.focus(),
    g: () => { location.hash = "#/"; },
    t: () => { location.hash = "#/batches"; },
    b: () => { location.hash = "#/breakers"; },
    r: () => { location.hash = "#/review"; },
    "?": showKeys,
    j: () => document.getElementById("runs")?.focus(),
  };
  const action = actions[event.key];
  if (action && !(event.key === "j" && event.target.closest("#runs"))) {
    event.preventDefault();
    action();
  }
});

theme();
await findToken();
window.addEventListener("hashchange", ({ newURL }) => {
  history.replaceState(null, "", newURL); // The old page may have rewritten the address before this event.
  if (location.hash.startsWith("#token=")) location.reload();
  else if (!isSigningIn) show();
});
session.onRefused = signIn;
signIn();
revealBreakers();
