// The tree of a whole run, with a time axis. The selected node's details are shown beside it.

import { get, pathOf } from "./api.js";
import { badge, count, duration, h, keepingFocus, money, replace, runLink, toast } from "./dom.js";
import { Details, iconOf, matches, readTranscript } from "./transcript.js";

const OPEN_ROWS = 200; // A larger tree starts with only one step open, and scrolls by itself.
const MAX_INDENT = 10;
// An idle period is shortened to this share of the busy time, but not to less than these seconds.
const MAX_IDLE_SHARE = 0.05;
const MIN_IDLE_S = 1;
const SEARCH_DELAY_MS = 200;
const SEARCHED_CALLS = 500; // in one request
const SEARCHED_RUNS = 200;
const ORDINARY = new Set(["succeeded", "committed"]);
const PROBLEMS = new Set(["failed", "rejected", "rolled_back", "blamed", "undecided", "blocked", "refused", "shadow", "unknown"]);

const flatten = (nodes) => nodes.flatMap((node) => [node, ...flatten(node.children)]);
const lineageOf = (node) => (node ? [node, ...lineageOf(node.parent)] : []);
const endOf = (node) => node.started_at + node.seconds;

export class TreeCard {
  // `page` provides runId, signal, readNew() and fork(step). Without `step`, the selection follows the run.
  constructor(page, step, attempt) {
    Object.assign(this, { page, runId: page.runId, signal: page.signal });
    this.wanted = step ? { step, attempt: /^\d+$/.test(attempt ?? "") ? Number(attempt) : null } : null;
    this.chosenKey = null;
    this.toggled = new Map(); // Whether a node is open, if the user has decided it.
    this.childTrees = new Map(); // The trees of the child runs that have been opened, by run id.
    this.found = null; // The keys of the calls that contain the search text.
    this.details = new Details(page);
    this.search = h("input", { type: "search", id: "search", placeholder: "Search calls", "aria-label": "Search calls", oninput: () => this.searchSoon() });
    this.problems = h("button", { type: "button", id: "problems", class: "chip", "aria-pressed": "false", onclick: () => this.toggleProblems() });
    this.list = h("div", { class: "tree", role: "tree", "aria-label": "Steps and calls", onkeydown: (event) => this.press(event) });
    this.omitted = h("p", { class: "dim size omitted" });
    this.element = h("section", { class: "card trace", "aria-label": "Trace" },
      h("div", { class: "outline" }, h("div", { class: "row tools" }, h("h2", { class: "grow" }, "Trace"), this.problems, this.search), this.list, this.omitted),
      this.details.element);
  }

  async update(run) {
    this.run = run;
    if (run.records === this.records && !this.nodes.some((node) => node.child_run_id)) return; // A child changes without its parent.
    const read = (runId) => get(`${pathOf(runId)}/tree`, this.signal);
    const open = [...this.childTrees].filter(([, tree]) => tree.steps.some(({ status }) => status !== "committed"));
    [this.tree] = await Promise.all([read(this.runId), ...open.map(async ([runId]) => this.childTrees.set(runId, await read(runId)))]);
    this.records = run.records;
    this.link();
    await this.draw();
  }

  // Whether a change of another run can change this tree.
  showsRun(runId) {
    return this.childTrees.has(runId) || this.nodes.some((node) => node.child_run_id === runId && node.status !== "succeeded" && this.run.status !== "running");
  }

  // Join the trees of the run and of its opened child runs, and give each node a key that survives updates.
  link() {
    const linkNode = (given, parent, runId, step, place) => {
      const inStep = given.kind === "step" ? [] : [given.attempt, given.kind, given.kind === "verdict" ? place : given.first_call];
      const node = { ...given, parent, runId, step, key: JSON.stringify([parent?.childKey, runId, step, ...inStep]) };
      node.childKey = given.child_run_id ? node.key : parent?.childKey;
      node.children = this.childTrees.has(given.child_run_id)
        ? linkSteps(this.childTrees.get(given.child_run_id), node, given.child_run_id)
        : given.children.map((child, at) => linkNode(child, node, runId, step, given.children.length - at));
      return node;
    };
    const linkSteps = (tree, parent, runId) => tree.steps.map((step) => linkNode(step, parent, runId, step.name));
    this.steps = linkSteps(this.tree, null, this.runId);
    this.nodes = flatten(this.steps);
    this.axis = timeAxis(this.nodes);
  }

  get selected() {
    const chosen = this.nodes.find(({ key }) => key === this.chosenKey);
    if (chosen) return chosen;
    const step = this.steps.find(({ name }) => name === this.wanted?.step);
    if (step) return step.children.find(({ kind, attempt }) => kind === "attempt" && attempt === this.wanted.attempt) ?? step;
    return this.steps.find(({ status }) => status !== "committed" && status !== "pending") ?? this.steps.findLast(({ status }) => status === "committed") ?? this.steps[0];
  }

  isOpen(node) {
    if (!node.children.length) return false;
    return this.toggled.get(node.key) ?? (this.isFiltered || this.nodes.length <= OPEN_ROWS || node.kind !== "step" || node.key === this.openKey);
  }

  get isFiltered() {
    return this.found !== null || this.problems.ariaPressed === "true";
  }

  draw() {
    const { selected } = this;
    if (!this.chosenKey) this.openKey = lineageOf(selected).at(-1).key;
    const problems = this.nodes.filter(({ kind, status, children, is_replayed: isReplayed }) => PROBLEMS.has(status) && !isReplayed && (!["step", "attempt"].includes(kind) || (status === "failed" && children[0]?.kind !== "attempt")));
    const hits = (this.problems.ariaPressed === "true" ? problems : this.nodes).filter(({ key }) => this.found?.has(key) ?? true);
    const kept = new Set(hits.flatMap(lineageOf));
    const visit = (nodes, depth) => nodes.filter((node) => kept.has(node)).flatMap((node) => {
      const isOpen = this.isOpen(node);
      return [{ node, depth, isOpen }, ...(isOpen ? visit(node.children, depth + 1) : [])];
    });
    this.shown = visit(this.steps, 0);
    const focusable = this.shown.some(({ node }) => node === selected) ? selected : this.shown[0]?.node;
    keepingFocus(this.list, () => replace(this.list, this.shown.map((place) => this.row(place, selected, focusable)),
      !this.shown.length && h("p", { class: "empty" }, "No calls match.")));
    this.list.classList.toggle("is-long", this.shown.length > OPEN_ROWS);
    this.list.classList.toggle("is-free", this.steps.every(({ cost }) => !cost.tokens && cost.usd === 0));
    this.problems.textContent = count(problems.length, "problem");
    this.problems.hidden = !problems.length && this.problems.ariaPressed !== "true";
    const omitted = [[this.tree.omitted_steps, "further step"], [this.tree.omitted_calls, "further call"], [this.found && this.unreadChildren.length, "unsearched child run"]].filter(([size]) => size);
    replace(this.omitted, omitted.length > 0 && `Not shown: ${omitted.map((part) => count(...part)).join(" and ")}. Use agentraft show --transcript.`);
    return this.details.show(selected, this.run);
  }

  row({ node, depth, isOpen }, selected, focusable) {
    const canOpen = node.children.length > 0 || node.child_run_id !== null;
    const isTimed = node.started_at !== null;
    const bar = isTimed && h("span", { class: "span" });
    if (isTimed) {
      const [from, to] = [this.axis(node.started_at), this.axis(endOf(node))];
      Object.assign(bar.style, { left: `min(${100 * from}%, 100% - 3px)`, width: `${100 * (to - from)}%` });
    }
    const { tokens, usd } = node.cost;
    const row = h("div", {
      class: `tree-row${node.is_replayed ? " is-replayed" : ""}`, role: "treeitem", tabindex: node === focusable ? 0 : -1, "aria-level": depth + 1, "aria-selected": String(node === selected),
      "aria-expanded": canOpen && String(isOpen), "data-key": node.key, "data-kind": node.kind, "data-status": node.status, "data-name": node.name, onclick: () => this.select(node, true),
    },
    h("span", { class: "title" },
      h("span", { class: "toggle", "aria-hidden": "true", onclick: canOpen && ((event) => { event.stopPropagation(); this.toggle(node, !isOpen); }) }),
      iconOf(node), h("span", { class: "name", title: node.name }, node.name), !ORDINARY.has(node.status) && badge(node.status),
      h("span", { class: "summary-text" }, node.summary)),
    h("span", { class: "figure tokens", title: tokens > 0 && count(tokens, "token") }, tokens > 0 && `${tokens.toLocaleString("en", { notation: "compact", maximumFractionDigits: 1 })} tok`),
    h("span", { class: "figure usd", title: usd === null && money(node.cost) }, usd === null ? "$?" : usd > 0 && money(node.cost)),
    h("span", { class: "figure seconds" }, node.is_replayed ? "reused" : isTimed && node.status !== "running" && duration(node.seconds)),
    h("span", { class: "track", title: "Long idle periods are shortened" }, bar));
    row.style.setProperty("--depth", Math.min(depth, MAX_INDENT));
    return row;
  }

  async select(node, reveals = false) {
    this.chosenKey = node.key;
    if (node.runId === this.runId) history.replaceState(null, "", runLink(this.runId, node.step, node.kind === "step" ? null : node.attempt));
    for (const row of this.list.querySelectorAll("[tabindex='0']")) Object.assign(row, { ariaSelected: "false", tabIndex: -1 });
    const row = this.list.children[this.shown.findIndex((place) => place.node.key === node.key)];
    if (row) Object.assign(row, { ariaSelected: "true", tabIndex: 0 }).focus();
    await this.details.show(node, this.run);
    if (reveals && this.details.element.offsetTop > this.list.offsetTop) this.details.element.scrollIntoView({ block: "start" });
  }

  async showStep(name) {
    const step = this.steps.find((one) => one.name === name);
    if (step) await this.select(step);
    this.element.scrollIntoView({ block: "start" });
  }

  async toggle(node, isOpen) {
    this.toggled.set(node.key, isOpen);
    if (node.child_run_id && !this.childTrees.has(node.child_run_id)) {
      try {
        this.childTrees.set(node.child_run_id, await get(`${pathOf(node.child_run_id)}/tree`, this.signal));
        this.link();
        this.page.readNew(); // The child may have changed before the feed's updates counted for it.
      } catch (error) {
        if (!this.signal.aborted) toast(error.message, "bad");
      }
    }
    this.draw();
  }

  press(event) {
    const at = this.shown.findIndex(({ node }) => node.key === event.target.dataset.key);
    if (at < 0 || event.ctrlKey || event.metaKey || event.altKey) return;
    const { node, isOpen } = this.shown[at];
    const moveTo = (place) => this.shown[place] && this.select(this.shown[place].node);
    const action = {
      ArrowDown: () => moveTo(at + 1),
      ArrowUp: () => moveTo(at - 1),
      ArrowRight: () => (isOpen ? moveTo(at + 1) : this.toggle(node, true)),
      ArrowLeft: () => (isOpen ? this.toggle(node, false) : node.parent && this.select(node.parent)),
      Home: () => moveTo(0),
      End: () => moveTo(this.shown.length - 1),
      Enter: () => this.select(node, true),
    }[{ j: "ArrowDown", k: "ArrowUp" }[event.key] ?? event.key];
    if (!action) return;
    event.preventDefault();
    action();
  }

  toggleProblems() {
    this.problems.ariaPressed = String(this.problems.ariaPressed !== "true");
    this.draw();
  }

  searchSoon() {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.find(this.search.value.toLowerCase()).catch((error) => !this.signal.aborted && toast(error.message, "bad")), SEARCH_DELAY_MS);
  }

  // The tree has no prompts or results, so a search reads the transcript of each attempt.
  async find(query) {
    this.list.ariaBusy = "true";
    if (query) await this.readChildTrees();
    const found = new Set();
    const transcripts = new Map();
    for (const node of query ? this.nodes : []) {
      if (`${node.name} ${node.summary}`.toLowerCase().includes(query)) found.add(node.key);
      if (["step", "attempt", "agent", "verdict"].includes(node.kind)) continue;
      const start = node.first_call - (node.first_call % SEARCHED_CALLS);
      const attempt = JSON.stringify([node.runId, node.step, node.attempt, start]);
      if (!transcripts.has(attempt)) transcripts.set(attempt, await readTranscript(node, start, SEARCHED_CALLS, this.signal));
      if (query !== this.search.value.toLowerCase()) return;
      const call = transcripts.get(attempt).calls[node.first_call - start];
      if (call && matches(call, query)) found.add(node.key);
    }
    this.found = query ? found : null;
    this.list.ariaBusy = null;
    await this.draw();
  }

  get unreadChildren() {
    return this.nodes.map((node) => node.child_run_id).filter((runId) => runId && !this.childTrees.has(runId));
  }

  // The calls of a graph's nodes are in child runs, which are otherwise read when they are opened.
  async readChildTrees() {
    for (let [runId] = this.unreadChildren; runId && this.childTrees.size < SEARCHED_RUNS; [runId] = this.unreadChildren) {
      this.childTrees.set(runId, await get(`${pathOf(runId)}/tree`, this.signal));
      this.link();
    }
  }
}

// Return a function from a time to its place on an axis from 0 to 1. Idle periods are shortened,
// because a wait for a human would otherwise fill the axis.
function timeAxis(nodes) {
  const timed = nodes.filter((node) => node.started_at !== null);
  const hasTimedCalls = (node) => node.children.some((child) => child.kind !== "verdict" && child.started_at !== null);
  const busy = timed.filter((node) => !hasTimedCalls(node));
  const maxIdle = Math.max(MIN_IDLE_S, MAX_IDLE_SHARE * busy.reduce((sum, node) => sum + node.seconds, 0));
  const changes = new Map(timed.flatMap((node) => [[node.started_at, 0], [endOf(node), 0]]));
  for (const node of busy) {
    changes.set(node.started_at, changes.get(node.started_at) + 1);
    changes.set(endOf(node), changes.get(endOf(node)) - 1);
  }
  const places = new Map();
  let [length, active, previous] = [0, 0, null];
  for (const time of [...changes.keys()].sort((a, b) => a - b)) {
    const passed = time - (previous ?? time);
    length += active ? passed : Math.min(passed, maxIdle);
    places.set(time, length);
    active += changes.get(time);
    previous = time;
  }
  return (time) => places.get(time) / (length || 1);
}
