// Formats a draft that is written in Markdown, so that a reviewer can read it.
//
// The draft is untrusted, and the reviewer must see all of it. Only the markers of headings, lists,
// tables, quotes, code and emphasis are dropped. Links, images and HTML stay as they were written.

import { h } from "./dom.js";

const MAX_CHARS = 100_000;
const MAX_INDENT = 6;
const HEADING = /^(#{1,6}) +(.*)$/;
const ITEM = /^( *)([-*+]|\d{1,9}[.)]) +(.*)$/;
const QUOTE = /^> ?/;
const FENCE = /^```[\w+-]{0,20}$/;
const TABLE_RULE = /^\|[ :|-]*-[ :|-]*$/;
const INLINE = /`([^`\n]{1,500})`|(?<![\w*])\*\*(?=\S)([^*\n]{1,500})(?<=\S)\*\*(?![\w*])|(?<![\w*])\*(?=\S)([^*\n]{1,500})(?<=\S)\*(?![\w*])/g;

export function looksLikeMarkdown(text) {
  return text.length <= MAX_CHARS && text.includes("\n") && /^(#{1,6} |```|\|[ :]*-{3})|\*\*\w/m.test(text);
}

export function formatMarkdown(text) {
  const lines = text.split(/\r?\n/);
  const blocks = [];
  let at = 0;
  const takeWhile = (test) => {
    const start = at;
    while (at < lines.length && test(lines[at])) at += 1;
    return lines.slice(start, at);
  };
  const startsTable = () => lines[at].startsWith("|") && TABLE_RULE.test(lines[at + 1] ?? "");
  const startsBlock = (line) => !line.trim() || [HEADING, ITEM, QUOTE, FENCE].some((pattern) => pattern.test(line)) || startsTable();
  while (at < lines.length) {
    const line = lines[at];
    if (!startsBlock(line)) blocks.push(h("p", {}, formatInline(takeWhile((next) => !startsBlock(next)).join("\n"))));
    else if (startsTable()) blocks.push(formatTable(takeWhile((next) => next.startsWith("|"))));
    else if (ITEM.test(line)) blocks.push(h("div", { role: "list" }, takeWhile((next) => ITEM.test(next)).map(formatItem)));
    else if (QUOTE.test(line)) blocks.push(h("blockquote", {}, formatInline(takeWhile((next) => QUOTE.test(next)).map((next) => next.replace(QUOTE, "")).join("\n"))));
    else {
      at += 1;
      const [, marks, title] = HEADING.exec(line) ?? [];
      if (marks) blocks.push(h(`h${Math.min(6, marks.length + 3)}`, {}, formatInline(title)));
      if (FENCE.test(line)) {
        blocks.push(h("pre", {}, line.length > 3 && h("small", { class: "dim" }, `${line.slice(3)}\n`), takeWhile((next) => next !== "```").join("\n")));
        at += 1;
      }
    }
  }
  return h("div", { class: "markdown" }, blocks);
}

function formatInline(text) {
  const parts = [];
  let end = 0;
  for (const found of text.matchAll(INLINE)) {
    const [whole, code, strong, emphasis] = found;
    parts.push(text.slice(end, found.index), h(code ? "code" : strong ? "strong" : "em", {}, code ?? strong ?? emphasis));
    end = found.index + whole.length;
  }
  return [...parts, text.slice(end)];
}

// An item keeps its own number, and a plus or minus, which may be the sign of an amount.
function formatItem(line) {
  const [, indent, marker, text] = ITEM.exec(line);
  const isBullet = marker === "*" || (marker === "-" && !/^[\d$€£]/.test(text));
  const item = h("div", { role: "listitem" }, h("span", { class: "dim" }, isBullet ? "•" : marker), h("span", {}, formatInline(text)));
  item.style.setProperty("--depth", Math.min(MAX_INDENT, Math.floor(indent.length / 2)));
  return item;
}

function formatTable([head, , ...rows]) {
  // An escaped bar belongs to its cell.
  const cellsOf = (line) => line.trim().replace(/^\||(?<!\\)\|$/g, "").split(/(?<!\\)\|/).map((cell) => cell.trim().replaceAll("\\|", "|"));
  const formatRow = (line, name) => h("tr", {}, cellsOf(line).map((cell) => h(name, {}, formatInline(cell))));
  return h("div", { class: "scroll" }, h("table", {}, h("thead", {}, formatRow(head, "th")), h("tbody", {}, rows.map((line) => formatRow(line, "td")))));
}
