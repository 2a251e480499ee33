// The details of one node of a run's tree: the outcome of its attempt, and its calls as a conversation.

import { get, pathOf } from "./api.js";
import { badge, clock, count, duration, h, money, number, replace, runLink, s, toast } from "./dom.js";
import { outputBox, remarksOf, textOf, valueBox, verdictName } from "./values.js";

const PAGE_CALLS = 100;
const MAX_INDENT = 4;
const KINDS = { step: "Step", attempt: "Attempt", agent: "Agent", model: "Model", tool: "Tool", effect: "Effect", question: "Question", child_run: "Child run", node: "Node", verdict: "Verdict" };
const ICONS = {
  step: "M3 3h10v10H3z",
  attempt: "M13 8a5 5 0 1 1-1.6-3.7M13 2.5v3h-3",
  agent: "M3 6h10v7H3zM8 6V3M6 9v1M10 9v1",
  model: "M8 2l1.6 4.4L14 8l-4.4 1.6L8 14l-1.6-4.4L2 8l4.4-1.6z",
  tool: "M5.5 4.5L2 8l3.5 3.5M10.5 4.5L14 8l-3.5 3.5",
  effect: "M9 2L4 9h4l-1 5 5-7H8z",
  question: "M5.5 6A2.5 2.5 0 1 1 9 8.3c-.7.3-1 .8-1 1.7M8 12.8v.2",
  child_run: "M4 3v7h8M9.5 7l3 3-3 3",
  node: "M5 5h6v6H5zM1.5 8H5M11 8h3.5",
  verdict: "M8 2l5 2v4c0 3-2 5-5 6-3-1-5-3-5-6V4z",
};
const ROLES = new Map([["system", "System"], ["user", "User"], ["assistant", "Assistant"], ["tool", "Tool"]]);
const OUTCOMES = { pass: "Passed", block: "Blocked by", error: "Error in", abstain: "No verdict from", unavailable: "Could not run", approved: "Approved by a human for", refused: "Refused by a human for" };

const objects = (rule) => ["block", "error", "abstain", "refused"].includes(rule.outcome);
const statusOf = (call) => (call.is_shadow && call.rules.some(objects) && call.status === "succeeded" ? "shadow" : call.status);
const hasKeys = (value, ...keys) => value !== null && typeof value === "object" && Object.keys(value).length === keys.length && keys.every((key) => key in value);
const allHaveKeys = (items, ...keys) => Array.isArray(items) && items.every((item) => hasKeys(item, ...keys));
const usage = (cost) => [cost.tokens > 0 && count(cost.tokens, "token"), cost.usd !== 0 && money(cost)].filter(Boolean);
const section = (title, ...content) => h("section", { class: "detail-section", "data-label": title }, h("h4", {}, title), content);
// The model calls of an attempt itself, without those inside its tools.
const ownModelCalls = (node) => node.children.flatMap((child) => (["agent", "node"].includes(child.kind) ? ownModelCalls(child) : child.kind === "model" ? [child] : []));

export const iconOf = ({ kind }) => s("svg", { class: "icon", viewBox: "-2 -2 20 20", role: "img", "aria-label": KINDS[kind] }, s("title", {}, KINDS[kind]), s("path", { d: ICONS[kind] }));

export function readTranscript({ runId, step, attempt }, start, size, signal) {
  return get(`${pathOf(runId)}/trace?${new URLSearchParams({ step, attempt, start, count: size })}`, signal);
}

export function matches(call, query) {
  const values = [call.arguments, call.result ?? "", call.error ?? "", ...call.rules.flatMap(({ rule, hint }) => [rule, hint])];
  return values.some((value) => textOf(value).toLowerCase().includes(query));
}

export class Details {
  constructor(page) {
    Object.assign(this, { page, signal: page.signal });
    this.rows = new Map(); // Rows are reused, so that an update keeps expanded values and the selected text.
    this.head = h("header");
    this.outcome = h("div", { class: "outcome" });
    this.list = h("ol", { class: "calls", "aria-label": "Calls" });
    this.pager = h("div", { class: "row dim pager" });
    this.element = h("aside", { class: "details", tabindex: 0, "aria-label": "Details" }, this.head, this.outcome, this.list, this.pager);
  }

  async show(node, run, offset = node.key === this.node?.key ? this.offset : 0) {
    const version = JSON.stringify([node.key, offset, node.attempt, node.status, node.calls, node.seconds, run.waits.length, node.children.map(({ status }) => status), node.status === "running" && run.records]);
    if (version === this.version) return;
    this.version = version;
    try {
      const size = ["step", "attempt"].includes(node.kind) ? PAGE_CALLS : Math.min(PAGE_CALLS, Math.max(1, node.calls - offset));
      const transcript = await readTranscript(node, node.first_call + offset, size, this.signal);
      const reply = await this.readRejectedReply(node, transcript);
      if (version !== this.version) return;
      if (node.key !== this.node?.key || offset !== this.offset) {
        this.rows.clear();
        this.element.scrollTop = 0;
      }
      Object.assign(this, { node, run, offset, transcript });
      this.drawHead();
      this.drawOutcome(reply);
      this.drawCalls();
    } catch (error) {
      if (version === this.version) this.version = null;
      if (!this.signal.aborted) toast(error.message, "bad");
    }
  }

  // A rejected output is stored only on request, but the replies of models always are.
  async readRejectedReply(node, { status, output_position: position }) {
    const attempt = node.kind === "verdict" ? node.parent : node.children.findLast(({ kind }) => kind === "attempt") ?? node;
    const last = status === "rejected" && position === null && ownModelCalls(attempt).at(-1);
    return last ? (await readTranscript(node, last.first_call, 1, this.signal)).calls[0]?.result?.content : null;
  }

  drawHead() {
    const { node, page } = this;
    const isOwnStep = node.kind === "step" && node.runId === page.runId;
    const goal = isOwnStep && this.run.graph.find(({ name }) => name === node.name)?.goal;
    const place = node.kind !== "step" && `in ${node.step}${node.kind === "attempt" ? "" : `, attempt ${node.attempt}`}`;
    const timing = node.started_at !== null && [`started ${clock(node.started_at)}`, node.status !== "running" && duration(node.seconds)];
    this.head.dataset.kind = node.kind;
    this.head.dataset.status = node.status;
    replace(this.head,
      h("div", { class: "row" }, iconOf(node), h("h3", {}, node.name), node.kind !== "agent" && badge(node.status), h("span", { class: "grow" }),
        node.calls > 0 && h("button", { type: "button", class: "plain", id: "download", title: "Save these calls as JSON", onclick: () => this.download() }, "Download"),
        isOwnStep && page.mayFork && h("button", { type: "button", class: "plain", id: "fork-here", onclick: () => page.fork(node.name) }, "Fork from here…")),
      h("p", { class: "dim meta" }, [[node.kind !== "attempt" && KINDS[node.kind], place].filter(Boolean).join(" "), timing, node.is_replayed && "reused, not run again", usage(node.cost)].flat().filter(Boolean).join(" · ")),
      goal && h("p", { class: "goal" }, goal));
  }

  drawOutcome(reply) {
    const { node, transcript } = this;
    const { attempt, status, error, traceback, questions, output_position: position } = transcript;
    // The transcript has only the attempt's last verdict.
    const verdict = node.kind !== "verdict" || node === node.parent.children.at(-1) ? transcript.verdict : null;
    const key = JSON.stringify([node.key, attempt, status, verdict, questions, position]);
    if (key === this.outcomeKey) return;
    this.outcomeKey = key;
    if (!["step", "attempt", "verdict"].includes(node.kind)) return replace(this.outcome);
    const option = [h("code", {}, "wrap(keep_rejected=True)"), ", or ", h("code", {}, "keep_rejected = true"), " for a served pipeline."];
    return replace(this.outcome,
      questions.map((question) => section("Question", valueBox(question))),
      verdict && section("Verdict", h("div", { class: "ruling", "data-status": { pass: "passed", reject: "rejected" }[verdict.kind] ?? "undecided" },
        h("strong", {}, `${verdict.verifier}: ${verdictName(verdict)}`), verdict.confidence < 1 && h("span", { class: "dim meta" }, ` confidence ${number(verdict.confidence, 2)}`), remarksOf(verdict))),
      !verdict && node.kind === "verdict" && node.summary && section("Verdict", valueBox(node.summary)),
      error && section("Error", h("p", { class: "is-bad" }, error), traceback && h("pre", { class: "output" }, traceback)),
      position !== null && section("Output", outputBox(pathOf(node.runId), { position }, this.signal)),
      position === null && status === "rejected" && (reply
        ? section("The model's last reply", valueBox(reply), h("p", { class: "dim size" }, "Model replies are always stored. To store the step's rejected return value too, use ", option))
        : section("Output", h("p", { class: "dim" }, "To store rejected outputs in new runs, use ", option))),
      verdict && transcript.judge_prompt && section("The judge's prompt", valueBox(transcript.judge_prompt)),
      node.kind === "verdict" && verdict?.prompt && !transcript.judge_prompt && h("p", { class: "dim size" }, "A judge's prompt is stored only if the output did not pass, and not in a batch."),
      status === "pending" && h("p", { class: "dim" }, "This step has not started."),
      node.calls > 0 && node.kind !== "verdict" && h("h4", {}, node.children[0]?.kind === "attempt" ? `Calls of attempt ${attempt}` : "Calls"));
  }

  drawCalls() {
    const { node, offset } = this;
    const calls = node.calls ? this.transcript.calls : [];
    const top = Math.min(...calls.map(({ depth }) => depth));
    const rows = calls.map((call) => {
      const key = `${call.position} ${call.index} ${call.depth} ${this.statusOf(call)}`;
      if (!this.rows.has(key)) this.rows.set(key, this.fill(h("li", { class: "call", "data-kind": call.kind, "data-status": this.statusOf(call) }), call));
      this.rows.get(key).style.setProperty("--depth", Math.min(call.depth - top, MAX_INDENT));
      return this.rows.get(key);
    });
    const kept = new Set(rows);
    for (const row of [...this.list.children]) if (!kept.has(row)) row.remove();
    let next = this.list.firstChild;
    for (const row of rows) {
      if (row === next) next = next.nextSibling;
      else this.list.insertBefore(row, next);
    }
    const turn = (name, to) => h("button", { type: "button", disabled: to < 0 || to >= node.calls, onclick: () => this.show(node, this.run, to) }, name);
    replace(this.pager, node.calls > PAGE_CALLS && [turn("Previous", offset - PAGE_CALLS), turn("Next", offset + PAGE_CALLS),
      `Calls ${number(offset + 1)} to ${number(offset + calls.length)} of ${number(node.calls)}`]);
  }

  // The parent has no record of how a stopped child has ended, but the tree has looked it up.
  statusOf(call) {
    const find = (node) => (node.child_run_id === call.child_run_id ? node : node.children.map(find).find(Boolean));
    return (call.child_run_id && call.status === "unknown" && find(this.node)?.status) || statusOf(call);
  }

  // Draw a call. The server shortens its values less if it is the only call of a request.
  fill(row, call, isComplete = this.node.calls === 1 && this.node.kind === call.kind) {
    const { node } = this;
    const loadAll = async () => {
      try {
        const [found] = (await readTranscript(node, call.index, 1, this.signal)).calls;
        if (found?.position === call.position) this.fill(row, found, true);
      } catch (error) {
        toast(error.message, "bad");
      }
    };
    const status = this.statusOf(call);
    const isSelected = node.kind === call.kind && node.first_call === call.index;
    const note = call.is_repeat ? "repeat, not run again" : call.attempt < node.attempt && `from attempt ${call.attempt}`;
    const part = ([label, value]) => h("div", { class: "part", "data-label": label }, h("span", { class: "label" }, label),
      value instanceof Node ? value : valueBox(value, isComplete && (isSelected || node.calls > 1)));
    replace(row,
      !isSelected && h("div", { class: "call-head" }, iconOf(call), call.kind !== "question" && h("span", { class: "name" }, call.name), status !== "succeeded" && badge(status),
        call.agent && h("span", { class: "dim meta agent" }, call.agent), h("span", { class: "grow" }), note && h("span", { class: "dim meta" }, note)),
      partsOf(call).map(part),
      call.is_truncated && h("p", { class: "dim shortened" }, "Long values were shortened. ",
        isComplete ? "To see everything, use agentraft show --transcript --full." : h("button", { type: "button", class: "plain", onclick: loadAll }, "Load the whole call")));
    return row;
  }

  download() {
    const { run_id: runId, step, attempt } = this.transcript;
    const url = URL.createObjectURL(new Blob([JSON.stringify(this.transcript, null, 2)], { type: "application/json" }));
    h("a", { href: url, download: `${runId}-${step}-${attempt}.json` }).click();
    URL.revokeObjectURL(url);
  }
}

// Return the [label, value] pairs that show a call as part of a conversation.
function partsOf(call) {
  const isStopped = call.status === "blocked" || call.status === "refused";
  return [
    ...requestOf(call),
    ...(call.child_run_id ? [["Run", h("a", { class: "child", href: runLink(call.child_run_id) }, call.child_run_id)]] : []),
    ...call.rules.map((rule) => ["Guard", ruleOf(rule, call.is_shadow)]),
    ...(call.status === "succeeded" ? responseOf(call) : call.error && !isStopped ? [["Error", call.error]] : []),
  ];
}

function requestOf({ kind, arguments: given }) {
  if (kind === "model" && hasKeys(given, "messages") && (allHaveKeys(given.messages, "role", "content") || allHaveKeys(given.messages, "role", "content", "origin")) && given.messages.every(({ role }) => ROLES.has(role))) {
    return given.messages.map(({ role, content }) => [ROLES.get(role), content]);
  }
  if (kind === "question" && (hasKeys(given, "question") || hasKeys(given, "question", "origin"))) return [["Question", given.question]];
  return hasKeys(given) ? [] : [["Arguments", given]];
}

function responseOf({ kind, result }) {
  if (kind !== "model" || !hasKeys(result, "content", "tool_calls") || !allHaveKeys(result.tool_calls, "name", "arguments")) {
    return [[kind === "question" ? "Answer" : "Result", result]];
  }
  const requests = result.tool_calls.map((tool) => ["Requests", `${textOf(tool.name)}(${textOf(tool.arguments)})`]);
  return result.content ? [["Assistant", result.content], ...requests] : requests;
}

function ruleOf(rule, isShadow) {
  const isShadowed = isShadow && objects(rule);
  const outcome = isShadowed && rule.outcome === "block" ? "Would have been blocked by" : OUTCOMES[rule.outcome];
  return h("div", { class: "value rule", "data-status": isShadowed ? "shadow" : objects(rule) ? "blocked" : rule.outcome === "unavailable" ? "unknown" : "succeeded" },
    h("strong", {}, rule.rule ? [`${outcome} `, h("code", {}, rule.rule)] : "Refused by a human"),
    isShadowed && " (shadow mode, so the call ran)", rule.hint && valueBox(rule.hint));
}
