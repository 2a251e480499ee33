// The page of one run: its state, what it waits for, its graph, its steps and its log, kept up to date by its events.

import { follow, get, pathOf, post, session } from "./api.js";
import { ago, ask, badge, bytes, clock, count, field, h, keepingFocus, money, number, reason, replace, toast } from "./dom.js";
import { formOf } from "./form.js";
import { graphOf } from "./graph.js";

const GATHER_MS = 120;
const ENTRIES_SHOWN = 200; // at first, and further ones at a time
const ENTRIES_SHOWN_MAX = 1000; // of a log that grows; earlier ones that were requested stay
const PAGE = 1000;
const ENDED = new Set(["succeeded", "failed", "cancelled"]);
const REASON_CHARS = 500;

// The questions are shown in full below the facts.
const abbreviated = (text) => (text.startsWith("answer:") && text.length > REASON_CHARS ? `${text.slice(0, REASON_CHARS)} […]` : text);
const keyOf = (wait) => `${wait.run_id} ${wait.step}${wait.about === "question" ? wait.digest : ""}`;

export async function runPage(main, signal, runId) {
  const page = new RunPage(main, signal, runId);
  await page.load();
  page.follow();
}

class RunPage {
  constructor(main, signal, runId) {
    this.main = main;
    this.signal = signal;
    this.runId = runId;
    this.path = pathOf(runId);
    this.head = h("section", { class: "card", "aria-label": "The run" });
    this.waits = h("section", { class: "waits", "aria-label": "Decisions" });
    this.graph = h("div", { class: "canvas" });
    this.steps = h("div", { class: "scroll" });
    this.entries = h("ol", { class: "log", "aria-label": "Log" });
    this.earlier = h("button", { type: "button", class: "quiet", hidden: true, onclick: () => this.showEarlier() }, "Show earlier records");
    this.shownFrom = 0; // positions in the log: the first shown record
    this.nextPosition = null; // and the one after the last
    this.keepsEarlier = false;
    this.answered = new Map(); // keyOf(wait) -> the digest that was decided about, until the log has it
    replace(main,
      h("p", { class: "crumb" }, h("a", { href: "#/" }, "← Runs")),
      this.head, this.waits,
      h("section", { class: "card", "aria-label": "Pipeline" }, h("h2", {}, "Pipeline"), this.graph),
      h("section", { class: "card", "aria-label": "Steps" }, h("h2", {}, "Steps"), this.steps),
      h("section", { class: "card", "aria-label": "Log" }, h("div", { class: "row" }, h("h2", {}, "Log"), this.earlier), this.entries));
    const narrow = matchMedia("(max-width: 45rem)");
    narrow.addEventListener("change", () => this.run && this.drawGraph(), { signal });
    this.isNarrow = () => narrow.matches;
  }

  async load() {
    this.run = await get(this.path, this.signal);
    if (this.nextPosition === null) this.nextPosition = this.shownFrom = Math.max(0, this.run.records - ENTRIES_SHOWN);
    this.draw();
    await this.readLog();
  }

  follow() {
    follow(`${this.path}/events`, {
      signal: this.signal,
      take: () => this.readNew(),
    }).then(() => this.readNew()).catch((error) => toast(error.message, "bad"));
  }

  // Events come in bursts: read the run once for each burst, one read at a time.
  readNew() {
    this.isStale = true;
    if (this.timer) return;
    this.timer = setTimeout(async () => {
      try {
        while (this.isStale && !this.signal.aborted) {
          this.isStale = false;
          await this.load();
        }
      } catch (error) {
        if (!this.signal.aborted) toast(error.message, "bad");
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
    while (this.entries.childElementCount > ENTRIES_SHOWN_MAX) {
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
      if (this.shownFrom !== to) return; // pressed twice
      this.entries.prepend(...page.entries.map((entry) => this.entry(entry)));
      this.shownFrom = from;
      this.earlier.hidden = from === 0;
    } catch (error) {
      if (!this.signal.aborted) toast(error.message, "bad");
    }
  }

  // --- drawing -----------------------------------------------------------------------------------------------------------------

  draw() {
    document.title = `${this.runId} · AgentRaft`;
    keepingFocus(this.main, () => {
      this.drawHead();
      this.drawWaits();
      this.drawGraph();
      this.drawSteps();
    });
  }

  drawHead() {
    const run = this.run;
    const isOver = ENDED.has(run.status);
    const facts = [
      ["pipeline", run.pipeline],
      ["steps", `${run.committed} of ${run.steps} committed`],
      ["started", `${clock(run.started_at)}, ${ago(run.started_at)} ago`],
      ["used", `${count(run.attempts, "attempt")}, ${count(run.rollbacks, "rollback")}, ${count(run.cost.tokens, "token")}, ${money(run.cost)}`],
      Object.keys(run.budget).length ? ["budget", Object.entries(run.budget).map(([name, limit]) => `${number(limit, 2)} ${name}`).join(", ")] : null,
      run.forked_from ? ["forked from", h("a", { href: `#/run/${run.forked_from}` }, run.forked_from)] : null,
      run.parent ? ["parent", h("a", { href: `#/run/${run.parent}` }, run.parent)] : null,
      run.waiting_for.length ? ["waits for", run.waiting_for.map(reason).map(abbreviated).join("; ") + (run.waits_since ? `, since ${clock(run.waits_since)}` : "")] : null,
      run.status === "running" && !run.owner_alive ? ["owner", "none now; a server or cluster that serves its pipeline resumes it"] : null,
    ].filter(Boolean);
    const mayOperate = session.may("operate");
    replace(this.head,
      h("div", { class: "row" }, h("h1", {}, this.runId), badge(run.status), h("span", { class: "grow" }),
        mayOperate ? h("span", { class: "row" },
          h("button", { type: "button", id: "fork", onclick: () => this.fork() }, "Fork…"),
          isOver && run.status !== "succeeded" ? h("button", { type: "button", id: "retry", onclick: () => this.retry() }, "Try again") : null,
          isOver ? null : h("button", { type: "button", id: "cancel", class: "danger", onclick: () => this.cancel() }, "Cancel…")) : null),
      h("p", { class: "goal" }, run.goal),
      run.error ? h("p", { class: "is-bad", role: "alert" }, run.error) : null,
      h("dl", { class: "facts" }, facts.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)])),
      run.inputs === null || Object.keys(run.inputs).length ? (this.inputs ??= h("details", {}, h("summary", {}, "Inputs"), this.outputBox({ position: 0 }))) : null);
  }

  drawWaits() {
    const open = [...this.run.waits, ...this.run.child_waits].filter((wait) => this.answered.get(keyOf(wait)) !== (wait.digest || "running"));
    const key = open.map((wait) => keyOf(wait) + wait.digest).join();
    if (key === this.waitsKey) return; // keep a field while a person types into it
    this.waitsKey = key;
    replace(this.waits, open.map((wait) => this.waitBox(wait)));
  }

  questionBox(wait) {
    const answer = async (said, button) => {
      button.disabled = true;
      try {
        const { missing } = await post(`${pathOf(wait.run_id)}/answer`, { answer: said, question: wait.digest });
        this.answered.set(keyOf(wait), wait.digest);
        toast(missing ? `noted, and ${missing} more of you must say the same` : "answered");
        this.drawWaits();
        this.readNew();
      } catch (error) {
        button.disabled = false;
        toast(error.message, "bad");
      }
    };
    const form = formOf(wait.form ?? { type: "string" });
    const buttons = wait.options.length
      ? wait.options.map((option) => h("button", { type: "button", class: "answer", onclick: (event) => answer(option, event.currentTarget) }, option))
      : [...form.inputs, h("button", { type: "button", class: "main answer", onclick: (event) => answer(form.answer(), event.currentTarget) }, "Answer")];
    return h("div", { class: "card wait", "data-step": wait.step },
      h("h2", {}, `${wait.step} asks`), this.childLink(wait), h("p", { class: "goal question" }, wait.question),
      session.may("operate") ? h("div", { class: "row" }, buttons) : null);
  }

  childLink(wait) {
    return wait.run_id === this.runId ? null : h("p", { class: "dim" }, "in child run ", h("a", { class: "child", href: `#/run/${wait.run_id}` }, wait.run_id));
  }

  waitBox(wait) {
    if (wait.about === "question") return this.questionBox(wait);
    if (wait.run_id !== this.runId) return h("div", { class: "card wait" }, h("h2", {}, `${wait.step} waits for your approval`), this.childLink(wait));
    const output = this.outputBox(wait.about === "output" ? { step: wait.step } : { position: 0 });
    const note = h("input", { type: "text", placeholder: "a note; a denial's note is the hint for the next attempt", maxlength: 2000, "aria-label": "Note" });
    const decide = async (kind, button) => {
      const digest = output.dataset.digest ?? (kind === "deny" ? wait.digest : null); // approve exactly what was shown
      if (digest === null) return toast("The output is not shown yet", "bad");
      button.disabled = true;
      try {
        const { missing } = await post(`${this.path}/${kind}`, { step: wait.step, note: note.value, ...(wait.digest ? { digest } : {}) });
        this.answered.set(keyOf(wait), wait.digest || "running");
        toast(missing ? `${wait.step}: noted, and ${`${missing} more of you`} must approve it` : `${wait.step}: ${kind === "approve" ? "approved" : "denied"}`);
        this.drawWaits();
        this.readNew();
      } catch (error) {
        button.disabled = false;
        toast(error.message, "bad");
      }
    };
    const verdict = wait.verdict ? `${wait.verdict.verifier} says ${wait.verdict.kind}, confidence ${number(wait.verdict.confidence, 2)}` : "";
    return h("div", { class: "card wait", "data-step": wait.step },
      h("h2", {}, wait.about === "output" ? `${wait.step} waits for your approval` : `${wait.step} asks whether it may run`),
      verdict ? h("p", { class: "dim" }, verdict) : null,
      remarksOf(wait.verdict),
      wait.about === "output" ? null : h("p", { class: "dim" }, "It has not run yet. The inputs of the task:"),
      output,
      session.may("operate") ? h("div", { class: "row" }, note,
        h("button", { type: "button", class: "main approve", onclick: (event) => decide("approve", event.currentTarget) }, "Approve"),
        h("button", { type: "button", class: "danger deny", onclick: (event) => decide("deny", event.currentTarget) }, "Deny")) : null);
  }

  drawGraph() {
    replace(this.graph, graphOf(this.run.graph, { vertical: this.isNarrow(), open: (node) => this.openStep(node.name) }));
  }

  drawSteps() {
    const rows = this.run.steps_shown.map((step) => {
      const verdict = step.verdict;
      const said = !verdict ? "" : verdict.kind === "reject" ? verdict.error_type : verdict.kind;
      return h("tr", {},
        h("th", { scope: "row" }, h("button", { type: "button", class: "plain", "data-key": `step ${step.name}`, onclick: () => this.openStep(step.name) }, step.name)),
        h("td", { "data-name": "status" }, badge(step.status)), h("td", { class: "num", "data-name": "attempts" }, step.attempts),
        h("td", { "data-name": "verdict" }, said), h("td", { "data-name": "by" }, verdict?.verifier ?? ""),
        h("td", { class: "num", "data-name": "took" }, step.cost.seconds ? `${number(step.cost.seconds * 1000)} ms` : ""));
    });
    replace(this.steps, h("table", { class: "board" },
      h("thead", {}, h("tr", {}, ["step", "status", "attempts", "verdict", "by", "took"].map((name) => h("th", { scope: "col", class: name === "attempts" || name === "took" ? "num" : null }, name)))),
      h("tbody", {}, rows)),
    this.run.steps > this.run.steps_shown.length ? h("p", { class: "dim" }, `the first ${this.run.steps_shown.length} of ${number(this.run.steps)} steps`) : null);
  }

  // --- deciding ----------------------------------------------------------------------------------------------------------------

  async openStep(name) {
    const step = this.run.steps_shown.find((one) => one.name === name);
    const node = this.run.graph.find((one) => one.name === name);
    const output = this.outputBox({ step: name });
    const verdict = step?.verdict;
    const values = await ask(name, [
      node?.goal ? h("p", { class: "dim" }, node.goal) : null,
      step ? h("p", {}, badge(step.status), ` ${count(step.attempts, "attempt")}`) : null,
      verdict ? h("p", {}, `${verdict.verifier}: ${saidBy(verdict)}`) : null,
      remarksOf(verdict),
      step?.traceback ? h("pre", { class: "output" }, step.traceback) : step?.error && !verdict ? h("p", { class: "is-bad" }, step.error) : null,
      output,
    ], session.may("operate") ? { yes: "Fork from here…", no: "Close" } : { yes: "Close", no: "" });
    if (values && session.may("operate")) this.fork(name);
  }

  // The current output of a step, or the value in a record of the log, word for word or as Python writes it. Its digest is that of what is
  // shown; a long one is read in parts.
  outputBox(wanted) {
    const text = h("pre", { class: "output" }, "reading…");
    const about = h("p", { class: "row dim" });
    const box = h("div", {}, text, about);
    const read = async (start) => {
      try {
        const found = await get(`${this.path}/output?${new URLSearchParams({ ...wanted, start })}`, this.signal);
        if (start && found.digest !== box.dataset.digest) throw new Error("The output has changed: reload this page");
        if (!start) text.textContent = "";
        text.append(found.text);
        box.dataset.digest = found.digest;
        replace(about, `${found.is_text ? "text" : "data"} of ${bytes(found.size_bytes)}`,
          found.next !== null && h("button", { type: "button", class: "more", onclick: (event) => { event.currentTarget.disabled = true; read(found.next); } }, `Only the first ${number(found.next)} characters are shown: show more`));
      } catch (error) {
        replace(about, error.message);
      }
    };
    read(0);
    return box;
  }

  // A record of the log; of a rejection the output that was rejected, where the run keeps those, and of a call what it returned.
  entry(entry) {
    const item = entryOf(entry);
    const hasReturned = entry.kind === "called" && / bytes\b/.test(entry.detail);
    if (entry.kind !== "rejected" && !hasReturned) return item;
    const open = () => ask(`${entry.step}, attempt ${entry.attempt}: ${hasReturned ? entry.detail : "rejected"}`,
      [remarksOf(entry.verdict), this.outputBox({ position: entry.position })], { yes: "Close", no: "" });
    item.querySelector(".detail").append(" ", h("button", { type: "button", class: "plain", onclick: open }, "output"));
    return item;
  }

  async fork(step) {
    const names = this.run.steps_shown.map((one) => one.name);
    const select = h("select", { name: "step" }, names.map((name) => h("option", { value: name, selected: name === step }, name)));
    const values = await ask("Fork this run", [
      h("p", {}, "A new run shares everything before a step and continues from there. This one does not change."),
      field("First step that is not shared", select),
      field("Id of the new run", h("input", { type: "text", name: "run_id", pattern: "[A-Za-z0-9._\\-]{1,128}", placeholder: "random" })),
    ], { yes: "Fork" });
    if (!values) return;
    try {
      const made = await post(`${this.path}/fork`, { step: values.step, ...(values.run_id ? { run_id: values.run_id } : {}) });
      toast(made.is_driven ? `${made.run_id} is running` : `${made.run_id} was created; resume it to run it`);
      location.hash = `#/run/${made.run_id}`;
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  async retry() {
    try {
      const done = await post(`${this.path}/retry`);
      toast(done.is_driven ? "It continues where it failed" : "Resume it to run it");
      this.follow();
      this.readNew();
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  async cancel() {
    const values = await ask("Cancel this run?", [h("p", {}, "Its committed outputs stay in its log, and nothing more runs. A fork can continue from any step.")],
      { yes: "Cancel the run", danger: true });
    if (!values) return;
    try {
      const done = await post(`${this.path}/cancel`);
      toast(done.is_ended ? "It has ended" : "It ends as soon as its coordinator reads the request");
      this.readNew();
    } catch (error) {
      toast(error.message, "bad");
    }
  }
}

const SIGNS = { committed: "✓", rejected: "✗", failed: "✗", rolled_back: "↺", proposed: "…", parked: "⏸", finished: "■", command: "!", called: "→", claimed: "▶", admitted: "▶" };

function saidBy(verdict) {
  return verdict.kind === "reject" ? verdict.error_type : verdict.kind;
}

// The reasons of a verdict, and its evidence.
function remarksOf(verdict) {
  const lines = verdict ? [verdict.reasoning, verdict.hint, verdict.evidence.join(" · ")].filter(Boolean) : [];
  return lines.length ? h("p", { class: "remarks" }, lines.map((line, place) => [place ? h("br", {}) : null, line])) : null;
}

function entryOf(entry) {
  const verdict = entry.verdict;
  return h("li", { class: `entry is-${entry.kind}`, "data-position": entry.position },
    h("time", {}, clock(entry.at)),
    h("span", { class: "sign", "aria-hidden": "true" }, SIGNS[entry.kind] ?? "·"),
    h("span", { class: "kind" }, entry.kind.replace("_", " ")),
    h("span", { class: "about" }, entry.step, entry.step && entry.kind !== "command" ? h("small", {}, ` #${entry.attempt}`) : null),
    h("span", { class: "detail" }, verdict ? `${verdict.verifier}: ${saidBy(verdict)}. ` : "", entry.detail,
      [verdict?.reasoning, verdict?.hint].filter(Boolean).map((text) => h("span", { class: "hint" }, ` ${text}`))));
}
