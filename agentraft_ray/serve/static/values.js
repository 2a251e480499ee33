// Displays the values of a run: outputs, arguments, results and verdicts. All of them are untrusted, and are inserted as text.

import { get } from "./api.js";
import { diffBox } from "./diff.js";
import { bytes, h, number, replace } from "./dom.js";

const COLLAPSED_CHARS = 600;
const COLLAPSED_LINES = 8;
const INLINE_JSON_CHARS = 100;

export function textOf(value) {
  if (typeof value === "string") return value;
  const lines = JSON.stringify(value, null, 2);
  const line = lines.replace(/([[{])\n */g, "$1").replace(/\n *([\]}])/g, "$1").replace(/\n */g, " ");
  return line.length <= INLINE_JSON_CHARS ? line : lines;
}

// Display a string as text, or other data as JSON. A long value is truncated until it is expanded.
export function valueBox(value, isExpanded = false) {
  const text = textOf(value);
  const start = text.slice(0, COLLAPSED_CHARS).split("\n").slice(0, COLLAPSED_LINES).join("\n");
  const box = h("div", { class: "value" });
  const draw = (isOpen) => replace(box,
    h("pre", { class: typeof value === "string" ? "prose" : null }, isOpen || start === text ? text : `${start}…`),
    start !== text && h("button", { type: "button", class: "plain expand", "aria-expanded": String(isOpen), onclick: () => { draw(!isOpen); box.lastChild.focus(); } },
      isOpen ? "Show less" : `Show ${number(text.length - start.length)} more characters`));
  draw(isExpanded);
  return box;
}

// The current output of a step, or the value at a log position, read in parts. `dataset.digest` is the digest of the displayed value.
export function outputBox(path, wanted, signal) {
  const text = h("pre", { class: "output" }, "Loading…");
  const about = h("p", { class: "row dim size" });
  const box = h("div", {}, text, about);
  const read = async (start) => {
    try {
      const found = await get(`${path}/output?${new URLSearchParams({ ...wanted, start })}`, signal);
      if (start && found.digest !== box.dataset.digest) throw new Error("The output has changed. Reload this page.");
      if (found.diff) {
        box.dataset.digest = found.digest;
        return replace(box, diffBox(found.diff));
      }
      if (!start) text.textContent = "";
      text.append(...highlighted(found.text, found.highlights));
      box.dataset.digest = found.digest;
      replace(about, `${found.is_text ? "Text" : "Data"}, ${bytes(found.size_bytes)}`,
        found.next !== null && h("button", { type: "button", class: "more", onclick: (event) => { event.currentTarget.disabled = true; read(found.next); } }, `Only the first ${number(found.next)} characters are shown. Show more`));
    } catch (error) {
      text.hidden = !start;
      replace(about, h("span", {}, error.message));
    }
  };
  read(0);
  return box;
}

// The server has already escaped the invisible characters of an output. Its ranges count code points.
export function highlighted(text, highlights) {
  if (!highlights.length) return [text];
  const chars = [...text];
  const part = (from, to) => chars.slice(from, to).join("");
  const pieces = highlights.flatMap(([from, to], index) => [part(highlights[index - 1]?.[1] ?? 0, from), h("mark", {}, part(from, to))]);
  return [...pieces, part(highlights.at(-1)[1])];
}

export function verdictName(verdict) {
  return verdict.kind === "reject" ? verdict.error_type : verdict.kind;
}

export function remarksOf(verdict) {
  if (!verdict) return null;
  const reason = verdict.hint.toLowerCase().includes(verdict.reasoning.toLowerCase()) ? "" : verdict.reasoning;
  const lines = [["Reason", reason], ["Evidence", verdict.evidence.join("\n")], ["Hint", verdict.hint]].filter(([, text]) => text);
  return lines.length ? h("dl", { class: "facts remarks" }, lines.map(([name, text]) => [h("dt", {}, name), h("dd", {}, text)])) : null;
}
