// The review inbox: the queue, claims and keys. Only the reviewer's own action replaces the item on the screen.

import { get, isLost, newKey, pathOf, pause, post, session } from "./api.js";
import { ask, count, fieldName, h, keepingFocus, notice, number, replace, reviewLink, runLink, toast } from "./dom.js";
import { drafts, rejections, submitted } from "./drafts.js";
import { FORM_KEYS } from "./form.js";
import { partsOf } from "./outcomes.js";
import { causeBadge, CAUSES, ItemCard, titleOf } from "./review-item.js";
import { keyButton, Stage } from "./stage.js";

const POLL_MS = 4000;
const UNDO_POLL_MS = 30;
const IDLE_MS = 15 * 60_000; // An unattended tab stops claiming.
const CHECKS_PER_POLL = 3;
const QUEUE_ITEMS = 20;
const SUMMARY_CHARS = 200;
const SKIPPED_SHOWN = 8;
const ARROWS = { ArrowRight: "s", ArrowLeft: "p" };
const DONE = { accept: "accepted", reject: "rejected", answer: "answered", release: "released" };

export const REVIEW_KEYS = [["a", "accept"], ["d", "reject"], ["Shift+B", "send back to an earlier step"], ["k", "keep the value that was accepted earlier"], ["u", "undo the last decision"], ...FORM_KEYS, ["Ctrl+Enter", "accept or answer while typing"],
  ["n", "add a note"], ["r", "release an entity"], ["s →", "skip"], ["p ←", "return to the last skipped item"]];

// The holder of this tab's claims. It is stored only during a reload, so a duplicated tab gets its own.
export const TAB = sessionStorage.getItem("agentraft-tab") ?? crypto.getRandomValues(new Uint32Array(2)).join("-");
sessionStorage.removeItem("agentraft-tab");
window.addEventListener("pagehide", () => sessionStorage.setItem("agentraft-tab", TAB));

export const waitPath = (wait) => `/v1/review/~${encodeURIComponent(wait.run_id)}/${encodeURIComponent(wait.id)}`;
const isGone = (error) => error.kind === "urn:agentraft:wait-ended" || error.status === 404 || error.status === 410;
const findRun = (runId) => get(pathOf(runId)).catch((error) => { if (!isGone(error)) throw error; });
const dueIn = (entries) => entries.sort(([, a], [, b]) => a.checkedAt - b.checkedAt).slice(0, CHECKS_PER_POLL);
// The rows of a batch share their goal, so their input tells them apart.
const subjectOf = ({ batch, text, goal }) => (batch ? text || goal : goal || text);
const totalOf = (counts) => Object.values(counts).reduce((sum, one) => sum + one, 0);
const list = (query) => get(`/v1/review?${new URLSearchParams(Object.entries(query).filter(([, value]) => value))}`);

function summaryOf(entry) {
  const { wait, text, disputed, finding } = entry;
  if (wait.culprit) return partsOf(wait.question).call;
  const dispute = wait.cause === "disagreement" && (text || disputed.map(fieldName).join(", "));
  return dispute || `${wait.node || wait.step}: ${finding || wait.question || subjectOf(entry)}`;
}

function outcomeOf({ about }, { kind, blame }, { missing }, needsApproval) {
  if (missing) return `your decision is noted. It needs ${count(missing, "more reviewer")} with the same decision.`;
  if (needsApproval) return "your edit is saved. It returns to this inbox for approval.";
  if (blame) return `sent back to ${blame}.`;
  return `${DONE[kind]}.${kind === "reject" && about === "output" ? " It fails, unless a retry remains and gives another result." : ""}`;
}

// Claims and decisions are sent in order, so that a late renewal or release cannot undo a later request.
let lastRequest = Promise.resolve();
function send(path, body, options) {
  const response = lastRequest.then(() => post(path, body, options));
  lastRequest = response.catch(() => {});
  return response;
}

async function updateBadge(limit = 1) {
  const page = await list({ limit });
  const total = totalOf(page.counts);
  replace(document.getElementById("waiting"), total > 0 && number(total));
  return page;
}

export async function keepBadgeCurrent(signal) {
  while (!signal.aborted) {
    if (!document.hidden) await updateBadge().catch(() => {}); // The bar shows the state of the connection.
    await pause(POLL_MS, signal);
  }
}

export async function reviewPage(main, signal, { run, wait, from, cause, batch, pipeline, order }) {
  const inbox = new Inbox(main, signal, { cause, batch, pipeline, order }, from);
  await inbox.work(() => (wait ? inbox.open({ run_id: run, id: wait }) : inbox.next()));
  for (await pause(POLL_MS, signal); !signal.aborted; await pause(POLL_MS, signal)) {
    if (!document.hidden) await inbox.poll();
  }
}

class Inbox {
  // With `fromRun`, the reviewer returns to that run after one item.
  constructor(main, signal, filter, fromRun) {
    Object.assign(this, { main, signal, filter, fromRun, card: null, skipped: [], decided: 0, usedAt: performance.now() });
    this.chips = h("div", { class: "chips", role: "group", "aria-label": "Cause" });
    this.author = session.may("operate") && h("span", { class: "dim meta" }, "Signed in as ", h("strong", {}, session.me.name));
    this.status = h("span", { class: "dim meta grow", role: "status" });
    this.problem = h("p", { class: "notice", role: "alert", hidden: true });
    this.nextStep = h("p", { class: "notice", hidden: true });
    this.missed = h("div", { class: "reminders", id: "missed" });
    this.reminders = h("div", { class: "reminders" });
    this.queue = h("aside", { class: "card queue", "aria-label": "Queue" });
    this.stage = new Stage(this, { aliases: ARROWS, reserved: ["n", "r"] });
    const search = (name) => h("input", { type: "search", id: name === "batch" ? "search" : null, placeholder: name, "aria-label": `Name of a ${name}`, value: filter[name], onchange: (event) => this.select({ [name]: event.target.value.trim() }) });
    const isByScore = filter.order === "score";
    const order = h("button", { type: "button", id: "by-score", class: "chip", "aria-pressed": String(isByScore), onclick: () => this.select({ order: isByScore ? "" : "score" }) }, "most suspect first");
    replace(main, h("div", { class: "filters inbox-filters" }, h("h1", {}, "Review"), this.chips, order, search("batch"), search("pipeline")),
      h("div", { class: "row last-decision" }, fromRun && h("a", { href: runLink(fromRun) }, `← ${fromRun}`), this.status, this.author),
      this.problem, this.nextStep, this.missed, this.reminders, h("div", { class: "inbox" }, this.stage.element, this.queue));
    document.title = "Review · AgentRaft";
    for (const name of ["keydown", "pointermove", "pointerdown"]) window.addEventListener(name, () => { this.usedAt = performance.now(); }, { capture: true, signal });
    window.addEventListener("pagehide", () => this.release(), { signal });
    signal.addEventListener("abort", () => this.release());
  }

  select(change) {
    location.hash = reviewLink({ ...this.filter, ...change });
  }

  async work(action) {
    if (this.stage.isWorking) return;
    await this.stage.work(action, ({ message }) => {
      if (this.card) return this.card.warn(message);
      const retry = keyButton("s", "Continue", () => this.work(() => this.advance()));
      replace(this.stage.element, h("div", { class: "card empty" }, h("p", { role: "alert" }, message), retry));
    });
    if (this.signal.aborted) this.release();
    else this.refresh();
  }

  // --- items and claims ---

  async fetchNext() {
    let after = this.skipped.at(-1);
    if (session.may("operate")) return (await send("/v1/review/claim", { ...this.filter, cause: [this.filter.cause].filter(Boolean), after, session: TAB })).item;
    while (after !== null) {
      const { entries, next } = await list({ ...this.filter, after, limit: 1 });
      if (entries.length) return get(waitPath(entries[0].wait));
      after = next;
    }
    return null;
  }

  async next() {
    this.card = null;
    this.show(await this.fetchNext());
  }

  async advance() {
    if (this.signal.aborted) return;
    if (this.fromRun) location.hash = runLink(this.fromRun);
    else await this.next();
  }

  async open(wait) {
    const item = await get(waitPath(wait));
    if (wait.id !== this.card?.wait.id) this.release();
    this.show(item);
    await this.renew();
  }

  show(item) {
    this.card = item && new ItemCard(item, this);
    this.isHeld = Boolean(item) && session.may("operate");
    if (this.signal.aborted) return;
    if (!this.fromRun) history.replaceState(null, "", reviewLink(this.filter));
    replace(this.stage.element, this.card?.element ?? h("div", { class: "card empty", id: "cleared" }));
    if (item) this.main.scrollTo(0, 0);
  }

  async renew() {
    const { card } = this;
    if (card.hasEnded || !session.may("operate")) return;
    try {
      const { is_held: isHeld } = await send(`${waitPath(card.wait)}/claim`, { session: TAB });
      if (card !== this.card || isHeld === this.isHeld) return;
      this.isHeld = isHeld;
      card.warn(isHeld ? "" : `Another reviewer has this item open.${card.item.has_approvers ? "" : " The first decision applies."}`);
    } catch (error) {
      if (isGone(error)) card.end(error.message); // Otherwise, the next poll tries again.
    }
  }

  release() {
    if (this.isHeld && this.card && !this.card.hasEnded) send(`${waitPath(this.card.wait)}/claim`, { session: TAB, release: true }, { keepalive: true });
    this.isHeld = false;
  }

  setAside() {
    this.release();
    if (!this.card.hasEnded) this.skipped.push(this.card.item.cursor);
  }

  skip() {
    this.work(() => { this.setAside(); return this.advance(); });
  }

  // Forget all but the first `kept` skipped items, so that they are offered again.
  rewind(kept) {
    this.work(() => { this.release(); this.skipped.splice(kept); return this.next(); });
  }

  listSameCause(wait) {
    return get(`${waitPath(wait)}/same-cause`);
  }

  checkForm(wait, body) {
    return post(`${waitPath(wait)}/check`, body);
  }

  // The `others` receive the same decision. It cannot be undone then. With `hasEntries`, the form is validated first.
  // `result` has the entries for an effect's result, which belongs to this item alone.
  async decide(body, { others = [], hasEntries = false, result: entered = {} } = {}) {
    const { card } = this;
    const { wait } = card;
    // While this decision is saved, `u` would undo the one before it.
    const undo = this.status.querySelector("#undo");
    undo?.setAttribute("disabled", "");
    await this.work(async () => {
      const check = hasEntries ? await card.form.validate() : null;
      const saving = { warn: (text) => card.warn(text), signal: this.signal };
      const draft = drafts.has(wait.id) && { ...drafts.get(wait.id), request: null };
      const request = { key: newKey(), body: { ...body, ...entered, undoable: !this.fromRun && !others.length } };
      let done;
      try {
        // The item comes last, so that it stays on the screen if a request fails.
        for (const other of others) {
          await send(waitPath(other), body, { saving }).then(() => { this.decided += 1; }, (error) => {
            if (!isGone(error)) throw error;
            this.reportMissed(other, error);
          });
        }
        if (draft) drafts.put(wait.id, { ...draft, request }); // See `resendDrafts`.
        done = await send(waitPath(wait), request.body, { key: request.key, saving });
      } catch (error) {
        if (!isLost(error)) drafts.put(wait.id, draft);
        if (!isGone(error)) throw error;
        return card.end(error.message);
      }
      const title = titleOf(card.item);
      drafts.put(wait.id, null);
      if (body.kind === "reject" && !done.missing) rejections.put(wait.id, { title, run_id: wait.run_id, step: wait.step, checkedAt: 0 });
      for (const [id, one] of submitted.entries()) if (one.returned === wait.id || card.isSubjectOf(one)) submitted.put(id, null);
      if (hasEntries) submitted.put(wait.id, { title, draft, subject: card.subject, run_id: wait.run_id, step: wait.step, about: wait.about, checkedAt: 0 });
      const result = `${title}: ${outcomeOf(wait, body, done, check?.is_edit && card.item.has_approvers)}`;
      this.decided += 1;
      replace(this.status,
        h("span", {}, `${number(this.decided)} decided. `),
        h("a", { href: runLink(wait.run_id) }, result),
        done.undo_s > 0 && this.undoButton(card, draft, done.undo_s));
      notice(this.nextStep, done.next_step);
      if (this.fromRun) toast(`${result} ${done.next_step}`);
      card.hasEnded = !done.missing;
      this.release();
      await this.advance();
    });
    undo?.removeAttribute("disabled");
  }

  // The notice stays until it is dismissed, because the other reviewer's answer may contradict this one.
  reportMissed(wait, error) {
    const line = h("p", { class: "notice row warning", role: "alert" },
      h("span", { class: "grow" }, "Your answer does not apply to ", h("a", { href: runLink(wait.run_id) }, partsOf(wait.question).call), `. It was settled before: ${error.message}`),
      h("button", { type: "button", class: "plain", onclick: () => line.remove() }, "Dismiss"));
    this.missed.append(line);
  }

  undoButton({ item, wait }, draft, seconds) {
    const undo = async () => {
      await send(`${waitPath(wait)}/undo`);
      this.decided -= 1;
      submitted.put(wait.id, null);
      rejections.put(wait.id, null);
      drafts.put(wait.id, draft);
      replace(this.status, h("span", {}, `${titleOf(item)}: the decision was undone.`));
      await this.open(wait);
    };
    const button = keyButton("u", "Undo", async () => {
      button.disabled = true;
      while (this.stage.isWorking) await pause(UNDO_POLL_MS); // The next item may still be loading.
      await this.work(undo);
      button.disabled = false;
    }, { id: "undo", class: "is-urgent" });
    setTimeout(() => button.remove(), 1000 * seconds);
    return button;
  }

  // --- the queue ---

  async poll() {
    await this.refresh();
    if (this.stage.isWorking || this.signal.aborted || performance.now() - this.usedAt > IDLE_MS) return;
    if (this.card) return this.renew();
    const cleared = this.stage.element.querySelector("#cleared");
    const item = cleared && this.total && await this.fetchNext().catch((error) => notice(this.problem, error.message));
    if (item && cleared.isConnected) await this.work(() => this.show(item));
  }

  async refresh() {
    this.isStale = true;
    if (this.isRefreshing) return;
    this.isRefreshing = true;
    while (this.isStale && !this.signal.aborted) {
      this.isStale = false;
      try {
        const { batch, pipeline, cause, order } = this.filter;
        // Decided items count until a page includes them.
        const all = await updateBadge(QUEUE_ITEMS);
        const selected = batch || pipeline ? await list({ batch, pipeline, limit: QUEUE_ITEMS }) : all;
        const after = this.skipped.at(-SKIPPED_SHOWN);
        const page = cause || order || after ? await list({ ...this.filter, after, limit: QUEUE_ITEMS }) : selected;
        keepingFocus(this.main, () => this.drawQueue(page, selected.counts));
        await this.updateProposals(page.entries);
        await this.resendDrafts();
        await this.checkSubmitted();
        await this.checkRejections();
        notice(this.problem, "");
      } catch (error) {
        notice(this.problem, `The queue could not be updated: ${error.message}`);
      }
      keepingFocus(this.reminders, () => this.drawReminders());
    }
    this.isRefreshing = false;
  }

  // Another reviewer may have decided the open item in the meantime.
  async updateProposals(entries) {
    const { card } = this;
    const entry = entries.find(({ wait }) => wait.id === card?.wait.id);
    if (!entry || card.hasEnded || this.stage.isWorking || JSON.stringify(entry.proposed) === JSON.stringify(card.proposed)) return;
    card.drawProposals(await get(waitPath(card.wait)));
  }

  // A page may be closed before it learns whether a decision was saved. The same request then tells.
  async resendDrafts() {
    for (const [id, { request, ...draft }] of drafts.entries()) {
      if (!request || this.stage.isWorking) continue;
      try {
        await send(waitPath({ run_id: draft.run_id, id }), request.body, { key: request.key });
        drafts.put(id, null);
        replace(this.status, h("a", { href: runLink(draft.run_id) }, `${draft.title}: your decision was saved.`));
      } catch (error) {
        if (isLost(error)) throw error;
        drafts.put(id, draft);
      }
    }
  }

  // A rejected step runs again later, and may fail its run. The run of a child is repeated or given up by its parent.
  async checkRejections() {
    for (const [id, one] of dueIn(rejections.entries().filter(([, { error }]) => !error))) {
      let run = await findRun(one.run_id);
      while (run?.status === "failed" && run.parent) run = await findRun(run.parent);
      const hasReturned = run?.waits.some((wait) => wait.step === one.step && wait.id !== id);
      const hasPassed = run?.steps_shown.some(({ name, status }) => name === one.step && status === "committed");
      const isFollowed = ["running", "waiting", "failed"].includes(run?.status) && !hasReturned && !hasPassed;
      if (rejections.has(id)) rejections.put(id, isFollowed && { ...one, error: run.error, checkedAt: Date.now() });
    }
  }

  // A run verifies a changed value later, and another reviewer may receive the item if it returns.
  async checkSubmitted() {
    for (const [id, one] of dueIn(submitted.entries())) {
      const run = await findRun(one.run_id);
      const isAnswer = one.about === "question";
      // A step repeats a question whose answer was invalid, and appends the reason.
      const isSame = ({ about, question }) => (isAnswer ? question.startsWith(one.subject) : ["output", "failure"].includes(about));
      const wait = run?.waits.find((other) => other.step === one.step && isSame(other));
      const isOpen = wait || (["running", "waiting"].includes(run?.status) && run.steps_shown.find(({ name }) => name === one.step)?.status !== "committed");
      const returned = wait && wait.id !== id && (!isAnswer || wait.question.includes(" is not valid: ")) ? wait.id : null;
      const why = isAnswer || wait?.invalid_edit ? "is invalid" : wait?.cause === "approval" ? "needs approval" : "has not passed verification";
      if (submitted.has(id)) submitted.put(id, isOpen && (!one.returned || one.returned === returned) && { ...one, returned, why, checkedAt: Date.now() });
    }
  }

  drawQueue({ entries, counts, next }, byCause) {
    this.total = totalOf(counts);
    const chip = (cause, label, size) => h("button", { type: "button", class: `chip is-${cause}`, "data-key": label, "aria-pressed": String(cause === (this.filter.cause ?? "")), onclick: () => this.select({ cause }) }, `${label} ${number(size)}`);
    replace(this.chips, chip("", "all", totalOf(byCause)), Object.entries(CAUSES).filter(([cause]) => byCause[cause] || cause === this.filter.cause).map(([cause, label]) => chip(cause, label, byCause[cause] ?? 0)));
    this.queue.hidden = !entries.length;
    replace(this.queue, h("div", { class: "row" }, h("h2", { class: "grow" }, "Queue ", h("span", { class: "dim" }, number(this.total))), this.skipped.length > 0 && keyButton("p", "Previous", () => this.rewind(-1), { class: "plain" })),
      entries.map((entry) => h("button", { type: "button", class: "queued", "data-key": entry.wait.id, "aria-current": String(entry.wait.id === this.card?.wait.id), onclick: () => this.work(() => this.open(entry.wait)) },
        h("strong", {}, titleOf(entry)), !entry.disputed.length && causeBadge(entry.wait),
        entry.proposed.length > 0 && h("span", { class: "proposed" }, `Decided by ${entry.proposed.map(({ by }) => (by === session.me.name ? "you" : by)).join(", ")}`),
        this.filter.order === "score" && entry.score !== null && h("span", { class: "dim" }, `score ${entry.score.toFixed(2)}`),
        h("span", { class: `dim${entry.wait.culprit ? " is-whole" : ""}` }, summaryOf(entry).slice(0, SUMMARY_CHARS)))),
      next && h("p", { class: "dim meta" }, "More items follow."));
    const cleared = this.stage.element.querySelector("#cleared");
    if (!cleared) return;
    replace(cleared, h("h2", {}, this.total ? "No further items for you" : Object.values(this.filter).some(Boolean) ? "No items match these filters" : "Nothing needs review"),
      h("p", {}, this.total ? "The remaining items were skipped, or are for other reviewers." : "New items appear here automatically."),
      this.total > 0 && this.skipped.length > 0 && keyButton("s", "Start from the top", () => this.rewind(0), { id: "restart" }));
  }

  drawReminders() {
    const button = (key, label, onclick) => h("button", { type: "button", class: "plain", "data-key": `${label} ${key}`, onclick }, label);
    const open = ({ run_id }, id) => button(id, "Open", () => this.work(() => this.open({ run_id, id })));
    const read = async (id, { title, changes, note }) => {
      if (await ask(`Draft for ${title}`, h("pre", { class: "output", tabindex: 0, autofocus: true }, [...changes.typed.map(([name, text]) => (name ? `${fieldName(name)}: ${text}` : text)), note].filter(Boolean).join("\n\n")), { yes: "Discard", no: "Keep", danger: true })) drafts.put(id, null);
      this.drawReminders();
    };
    const failures = rejections.entries().filter(([, { error }]) => error);
    const dismiss = () => {
      for (const [id] of failures) rejections.put(id, null);
      this.drawReminders();
    };
    replace(this.reminders,
      failures.length > 0 && h("p", { class: "notice row warning", id: "failed" },
        h("span", { class: "grow" }, "Failed after your rejection: ", failures.map(([, one], at) => [at > 0 && ", ", h("a", { href: runLink(one.run_id), title: one.error }, one.title)])), button("failures", "Dismiss", dismiss)),
      submitted.entries().filter(([, one]) => one.returned).map(([, one]) => h("p", { class: "notice row returned" }, `Your ${one.about === "question" ? "answer" : "edit"} for ${one.title} ${one.why}.`, one.returned !== this.card?.wait.id && open(one, one.returned))),
      drafts.entries().filter(([id]) => id !== this.card?.wait.id).map(([id, one]) => h("p", { class: "notice row draft" }, `You have an unsent draft for ${one.title}.`, button(id, "Show the text", () => read(id, one)), open(one, id))));
  }
}
