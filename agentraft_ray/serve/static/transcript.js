// The transcript of one attempt at a step: its calls as a conversation or a timing waterfall, and its outcome.

import { get, pathOf } from "./api.js";
import { badge, clock, count, duration, h, keepingFocus, money, number, replace, runLink, toast } from "./dom.js";
import { outputBox, remarksOf, textOf, valueBox, verdictName } from "./values.js";

const PAGE_CALLS = 500;
const LONG_LIST_CALLS = 60; // the browser lays out only the visible rows of a longer list
const MAX_INDENT = 6;
const KINDS = { model: "Model", tool: "Tool", effect: "Effect", question: "Question", child_run: "Child run" };
const ROLES = new Map([["system", "System"], ["user", "User"], ["assistant", "Assistant"], ["tool", "Tool"]]);
const OUTCOMES = { pass: "Passed", block: "Blocked by", error: "Error in", abstain: "No verdict from", unavailable: "Could not run", approved: "Approved by a human for", refused: "Refused by a human for" };

const objects = (rule) => ["block", "error", "abstain", "refused"].includes(rule.outcome);
const statusOf = (call) => (call.is_shadow && call.rules.some(objects) && call.status === "succeeded" ? "shadow" : call.status);
const hasKeys = (value, ...keys) => value !== null && typeof value === "object" && Object.keys(value).length === keys.length && keys.every((key) => key in value);
const allHaveKeys = (items, ...keys) => Array.isArray(items) && items.every((item) => hasKeys(item, ...keys));
const usage = (cost) => [cost.tokens > 0 && count(cost.tokens, "token"), cost.usd !== 0 && money(cost)].filter(Boolean);
const elapsed = (call) => (["running", "waiting", "unknown"].includes(call.status) ? "" : duration(call.seconds));

const FILTERS = {
  "All calls": () => true,
  "Model calls": (call) => call.kind === "model",
  "Tools and effects": (call) => call.kind === "tool" || call.kind === "effect",
  "Blocked or failed": (call) => !["succeeded", "running", "waiting"].includes(statusOf(call)),
};

export class TranscriptCard {
  // Without `step` the card follows the active step, and without `attempt` the latest attempt.
  constructor(runId, signal, step, attempt) {
    this.runId = runId;
    this.path = pathOf(runId);
    this.signal = signal;
    this.choice = { step: step || null, attempt: /^\d+$/.test(attempt ?? "") ? Number(attempt) : null, start: 0 };
    this.isTiming = false;
    this.isExpanded = false;
    this.rows = new Map(); // rows are reused, so that an update keeps expanded values and the selected text
    this.steps = h("select", { "aria-label": "Step", onchange: () => this.show(this.steps.value) });
    this.attempts = h("span", { class: "chips", role: "group", "aria-label": "Attempts" });
    this.totals = h("span", { class: "dim totals" });
    this.filter = h("select", { "aria-label": "Filter calls", onchange: () => this.drawCalls() }, Object.keys(FILTERS).map((name) => h("option", {}, name)));
    this.search = h("input", { type: "search", placeholder: "Search calls", "aria-label": "Search calls", oninput: () => this.drawCalls() });
    this.tabs = ["Conversation", "Timing"].map((name, index) => h("button", { type: "button", id: name.toLowerCase(), onclick: () => this.setTiming(index === 1) }, name));
    this.expand = h("button", { type: "button", onclick: () => this.toggleExpanded() }, "Expand all");
    this.tools = h("div", { class: "row tools" }, h("span", { class: "tabs" }, this.tabs), this.filter, this.search, this.expand,
      h("button", { type: "button", id: "download", title: "Save this page of the transcript as JSON", onclick: () => this.download() }, "Download"));
    this.list = h("ol", { class: "calls", tabindex: 0, "aria-label": "Calls" });
    this.pager = h("div", { class: "row dim pager" });
    this.outcome = h("div", { class: "outcome" });
    this.element = h("section", { class: "card transcript", "aria-label": "Transcript", hidden: true },
      h("div", { class: "row" }, h("h2", {}, "Transcript"), this.steps, this.attempts, h("span", { class: "grow" }), this.totals),
      this.tools, this.list, this.pager, this.outcome);
  }

  // Accept the latest view of the run, and reload the transcript if it may have changed.
  async update(run) {
    this.run = run;
    const shown = run.steps_shown;
    const hasDetails = (step) => step.calls || step.attempts > 1 || (step.attempts && step.status !== "committed");
    const active = shown.find((step) => step.status !== "committed" && hasDetails(step)) ?? shown.findLast(hasDetails);
    const name = this.choice.step ?? active?.name;
    if (name === undefined) return;
    const step = shown.find((one) => one.name === name);
    const version = JSON.stringify([name, this.choice, step?.status === "committed" ? step.position : run.records]);
    if (version === this.version) return;
    this.version = version;
    try {
      const transcript = await this.read(name, this.choice.attempt, this.choice.start, PAGE_CALLS);
      if (version === this.version) this.draw(transcript);
    } catch (error) {
      if (version === this.version) this.version = null;
      if (!this.signal.aborted) toast(error.message, "bad");
    }
  }

  read(step, attempt, start, size) {
    return get(`${this.path}/trace?${new URLSearchParams({ step, start, count: size, ...(attempt === null ? {} : { attempt }) })}`, this.signal);
  }

  async show(step, attempt = null, start = 0) {
    this.choice = { step, attempt, start };
    history.replaceState(null, "", runLink(this.runId, step, attempt));
    await this.update(this.run);
  }

  reveal() {
    this.element.scrollIntoView({ block: "start" });
  }

  setTiming(isTiming) {
    this.isTiming = isTiming;
    this.drawCalls();
  }

  toggleExpanded() {
    this.isExpanded = !this.isExpanded;
    this.expand.textContent = this.isExpanded ? "Collapse all" : "Expand all";
    this.rows.clear();
    this.drawCalls();
  }

  download() {
    const { step, attempt } = this.transcript;
    const url = URL.createObjectURL(new Blob([JSON.stringify(this.transcript, null, 2)], { type: "application/json" }));
    h("a", { href: url, download: `${this.runId}-${step}-${attempt}.json` }).click();
    URL.revokeObjectURL(url);
  }

  draw(transcript) {
    const page = JSON.stringify([transcript.step, transcript.attempt, this.choice.start]);
    const { list } = this;
    const isAtEnd = list.scrollHeight - list.scrollTop - list.clientHeight < 40;
    const isSamePage = page === this.page;
    if (!isSamePage) this.rows.clear();
    this.page = page;
    this.transcript = transcript;
    this.element.hidden = false;
    keepingFocus(this.element, () => {
      this.drawChoices();
      this.drawCalls();
      this.drawOutcome();
    });
    if (isSamePage ? isAtEnd : transcript.status === "running") list.scrollTop = list.scrollHeight;
    else if (!isSamePage) list.scrollTop = 0;
  }

  drawChoices() {
    const { step, attempt, attempts, total, cost, calls, next } = this.transcript;
    const names = [...new Set([...this.run.steps_shown.map((one) => one.name), step])];
    if (this.steps.length !== names.length) replace(this.steps, names.map((name) => h("option", { value: name }, name)));
    this.steps.value = step;
    replace(this.attempts, attempts.map((one) => h("button", {
      type: "button", class: "chip", "data-status": one.status, "data-key": `attempt ${one.attempt}`, "aria-pressed": String(one.attempt === attempt),
      onclick: () => this.show(step, one.attempt),
    }, `Attempt ${one.attempt}: ${one.status.replace("_", " ")}`)));
    this.totals.textContent = [count(total, "call"), ...usage(cost)].join(" · ");
    const { start } = this.choice;
    const turn = (name, to) => h("button", { type: "button", "data-key": name, disabled: to === null, onclick: () => this.show(step, attempt, to) }, name);
    replace(this.pager, total > PAGE_CALLS && [turn("Previous", start ? start - PAGE_CALLS : null), turn("Next", next),
      `Calls ${number(start + 1)} to ${number(start + calls.length)} of ${number(total)}. Filters and search apply to this page.`]);
  }

  drawCalls() {
    const { calls, total } = this.transcript;
    const query = this.search.value.toLowerCase();
    const contains = (call) => [call.name, call.arguments, call.result ?? "", call.error ?? "", ...call.rules.flatMap(({ rule, hint }) => [rule, hint])]
      .some((value) => textOf(value).toLowerCase().includes(query));
    const shown = calls.filter((call) => FILTERS[this.filter.value](call) && (!query || contains(call)));
    const rows = shown.map((call) => (this.isTiming ? this.timingRow(call) : this.conversationRow(call)));
    if (!rows.length) rows.push(h("li", { class: "empty" }, total ? "No calls match." : "This attempt has recorded no calls."));
    this.list.classList.toggle("is-long", calls.length > LONG_LIST_CALLS);
    const kept = new Set(rows);
    for (const row of [...this.list.children]) if (!kept.has(row)) row.remove();
    let next = this.list.firstChild;
    for (const row of rows) {
      if (row === next) next = next.nextSibling;
      else this.list.insertBefore(row, next);
    }
    this.tools.hidden = !total;
    this.expand.disabled = this.isTiming;
    this.tabs.forEach((tab, index) => tab.setAttribute("aria-pressed", String(this.isTiming === (index === 1))));
  }

  conversationRow(call) {
    const key = `${call.position} ${call.index} ${call.depth} ${call.status}`;
    if (!this.rows.has(key)) this.rows.set(key, this.fill(h("li", { class: "call", "data-kind": call.kind, "data-status": statusOf(call), "data-index": call.index }), call));
    return this.rows.get(key);
  }

  fill(row, call, isComplete = false) {
    const { step, attempt } = this.transcript;
    const loadAll = async () => {
      try {
        const [found] = (await this.read(step, attempt, call.index, 1)).calls;
        if (found?.position === call.position) this.fill(row, found, true);
      } catch (error) {
        toast(error.message, "bad");
      }
    };
    const notes = [call.attempt < attempt && `from attempt ${call.attempt}`, call.is_repeat && "repeat, not run again"].filter(Boolean);
    const part = ([label, value]) => h("div", { class: "part", "data-label": label }, h("span", { class: "label" }, label),
      value instanceof Node ? value : valueBox(value, this.isExpanded || isComplete));
    row.style.setProperty("--depth", Math.min(call.depth, MAX_INDENT));
    replace(row,
      h("div", { class: "call-head" }, titleOf(call), h("span", { class: "grow" }),
        h("span", { class: "dim meta", title: `Started at ${clock(call.started_at)}` }, [...notes, ...usage(call.cost), elapsed(call)].filter(Boolean).join(" · "))),
      partsOf(call).map(part),
      call.is_truncated && h("p", { class: "dim shortened" }, "Long values were shortened. ",
        isComplete ? "To see everything, use agentraft show --transcript --full." : h("button", { type: "button", class: "plain", onclick: loadAll }, "Load the whole call")));
    return row;
  }

  timingRow(call) {
    const bar = h("span", { class: "span" });
    bar.style.left = `min(${100 * call.span[0]}%, 100% - 3px)`;
    bar.style.width = `${100 * (call.span[1] - call.span[0])}%`;
    const open = () => {
      this.setTiming(false);
      this.list.querySelector(`[data-index="${call.index}"]`).scrollIntoView({ block: "nearest" });
    };
    const row = h("li", { class: "timing", "data-kind": call.kind, "data-status": statusOf(call) },
      h("button", { type: "button", class: "plain", title: `Started at ${clock(call.started_at)}`, onclick: open }, titleOf(call)),
      h("span", { class: "track", title: "Long idle periods are shortened" }, bar), h("span", { class: "dim meta" }, elapsed(call)),
      h("span", { class: "dim meta usage" }, usage(call.cost).join(" · ")));
    row.style.setProperty("--depth", Math.min(call.depth, MAX_INDENT));
    return row;
  }

  drawOutcome() {
    const { step, attempt, status, verdict, error, traceback, questions, output_position: position } = this.transcript;
    const key = JSON.stringify([step, attempt, status, verdict, questions, position]);
    if (key === this.outcomeKey) return;
    this.outcomeKey = key;
    replace(this.outcome,
      h("div", { class: "row" }, h("h3", {}, "Outcome"), badge(status), verdict && h("span", { class: "dim" }, `${verdict.verifier}: ${verdictName(verdict)}`)),
      questions.map((question) => h("div", { class: "part" }, h("span", { class: "label" }, "Question"), valueBox(question))),
      position !== null && outputBox(this.path, { position }, this.signal),
      position === null && status === "rejected" && h("p", { class: "dim" }, "The rejected output was not kept. To keep it in new runs, use ",
        h("code", {}, "wrap(keep_rejected=True)"), ", ", h("code", {}, "--set keep_rejected=true"), ", or ", h("code", {}, "keep_rejected = true"), " for a served pipeline."),
      remarksOf(verdict),
      error && h("p", { class: "is-bad" }, error),
      traceback && h("pre", { class: "output" }, traceback));
  }
}

function titleOf(call) {
  const status = statusOf(call);
  return [h("span", { class: "dim index" }, call.index + 1), h("span", { class: "kind" }, KINDS[call.kind]),
    call.kind === "question" ? null : h("span", { class: "name" }, call.name), status === "succeeded" ? null : badge(status)];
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
