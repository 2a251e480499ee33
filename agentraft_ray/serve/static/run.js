// The page of one run: its status, tree, input, output, actions and log. Its events keep the page up to date.

import { follow, get, pathOf, pause, post, session } from "./api.js";
import * as changes from "./changes.js";
import { ago, ask, badge, clock, count, duration, field, h, keepingFocus, money, number, reason, replace, reviewLink, runLink, toast } from "./dom.js";
import { undoneChoices, undoneIn } from "./effects.js";
import { outcomeQuestion } from "./outcomes.js";
import { causeBadge, headline } from "./review-item.js";
import { runsLink } from "./runs.js";
import { TreeCard } from "./tree.js";
import { outputBox, remarksOf, valueBox, verdictName } from "./values.js";

const GATHER_MS = 120;
const STALL_POLL_MS = 3000;
const DOUBLE_CLICK_MS = 500;
const ENTRIES_SHOWN = 200; // Initially, and for each further page.
const MAX_ENTRIES_SHOWN = 1000; // For a growing log. Explicitly requested records are kept.
const PAGE = 1000;
const ENDED = new Set(["succeeded", "failed", "cancelled"]);
const REASON_CHARS = 500;
const MAX_REASONS = 3;
const NO_OUTPUT = {
  running: "No output yet. The run is in progress.",
  interrupted: "No output yet. The run has stopped with its process.",
  waiting: "No output yet. The run is waiting.",
  failed: "No output. The run failed.",
  sent_back: "No output. This node has blamed an earlier node. Its parent shows what followed.",
  cancelled: "No output. The run was cancelled.",
};

// Questions are shown in full further down the page.
const abbreviated = (text) => (text.startsWith("answer:") && text.length > REASON_CHARS ? `${text.slice(0, REASON_CHARS)} […]` : text);

function waitingFor({ waiting_for: reasons, waits_since: since }) {
  const more = reasons.length > MAX_REASONS ? ` and ${number(reasons.length - MAX_REASONS)} more` : "";
  return reasons.slice(0, MAX_REASONS).map(reason).map(abbreviated).join("; ") + more + (since ? `, since ${clock(since)}` : "");
}

export async function runPage(main, signal, runId, step, attempt) {
  const page = new RunPage(main, signal, runId, step, attempt);
  await page.load();
  page.follow();
  changes.onUpdate((update) => page.take(update), signal);
}

class RunPage {
  constructor(main, signal, runId, step, attempt) {
    this.main = main;
    this.signal = signal;
    this.runId = runId;
    this.path = pathOf(runId);
    this.mayFork = session.may("operate");
    this.tree = new TreeCard(this, step, attempt);
    this.head = h("section", { class: "card", "aria-label": "The run" });
    this.waits = h("section", { class: "waits", "aria-label": "Decisions" });
    this.input = h("section", { class: "card", id: "input", "aria-label": "Input" });
    this.output = h("section", { class: "card", id: "output", "aria-label": "Output" });
    this.actions = h("div", { class: "columns" });
    this.entries = h("ol", { class: "log", "aria-label": "Log" });
    this.earlier = h("button", { type: "button", class: "quiet", hidden: true, onclick: () => this.showEarlier() }, "Show earlier records");
    this.shownFrom = 0; // The log position of the first record shown.
    this.nextPosition = null; // The log position after the last record shown.
    this.keepsEarlier = false;
    replace(main,
      this.head, this.waits, this.tree.element, h("div", { class: "columns" }, this.input, this.output), this.actions,
      h("section", { class: "card", "aria-label": "Log" }, h("div", { class: "row" }, h("h2", {}, "Log"), this.earlier), this.entries));
  }

  async load() {
    this.run = await get(this.path, this.signal);
    this.loadedAt = performance.now();
    if (this.nextPosition === null) this.nextPosition = this.shownFrom = Math.max(0, this.run.records - ENTRIES_SHOWN);
    this.draw();
    await Promise.all([this.tree.update(this.run), this.readLog()]);
  }

  // The run's own stream reports changes at once, but ends with the run.
  follow() {
    this.following ??= follow(`${this.path}/events`, { signal: this.signal, take: () => this.readNew() })
      .then(() => this.readNew(), (error) => !this.signal.aborted && toast(error.message, "bad"))
      .finally(() => { this.following = null; });
  }

  // The store's feed also reports a retry from elsewhere, and the progress of child runs.
  take({ changed, is_partial: isPartial }) {
    const isOutdated = changed.some(([runId, , records]) => (runId === this.runId ? records !== this.run.records : this.tree.showsRun(runId)));
    // A batch's stall begins and ends without a record in this run's log.
    const mayStall = this.run.batch && !ENDED.has(this.run.status) && performance.now() - this.loadedAt > STALL_POLL_MS;
    if (isPartial || isOutdated || mayStall || this.isStale) this.readNew();
  }

  // Events arrive in bursts. Reload the run once for each burst, with one request at a time.
  readNew() {
    this.isStale = true;
    if (this.timer) return;
    this.timer = setTimeout(async () => {
      try {
        while (this.isStale && !this.signal.aborted) {
          this.isStale = false;
          const started = performance.now();
          await this.load();
          this.hasFailed = false;
          if (!ENDED.has(this.run.status)) this.follow();
          if (this.isStale) await pause(Math.max(GATHER_MS, performance.now() - started), this.signal); // leave time for the server and the user
        }
      } catch (error) {
        if (!this.signal.aborted && !this.hasFailed) toast(error.message, "bad");
        this.hasFailed = true;
        this.isStale = !(error.status < 500); // The feed's next update tries again.
      } finally {
        this.timer = 0;
      }
    }, GATHER_MS);
  }

  async readLog() {
    for (;;) {
      const page = await get(`${this.path}/timeline?start=${this.nextPosition}&count=${PAGE}`, this.signal);
      if (page.entries.length && page.entries[0].position === this.nextPosition) {
        this.nextPosition += page.entries.length;
        this.entries.append(...page.entries.map((entry) => this.entry(entry)));
        this.trim();
      }
      if (page.next === null) return;
    }
  }

  trim() {
    if (this.keepsEarlier) return;
    while (this.entries.childElementCount > MAX_ENTRIES_SHOWN) {
      this.entries.firstElementChild.remove();
      this.shownFrom += 1;
    }
    this.earlier.hidden = this.shownFrom === 0;
  }

  async showEarlier() {
    this.keepsEarlier = true;
    const to = this.shownFrom;
    const from = Math.max(0, to - ENTRIES_SHOWN);
    try {
      const page = await get(`${this.path}/timeline?start=${from}&count=${to - from}`, this.signal);
      if (this.shownFrom !== to) return; // The button was pressed twice.
      this.entries.prepend(...page.entries.map((entry) => this.entry(entry)));
      this.shownFrom = from;
      this.earlier.hidden = from === 0;
    } catch (error) {
      if (!this.signal.aborted) toast(error.message, "bad");
    }
  }

  // --- rendering ---

  draw() {
    document.title = `${this.runId} · AgentRaft`;
    keepingFocus(this.main, () => {
      this.drawHead();
      this.drawWaits();
      this.drawInputAndOutput();
      this.drawActions();
    });
  }

  drawHead() {
    const run = this.run;
    const isOver = ENDED.has(run.status);
    const facts = [
      run.batch ? ["Batch", h("a", { href: `#/batch/${run.batch}`, id: "batch" }, run.batch)] : null,
      run.batch ? ["Row", run.row_id] : null,
      ["Pipeline", run.pipeline],
      ["Steps", `${run.verified.join(" of ")} committed`],
      ["Started", `${clock(run.started_at)}, ${ago(run.started_at)} ago`],
      isOver ? ["Duration", duration(run.updated_at - run.started_at)] : null,
      ["Usage", `${count(run.attempts, "attempt")}, ${run.rollbacks ? `${count(run.rollbacks, "restart")} after a rejection, ` : ""}${count(run.cost.tokens, "token")}, ${money(run.cost)}`],
      Object.keys(run.budget).length ? ["Budget", Object.entries(run.budget).map(([name, limit]) => `${number(limit, 2)} ${name}`).join(", ")] : null,
      run.forked_from ? ["Forked from", h("a", { href: runLink(run.forked_from) }, run.forked_from)] : null,
      run.parent ? ["Parent", h("a", { href: runLink(run.parent) }, run.parent)] : null,
      run.waiting_for.length ? ["Waiting for", waitingFor(run)] : null,
      run.shown_status === "interrupted" ? ["Owner", "None. The run continues when its own program runs again, or a server that has its pipeline."] : null,
    ].filter(Boolean);
    const mayOperate = session.may("operate");
    replace(this.head,
      h("div", { class: "row" }, h("a", { class: "back", href: runsLink() }, "← Runs"), h("h1", {}, this.runId), badge(run.shown_status), h("span", { class: "grow" }),
        mayOperate ? h("span", { class: "row" },
          h("button", { type: "button", id: "fork", onclick: () => this.fork() }, "Fork…"),
          isOver && run.status !== "succeeded" ? h("button", { type: "button", id: "retry", disabled: this.isRetrying, onclick: () => this.retryOnce() }, run.parent ? "Retry the parent" : "Retry") : null,
          isOver ? null : h("button", { type: "button", id: "cancel", class: "danger", onclick: () => this.cancel() }, "Cancel…")) : null),
      run.goal && h("p", { class: "run-goal", title: run.goal.slice(0, REASON_CHARS) }, run.goal.slice(0, REASON_CHARS)),
      run.stall && h("p", { class: "notice warning", id: "stall", role: "status" }, `The batch is stalled. ${run.stall}`),
      run.error ? h("p", { class: "is-bad goal", role: "alert" }, run.error) : null,
      h("dl", { class: "overview" }, facts.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value)))));
  }

  drawInputAndOutput() {
    const { goal, inputs, shown_status: status, output_position: position } = this.run;
    if (!this.input.childElementCount) {
      replace(this.input, h("h2", {}, "Input"), valueBox(goal), (inputs === null || Object.keys(inputs).length > 0) && this.outputBox({ position: 0 }));
    }
    const key = `${status} ${position}`;
    if (key === this.outputKey) return;
    this.outputKey = key;
    replace(this.output, h("h2", {}, "Output"), position === null ? h("p", { class: "dim goal" }, NO_OUTPUT[status]) : this.outputBox({ position }));
  }

  drawActions() {
    const { effects, effects_total: effectCount, blocked, blocked_total: blockCount } = this.run;
    const key = JSON.stringify([effects, effectCount, blocked, blockCount, this.run.status]);
    if (key === this.actionsKey) return;
    this.actionsKey = key;
    const card = (title, id, actions, total) => total > 0 && h("section", { class: "card", id, "aria-label": title },
      h("h2", {}, title, h("span", { class: "dim" }, ` ${number(total)}`)),
      h("ol", { class: "actions", tabindex: 0 }, actions.map((action) => this.actionRow(action))),
      total > actions.length && h("p", { class: "dim size" }, `Showing the latest ${number(actions.length)}.`));
    const scrolled = [...this.actions.children].map((section) => [section.id, section.querySelector("ol").scrollTop]);
    replace(this.actions, card("Effects", "effects", effects, effectCount), card("Blocked actions", "blocked", blocked, blockCount));
    for (const [id, top] of scrolled) if (top) this.actions.querySelector(`#${id} ol`)?.scrollTo(0, top);
  }

  actionRow(action) {
    const isOwn = action.run_id === this.runId;
    const status = action.is_shadow ? "shadow" : action.status === "unknown" && this.run.status === "running" ? "unfinished" : action.status;
    const open = (event) => { event.preventDefault(); this.tree.showStep(action.step); };
    const detail = action.hint ?? action.error ?? action.result;
    return h("li", {},
      h("div", { class: "call-head" }, h("span", { class: "name" }, action.name), badge(status),
        action.rule && h("span", { class: "dim" }, "Rule ", h("code", {}, action.rule)), h("span", { class: "grow" }),
        h("a", { class: "meta", href: runLink(action.run_id, action.step), onclick: isOwn && action.step ? open : null }, isOwn ? action.step : action.run_id)),
      Object.keys(action.arguments).length > 0 && valueBox(action.arguments),
      detail !== null && h("div", { class: "dim" }, valueBox(detail)));
  }

  drawWaits() {
    replace(this.waits, [...this.run.waits, ...this.run.child_waits].map((wait) => h("div", { class: "card wait", "data-step": wait.step },
      h("div", { class: "row" }, h("h2", {}, headline(wait)), causeBadge(wait), h("span", { class: "grow" }),
        h("a", { class: "review", "data-key": wait.id, href: reviewLink({ run: wait.run_id, wait: wait.id, from: this.runId }) }, "Review")),
      wait.run_id !== this.runId && h("p", { class: "dim" }, "In child run ", h("a", { class: "child", href: runLink(wait.run_id) }, wait.run_id)),
      wait.invalid_edit && h("p", { class: "is-bad" }, `The last edit is invalid: ${wait.invalid_edit.problem}`),
      wait.culprit ? outcomeQuestion(wait.question) : wait.question && h("p", { class: "goal question" }, wait.question), remarksOf(wait.verdict))));
  }

  outputBox(wanted) {
    return outputBox(this.path, wanted, this.signal);
  }

  // A log record, with a link to the rejected output or to the result of the call.
  entry(entry) {
    const item = entryOf(entry);
    const hasReturned = entry.has_result;
    if (entry.kind !== "rejected" && !hasReturned) return item;
    const open = () => ask(`${entry.step}, attempt ${entry.attempt}: ${hasReturned ? entry.detail : "rejected"}`,
      [remarksOf(entry.verdict), this.outputBox({ position: entry.position })], { yes: "Close", no: "" });
    item.querySelector(".detail").append(" ", h("button", { type: "button", class: "plain", onclick: open }, "output"));
    return item;
  }

  async fork(step = this.run.steps_shown.find(({ status }) => status !== "committed" && status !== "pending")?.name) {
    const names = this.run.steps_shown.map((one) => one.name);
    const select = h("select", { name: "step" }, names.map((name) => h("option", { value: name, selected: name === step }, name)));
    const values = await ask(`Fork ${this.runId}`, [
      h("p", {}, "The new run reuses the outputs before the step that you choose, and continues from that step. This run does not change."),
      field("First step to run again", select),
      field("ID of the new run", h("input", { type: "text", name: "run_id", pattern: "[A-Za-z0-9._\\-]{1,128}", placeholder: "random" })),
      !["running", "waiting"].includes(this.run.status) && undoneChoices(this.run.effects),
    ], { yes: "Fork" });
    if (!values) return;
    try {
      const forked = await post(`${this.path}/fork`, { step: values.step, undone: undoneIn(values), ...(values.run_id ? { run_id: values.run_id } : {}) });
      toast(forked.is_driven ? `${forked.run_id} is running` : `${forked.run_id} was created. It starts when a program resumes it, or a server that has its pipeline.`);
      location.hash = `#/run/${forked.run_id}`;
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  // The button is disabled meanwhile, so that a double click sends one request.
  async retryOnce() {
    this.isRetrying = true;
    this.drawHead();
    try {
      await this.retry();
      await pause(DOUBLE_CLICK_MS, this.signal); // The run may have failed again by the second click.
    } catch (error) {
      if (!this.signal.aborted) toast(error.message, "bad");
    } finally {
      this.isRetrying = false;
      this.drawHead();
    }
  }

  // Only its parent runs a child, so a retry starts at the top.
  async retry() {
    let run = this.run;
    while (run.parent) run = await get(pathOf(run.parent), this.signal);
    if (run.status !== "failed" && run.status !== "cancelled") {
      throw new Error(`The parent ${run.run_id} ${run.status === "succeeded" ? "has succeeded without this run. To run it again, fork the parent." : "has not ended, and decides whether this run is repeated."}`);
    }
    const choices = undoneChoices(run.effects);
    const values = choices ? await ask(`Retry ${run.run_id}`, choices, { yes: "Retry" }) : {};
    if (!values) return;
    const done = await post(`${pathOf(run.run_id)}/retry`, { undone: undoneIn(values) });
    toast(done.is_driven ? "The run continues from the step that failed." : "The run was reopened. It continues when its own program runs again, or a server that has its pipeline.");
    if (run.run_id === this.runId) this.readNew();
    else location.hash = runLink(run.run_id);
  }

  async cancel() {
    const { batch, row_id: row } = this.run;
    const values = await ask(`Cancel ${batch && row ? `the row ${row} of ${batch}` : this.runId}?`, [h("p", {}, "No more steps will run. Committed outputs are kept, and effects are not undone. An open question about an effect leaves the inbox, although that effect may have happened. You can retry or fork the run later.")],
      { yes: "Cancel the run", no: "Back", danger: true });
    if (!values) return;
    try {
      const done = await post(`${this.path}/cancel`);
      toast(done.is_ended ? "The run has ended." : "Cancellation requested.");
      this.readNew();
    } catch (error) {
      toast(error.message, "bad");
    }
  }
}

const KIND_NAMES = { admitted: "created", parked: "waiting", booked: "cost", forgotten: "discarded" };
const SIGNS = { committed: "✓", rejected: "✗", failed: "✗", rolled_back: "↺", proposed: "…", parked: "⏸", finished: "■", command: "!", called: "→", claimed: "▶", admitted: "▶" };

function entryOf(entry) {
  const verdict = entry.verdict;
  // A hint often repeats the reasoning, and the detail may repeat both.
  const texts = [entry.detail, verdict?.reasoning, verdict?.hint].map((text) => text ?? "");
  const contains = (text, part) => text.toLowerCase().includes(part.toLowerCase());
  const isRepeated = (at) => texts.some((other, place) => contains(other, texts[at]) && (place < at || other.length > texts[at].length));
  const remarks = texts.filter((_, at) => at > 0 && !isRepeated(at));
  return h("li", { class: `entry is-${entry.kind}`, "data-position": entry.position },
    h("time", {}, clock(entry.at)),
    h("span", { class: "sign", "aria-hidden": "true" }, SIGNS[entry.kind] ?? "·"),
    h("span", { class: "kind" }, KIND_NAMES[entry.kind] ?? entry.kind.replace("_", " ")),
    h("span", { class: "about" }, entry.step, entry.step && !["command", "booked"].includes(entry.kind) ? h("small", {}, ` #${entry.attempt}`) : null),
    h("span", { class: "detail" }, verdict ? `${verdict.verifier}: ${verdictName(verdict)}. ` : "", entry.detail,
      remarks.map((text) => h("span", { class: "hint" }, ` ${text}`))));
}
