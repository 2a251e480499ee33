// Draws the changes of a folder with diff2html. See `client/_diffs.py`.
//
// The library receives lines instead of a patch, because its parser could take a line of a file for
// a header, and hide it. It escapes all text, and the page's policy allows no inline script.

import { count, h, loading, number, replace } from "./dom.js";

const OPTIONS = { drawFileList: false, matching: "none", wrapLines: true, maxLineLengthHighlight: 500 };
const OPEN_LIST_FILES = 50;
const TYPES = { "+": "insert", "-": "delete" };
const RTL = "[\\u0591-\\u08ff\\ufb1d-\\ufdff\\ufe70-\\ufefc]";
const RTL_WORDS = new RegExp(`(${RTL}+(?: +${RTL}+)*)`);

let library;

function load(element) {
  return new Promise((resolve, reject) => {
    element.addEventListener("load", resolve);
    element.addEventListener("error", () => reject(new Error("The diff could not be drawn. Reload this page.")));
    document.head.append(element);
  });
}

// Most pages show no diff, so the library is loaded on first use.
function loadLibrary() {
  library ??= Promise.all([load(h("script", { src: "/static/diff2html.min.js" })),
    ...["diff2html.min", "diff"].map((name) => load(h("link", { rel: "stylesheet", href: `/static/${name}.css` })))]);
  return library;
}

const fileTitle = ({ path, status }) => [h("bdi", {}, path), h("span", { class: `badge is-${status}` }, status)];

function fileList(files, total, box) {
  const show = (at) => Object.assign(box.querySelectorAll(".file-diff")[at], { open: true }).scrollIntoView({ block: "start" });
  return h("details", { class: "file-list", open: total <= OPEN_LIST_FILES }, h("summary", {}, `${count(total, "file")} changed`),
    h("ol", {}, files.map((file, at) => h("li", {}, h("button", { type: "button", class: "plain", onclick: () => show(at) }, fileTitle(file))))));
}

function blocksOf(lines) {
  const blocks = [];
  let oldNumber, newNumber;
  for (const content of lines) {
    if (content.startsWith("@@")) {
      [oldNumber, newNumber] = /^@@ -(\d+)\S* \+(\d+)/.exec(content).slice(1).map(Number);
      blocks.push({ header: content, oldStartLine: oldNumber, newStartLine: newNumber, lines: [] });
    } else if (content.startsWith("\\")) {
      blocks.at(-1).lines.at(-1).noNewline = content;
    } else {
      const type = TYPES[content[0]] ?? "context";
      blocks.at(-1).lines.push({ type, content, oldNumber: type === "insert" ? undefined : oldNumber++, newNumber: type === "delete" ? undefined : newNumber++ });
    }
  }
  return blocks;
}

// A line is drawn from left to right, so that Hebrew or Arabic cannot reorder the code around it. Only their words are reversed.
function isolateWords(line) {
  replace(line, line.textContent.split(RTL_WORDS).map((part, at) => (at % 2 ? h("bdi", { dir: "rtl" }, part) : part)));
}

function fileBox({ path, status, notes, lines, is_complete: isComplete }) {
  const body = h("div");
  if (lines.length) body.innerHTML = window.Diff2Html.html([{ oldName: "", newName: "", language: "", blocks: blocksOf(lines) }], OPTIONS);
  for (const line of body.querySelectorAll(".d2h-code-line-ctn")) if (RTL_WORDS.test(line.textContent)) isolateWords(line);
  body.querySelector(".d2h-file-header")?.remove();
  body.querySelector("[id]")?.removeAttribute("id");
  return h("details", { class: "file-diff", open: true },
    h("summary", {}, fileTitle({ path, status })),
    notes.map((note) => h("p", { class: "dim" }, note)), body,
    !isComplete && h("p", { class: "is-bad" }, "Some changes of this file are not shown."));
}

export function diffBox({ step, files, total, description }) {
  const box = h("div", { class: "diff" }, loading());
  const omitted = total - files.length;
  const group = (title, members) => members.length > 0 && [h("p", { class: "dim" }, title), members.map(fileBox)];
  const [latest, earlier] = [true, false].map((wanted) => files.filter((file) => file.is_latest === wanted));
  loadLibrary().then(() => replace(box,
    (omitted > 0 || files.some((file) => !file.is_complete)) && h("p", { class: "finding is-rejected" },
      `This diff is too large to show in full${omitted ? `, and ${number(omitted)} of its ${count(total, "file")} are missing` : ""}. To read all of it, use `, h("code", {}, "agentraft show RUN --diff"), "."),
    !!description && [h("p", { class: "dim" }, "The agent's description, which no check has read"), h("p", { class: "description" }, description)],
    !total && h("p", { class: "dim" }, "A folder without changes."),
    total > 1 && fileList([...latest, ...earlier], total, box),
    group(`Changed by ${step}${earlier.length ? ", with any earlier changes of these files" : ""}`, latest),
    group("Changed by earlier steps", earlier))).catch((error) => replace(box, h("p", { class: "is-bad", role: "alert" }, error.message)));
  return box;
}
