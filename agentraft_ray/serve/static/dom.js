// Helpers for elements, dialogs, toasts and times. Text is always inserted as text, never as
// markup, because it may come from a model or a third party.

const SVG = "http://www.w3.org/2000/svg";
// Invisible and bidirectional control characters. Joiners are allowed, because some scripts and
// emoji need them. The server has already escaped these characters in outputs.
const HIDDEN = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\xad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\uffa0\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb\u{e0000}-\u{e007f}\u{e0100}-\u{e01ef}]/gu;

export const written = (text) => text.replace(HIDDEN, (char) => `[U+${char.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}]`);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  const shown = children.flat(9).filter((child) => child !== null && child !== undefined && child !== false);
  element.append(...shown.map((child) => (typeof child === "string" ? written(child) : child)));
  return element;
}

export function h(name, attributes, ...children) {
  return fill(document.createElement(name), attributes, children);
}

export function s(name, attributes, ...children) {
  return fill(document.createElementNS(SVG, name), attributes, children);
}

export function replace(parent, ...children) {
  parent.replaceChildren(...children.flat(9).filter(Boolean));
}

export function loading() {
  return h("p", { class: "empty loading", role: "status" }, "Loading…");
}

const MARKS = { running: "●", waiting: "◐", succeeded: "✓", failed: "✗", cancelled: "⊘", committed: "✓", passed: "✓", undecided: "?", pending: "○", rejected: "✗", rolled_back: "↺", blamed: "↺", sent_back: "↺", undone: "↺", blocked: "⊘", refused: "⊘", shadow: "◌", unknown: "?", finished: "✓", paused: "‖", interrupted: "‖" };
const STATUS_NAMES = { rolled_back: "rolled back", sent_back: "sent back", shadow: "would be blocked", unknown: "outcome unknown" };

export function badge(status) {
  return h("span", { class: `badge is-${status}` }, h("span", { "aria-hidden": "true" }, MARKS[status] ?? "·"), ` ${STATUS_NAMES[status] ?? status}`);
}

export function runLink(runId, step = "", attempt = null) {
  return `#/run/${runId}${step ? `/${encodeURIComponent(step)}` : ""}${attempt === null ? "" : `/${attempt}`}`;
}

export function reviewLink(query) {
  const given = new URLSearchParams(Object.entries(query).filter(([, value]) => value));
  return given.size ? `#/review?${given}` : "#/review";
}

export function duration(seconds) {
  if (seconds < 1) return seconds < 0.001 ? "<1 ms" : `${number(seconds * 1000)} ms`;
  return seconds < 120 ? `${number(seconds, 1)} s` : seconds < 7200 ? `${number(seconds / 60, 1)} min` : `${number(seconds / 3600, 1)} h`;
}

export function ago(at) {
  if (!at) return "";
  const seconds = Math.max(0, Date.now() / 1000 - at);
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["m", 60]]) {
    if (seconds >= length) return `${Math.round(seconds / length)}${unit}`;
  }
  return `${Math.round(seconds)}s`;
}

export function clock(at) {
  return at ? new Date(at * 1000).toLocaleTimeString([], { hour12: false }) : "";
}

export function number(value, digits = 0) {
  return value.toLocaleString(undefined, { maximumFractionDigits: digits });
}

export function count(value, what) {
  return `${number(value)} ${what}${value === 1 ? "" : "s"}`;
}

// The name of a field in ordinary words: "due_date" and "dueDate" become "Due date".
export function labelOf(name) {
  const words = name.replaceAll("_", " ").replace(/(?<=\p{Ll}{2})\p{Lu}(?=\p{Ll})/gu, (letter) => ` ${letter.toLowerCase()}`);
  return words.replace(/^./, (first) => first.toUpperCase());
}

// The path of a field in ordinary words: "lines[2].price" becomes "Lines row 3 price".
export function fieldName(path) {
  return labelOf(path.replace(/\[(\d+)\]/g, (_, index) => ` row ${Number(index) + 1}`).replace(/\.|\['|'\]/g, " ").trim());
}

export function bytes(size) {
  return size < 1024 ? `${size} B` : size < 1048576 ? `${number(size / 1024, 1)} KiB` : `${number(size / 1048576, 1)} MiB`;
}

export function money({ usd, usd_at_least: known }) {
  const text = `$${known >= 1 || !known ? known.toLocaleString(undefined, { minimumFractionDigits: 2, maximumFractionDigits: 2 }) : known.toFixed(Math.max(4, Math.min(10, -Math.floor(Math.log10(known)))))}`;
  return usd !== null ? text : known ? `at least ${text}` : "unknown price";
}

// A reason for waiting has the form `kind:detail`.
export function reason(text) {
  return text.replace(/^drained$/, "a coordinator to resume it").replace(/^suspended$/, "a call of resume, because its caller has stopped it").replace(/^(outage|breaker:outage):/, "an unavailable service: ").replace(/^answer:/, "an answer in ").replace(/^approval:/, "approval of ").replace(/^(rejected|disagreement):/, "review of ").replace(/^(breaker|verifier|poisoned|rewound):/, "$1: ");
}

// Redraw part of the page, and move the focus to the new element with the same id or data-key.
export function keepingFocus(parent, draw) {
  const now = parent.contains(document.activeElement) ? document.activeElement : null;
  const { id, key } = { id: now?.id, key: now?.dataset?.key };
  draw();
  if (now === null || now.isConnected) return;
  const next = id ? document.getElementById(id) : [...parent.querySelectorAll("[data-key]")].find((one) => one.dataset.key === key);
  next?.focus({ preventScroll: true });
}

// Show a text in an element, or hide the element if the text is empty.
export function notice(element, text) {
  element.textContent = written(text);
  element.hidden = !text;
}

export function toast(text, kind = "note") {
  const box = h("div", { class: `toast is-${kind}`, role: kind === "bad" ? "alert" : null }, text);
  document.getElementById("toasts").append(box);
  setTimeout(() => box.remove(), kind === "bad" ? 9000 : 4000);
}

// Show a dialog, and resolve to the values of the named elements in `fields`, or to null if it is
// dismissed. With `no: ""`, the dialog has no cancel button.
export function ask(title, fields, { yes = "OK", danger = false, no = "Cancel" } = {}) {
  return new Promise((resolve) => {
    const form = h("form", { method: "dialog" },
      h("h2", {}, title),
      fields,
      h("div", { class: "row end" },
        no ? h("button", { type: "button", class: "quiet", onclick: () => dialog.close("") }, no) : null,
        h("button", { type: "submit", class: danger ? "danger" : "main", value: "yes" }, yes)));
    const dialog = h("dialog", { "aria-label": title }, form);
    dialog.addEventListener("close", () => {
      const values = Object.fromEntries(new FormData(form));
      dialog.remove();
      resolve(dialog.returnValue === "yes" ? values : null);
    });
    document.body.append(dialog);
    dialog.showModal();
    (form.querySelector("[autofocus]") ?? form.querySelector("input, textarea, select") ?? form.querySelector("button[type=submit]")).focus();
  });
}

export function field(label, element) {
  return h("label", { class: "field" }, h("span", {}, label), element);
}
