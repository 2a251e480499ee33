// The page of all runs: counts, filters, and a list that renders only the visible rows.

import { readQuery, writeQuery } from "./address.js";
import { get, isEvaluation, pause, post, session } from "./api.js";
import { ago, ask, badge, field, h, number, reason, replace, toast } from "./dom.js";
import * as changes from "./changes.js";

const STATUSES = ["running", "waiting", "succeeded", "failed", "cancelled"];
// The store counts the run of a node that has blamed another as failed, and that of a retried waiting row as cancelled.
const COUNT_NAMES = { failed: "failed or sent back", cancelled: "cancelled or replaced" };
const PAGE = 200;
const IDS_MAX = 100;
const AHEAD_ROWS = 20;
const REFRESH_MS = 700;
const TYPING_MS = 250;
const MAX_RUNS = 5000; // When updates have added more runs, the list is reloaded.

let lastAddress = "#/";

// The address of the list as the user has left it.
export const runsLink = () => lastAddress;

export async function runsPage(main, signal) {
  const query = readQuery();
  const filters = {
    statuses: new Set(query.getAll("status").filter((status) => STATUSES.includes(status))),
    pipeline: query.get("pipeline") ?? "",
    text: query.get("text") ?? "",
  };
  const pipelines = await get("/v1/pipelines", signal);
  const select = h("select", { "aria-label": "Pipeline", onchange: () => filter({ pipeline: select.value }) }, h("option", { value: "" }, "all pipelines"));
  // A server need not serve the pipelines of its store's runs, so the listed runs add theirs.
  const offerPipelines = (names) => {
    const offered = new Set([...select.options].map(({ value }) => value));
    select.append(...[...new Set(names)].filter((name) => !offered.has(name)).map((name) => h("option", { value: name }, name)));
  };
  offerPipelines([...pipelines.map((one) => one.pipeline), filters.pipeline]);
  select.value = filters.pipeline;

  const list = new RunList(filters, signal, (runs) => offerPipelines(runs.map((run) => run.pipeline)));
  const saveAddress = () => {
    if (signal.aborted) return;
    writeQuery({ status: [...filters.statuses], pipeline: filters.pipeline, text: filters.text, row: list.topRow });
    lastAddress = location.hash || "#/";
  };
  const filter = (changed) => {
    Object.assign(filters, changed);
    list.view.scrollTop = 0;
    saveAddress();
    list.reload();
  };
  list.view.addEventListener("scroll", delayed(saveAddress, TYPING_MS), { passive: true });
  list.view.addEventListener("click", saveAddress);

  const search = h("input", {
    type: "search", id: "search", value: filters.text, placeholder: "id, goal or error", "aria-label": "Search in ids, goals and errors", autocomplete: "off",
    oninput: delayed(() => filter({ text: search.value.trim() }), TYPING_MS),
  });
  const chips = STATUSES.map((status) => h("button", {
    type: "button", class: `chip is-${status}`, "aria-pressed": String(filters.statuses.has(status)), "data-status": status,
    onclick({ currentTarget: chip }) {
      if (!filters.statuses.delete(status)) filters.statuses.add(status);
      chip.ariaPressed = String(filters.statuses.has(status));
      filter({});
    },
  }, status));

  replace(main,
    activity(signal),
    h("section", { class: "filters", "aria-label": "Filters" },
      h("div", { class: "chips", role: "group", "aria-label": "Status" }, chips), select, search,
      session.may("submit") && pipelines.length ? h("button", { type: "button", class: "main", id: "submit", onclick: () => submit(pipelines) }, "New run") : null),
    list.element);
  changes.onUpdate((update) => list.take(update), signal);
  await list.reload();
  await list.scrollToRow(Math.min(MAX_RUNS, Number(query.get("row")) || 0));
  saveAddress();
}

// The counts of all runs in the store.
function activity(signal) {
  const counts = h("dl", { class: "counts" });
  const rate = h("span", { class: "rate" });
  const show = (update) => {
    replace(counts, STATUSES.map((status) => h("div", { class: `count is-${status}` },
      h("dt", {}, COUNT_NAMES[status] ?? status), h("dd", {}, number(update[status])))));
    rate.textContent = `${number(update.records_per_s, 1)} records/s · ${number(update.ended_per_s, 1)} runs ended/s`;
  };
  if (changes.last) show(changes.last);
  changes.onUpdate(show, signal);
  return h("section", { class: "summary", "aria-label": "Activity" }, counts, rate);
}

async function submit(pipelines) {
  const select = h("select", { name: "pipeline" }, pipelines.map((one) => h("option", { value: one.name }, one.name)));
  const inputs = h("textarea", { name: "inputs", rows: 3, placeholder: "{}", oninput: () => inputs.setCustomValidity(jsonProblem(inputs.value)) });
  const values = await ask("New run", [
    field("Pipeline", select),
    field("Goal", h("textarea", { name: "goal", rows: 3, required: true, autofocus: true })),
    field("Inputs, as JSON", inputs),
  ], { yes: "Run" });
  if (!values) return;
  try {
    const { run_id: runId } = await post("/v1/runs", { pipeline: values.pipeline, goal: values.goal, inputs: JSON.parse(values.inputs.trim() || "{}") });
    location.hash = `#/run/${runId}`;
  } catch (error) {
    toast(error.message, "bad");
  }
}

function jsonProblem(text) {
  try {
    JSON.parse(text.trim() || "{}");
    return "";
  } catch (error) {
    return `The inputs are not valid JSON: ${error.message}`;
  }
}

// --- the list ---

class RunList {
  // `onRead` receives all runs that the server returns.
  constructor(filters, signal, onRead) {
    Object.assign(this, { filters, signal, onRead });
    this.hasMissedChanges = false;
    this.isRefreshing = false;
    this.runs = [];
    this.at = new Map(); // run id -> its index in `runs`
    this.next = null;
    this.loading = null; // The request for the next page.
    this.generation = 0;
    this.added = 0; // The number of runs added at the top since the last reload.
    this.changed = new Set(); // Listed runs that are stale.
    this.unlisted = new Set(); // Changed runs that are not in the list.
    this.rows = new Map(); // index -> rendered row
    this.space = h("div", { class: "space" });
    this.news = h("button", { type: "button", class: "news", hidden: true, onclick: () => this.reload() });
    this.empty = h("p", { class: "empty", hidden: true });
    this.view = h("div", { class: "list", id: "runs", role: "list", tabindex: "0", "aria-label": "Runs" }, this.space, this.empty);
    this.element = h("section", { class: "runs", "aria-label": "Runs" }, this.news, head(), this.view);
    this.view.addEventListener("scroll", () => {
      if (this.isAtTop && !this.news.hidden) this.reload();
      else this.draw();
    }, { passive: true });
    this.view.addEventListener("keydown", (event) => this.key(event));
    const resized = new ResizeObserver(() => { this.clear(); this.draw(); });
    resized.observe(this.view);
    const timer = setInterval(() => this.refreshOnce(), REFRESH_MS);
    signal.addEventListener("abort", () => { resized.disconnect(); clearInterval(timer); });
  }

  get isAtTop() {
    return this.view.scrollTop < this.rowHeight;
  }

  get topRow() {
    return Math.floor(this.view.scrollTop / this.rowHeight);
  }

  async scrollToRow(place) {
    for (let known = -1; known < this.runs.length && this.runs.length <= place + AHEAD_ROWS;) {
      known = this.runs.length;
      await this.more();
    }
    if (!place || this.signal.aborted) return;
    this.paint();
    this.view.scrollTop = place * this.rowHeight;
  }

  get rowHeight() {
    return matchMedia("(max-width: 45rem)").matches ? 64 : 40;
  }

  async reload() {
    const generation = ++this.generation;
    this.added = 0;
    this.changed.clear();
    this.unlisted.clear();
    this.news.hidden = true;
    this.isComplete = false;
    this.draw();
    const page = await this.read(null);
    if (generation !== this.generation) return;
    this.hasMissedChanges ||= page === null;
    if (page === null) return;
    this.runs = [];
    this.at.clear();
    this.clear();
    this.view.scrollTop = 0;
    this.append(page);
  }

  more() {
    if (this.next !== null) this.loading ??= this.readMore().finally(() => { this.loading = null; this.draw(); });
    return this.loading;
  }

  async readMore() {
    const generation = this.generation;
    const page = await this.read(this.next);
    if (page === null) await pause(REFRESH_MS, this.signal);
    else if (generation === this.generation) this.append(page);
  }

  async read(after) {
    const query = new URLSearchParams({ limit: PAGE });
    for (const status of this.filters.statuses) query.append("status", status);
    if (this.filters.pipeline) query.set("pipeline", this.filters.pipeline);
    if (this.filters.text) query.set("text", this.filters.text);
    if (after) query.set("after", after);
    return this.request(query);
  }

  // Return a page, or null after a failure. Only the first of consecutive failures is shown.
  async request(query) {
    try {
      const page = await get(`/v1/runs?${query}`, this.signal);
      this.hasFailed = false;
      this.onRead(page.runs.filter((run) => !isEvaluation(run)));
      return page;
    } catch (error) {
      if (!this.signal.aborted && !this.hasFailed) toast(error.message, "bad");
      this.hasFailed = true;
      return null;
    }
  }

  append(page) {
    for (const run of page.runs) {
      if (this.at.has(run.run_id)) continue; // It has moved within the store's index.
      this.at.set(run.run_id, this.runs.length);
      this.runs.push(run);
    }
    this.next = page.next;
    this.isComplete = page.next === null;
    this.draw();
  }

  // --- live updates ---

  take(update) {
    this.hasMissedChanges ||= update.is_partial;
    for (const [runId, status, records] of update.changed) {
      const place = this.at.get(runId);
      if (place === undefined) {
        this.unlisted.add(runId);
        continue;
      }
      const run = this.runs[place];
      if (run.status !== status || run.records !== records) {
        this.runs[place] = { ...run, status, shown_status: status, records };
        this.changed.add(runId);
        this.rows.get(place)?.remove();
        this.rows.delete(place);
      }
    }
    if (this.unlisted.size > 5000) this.unlisted = new Set([...this.unlisted].slice(-1000));
    this.draw();
  }

  async refreshOnce() {
    for (const row of this.rows.values()) row.querySelector(".age").textContent = ago(this.runs[row.place].updated_at);
    if (this.isRefreshing) return;
    this.isRefreshing = true;
    await (this.hasMissedChanges ? this.catchUp() : this.refresh()).finally(() => { this.isRefreshing = false; });
  }

  // Read the runs again after a gap in the feed. A list that the user has scrolled keeps its place.
  async catchUp() {
    this.hasMissedChanges = false;
    if (this.isAtTop) return this.reload();
    const generation = this.generation;
    for (const runId of this.at.keys()) this.changed.add(runId);
    const page = await this.read(null);
    this.hasMissedChanges ||= page === null;
    if (generation === this.generation && page?.runs.some((run) => !this.at.has(run.run_id))) this.announceNewRuns();
    return this.refresh();
  }

  announceNewRuns() {
    this.news.hidden = false;
    this.news.textContent = "Show new runs";
  }

  async refresh() {
    const seen = [...this.rows.keys()].map((place) => this.runs[place]?.run_id).filter((id) => this.changed.has(id));
    const unlisted = [...this.unlisted].slice(-IDS_MAX);
    const generation = this.generation;
    this.hasMissedChanges ||= this.unlisted.size > IDS_MAX;
    this.unlisted.clear();
    if (seen.length) this.put(await this.readSome(seen.slice(0, IDS_MAX)));
    if (!unlisted.length) return;
    const found = (await this.readSome(unlisted)).filter((run) => this.wants(run) && !this.at.has(run.run_id));
    if (!found.length || generation !== this.generation) return;
    if (this.isAtTop) this.prepend(found);
    else this.announceNewRuns();
  }

  async readSome(runIds) {
    const page = await this.request(new URLSearchParams(runIds.map((id) => ["id", id])));
    this.hasMissedChanges ||= page === null;
    return page?.runs ?? [];
  }

  put(runs) {
    for (const run of runs) {
      this.changed.delete(run.run_id);
      const place = this.at.get(run.run_id);
      if (place === undefined) continue;
      this.runs[place] = run;
      this.rows.get(place)?.remove();
      this.rows.delete(place);
    }
    if (runs.some((run) => !this.wants(run))) this.rearrange(this.runs.filter((run) => this.wants(run)));
    else this.draw();
  }

  prepend(found) {
    this.added += found.length;
    if (this.added > MAX_RUNS) {
      this.reload();
      return;
    }
    found.sort((a, b) => b.started_at - a.started_at);
    this.rearrange([...found, ...this.runs]);
  }

  rearrange(runs) {
    this.runs = runs;
    this.at = new Map(runs.map((run, place) => [run.run_id, place]));
    this.clear();
    this.draw();
  }

  wants(run) {
    const { statuses, pipeline, text } = this.filters;
    if (statuses.size && !statuses.has(run.status)) return false;
    if (pipeline ? run.pipeline !== pipeline : isEvaluation(run)) return false;
    return !text || `${run.run_id}\n${run.row_id ?? ""}\n${run.goal}\n${run.error ?? ""}`.toLowerCase().includes(text.toLowerCase());
  }

  // --- rendering ---

  clear() {
    this.focused = document.activeElement?.dataset?.run ?? this.focused; // The next paint restores it.
    for (const row of this.rows.values()) row.remove();
    this.rows.clear();
  }

  draw() {
    if (this.isDrawing) return;
    this.isDrawing = true;
    requestAnimationFrame(() => {
      this.isDrawing = false;
      if (!this.signal.aborted) this.paint();
    });
  }

  paint() {
    const height = this.rowHeight;
    const first = Math.max(0, Math.floor(this.view.scrollTop / height) - AHEAD_ROWS);
    const last = Math.min(this.runs.length, Math.ceil((this.view.scrollTop + this.view.clientHeight) / height) + AHEAD_ROWS);
    this.space.style.height = `${this.runs.length * height}px`;
    for (const [place, row] of this.rows) {
      if (place >= first && place < last) continue;
      row.remove();
      this.rows.delete(place);
    }
    const focused = document.activeElement === document.body ? this.focused : document.activeElement?.dataset?.run;
    this.focused = undefined;
    for (let place = first; place < last; place += 1) {
      if (this.rows.has(place)) continue;
      const row = rowOf(this.runs[place], place);
      row.style.transform = `translateY(${place * height}px)`;
      this.rows.set(place, row);
      this.space.append(row);
      if (focused === this.runs[place].run_id) row.querySelector("a").focus({ preventScroll: true });
    }
    this.view.setAttribute("aria-busy", String(this.loading !== null));
    this.empty.hidden = this.runs.length > 0;
    this.empty.textContent = this.isComplete ? "No matching runs." : "Searching…";
    if (last >= this.runs.length - AHEAD_ROWS) this.more();
  }

  key(event) {
    const step = { ArrowDown: 1, j: 1, ArrowUp: -1, k: -1 }[event.key];
    if (step === undefined || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    const now = document.activeElement?.dataset?.run;
    const place = now === undefined ? Math.ceil(this.view.scrollTop / this.rowHeight) : (this.at.get(now) ?? 0) + step;
    if (place < 0 || place >= this.runs.length) return;
    const top = place * this.rowHeight;
    if (top < this.view.scrollTop) this.view.scrollTop = top;
    else if (top + this.rowHeight > this.view.scrollTop + this.view.clientHeight) this.view.scrollTop = top + this.rowHeight - this.view.clientHeight;
    this.paint();
    this.rows.get(place)?.querySelector("a").focus({ preventScroll: true });
  }
}

function head() {
  return h("div", { class: "run head", "aria-hidden": "true" },
    h("span", { class: "id" }, "run or row"), h("span", { class: "state" }, "status"), h("span", { class: "pipe" }, "pipeline or batch"),
    h("span", { class: "steps" }, "steps"), h("span", { class: "what" }, "goal"), h("span", { class: "why" }, "error or wait"), h("span", { class: "age" }, "age"));
}

function rowOf(run, place) {
  const steps = `${run.committed ?? "?"}/${run.steps}`;
  const why = run.brief_error || (run.waiting_for.length ? `waiting for ${run.waiting_for.map(reason).join("; ")}` : "");
  const row = h("div", { class: "run", role: "listitem" },
    h("a", { class: "id", href: `#/run/${run.run_id}`, "data-run": run.run_id, title: run.run_id }, run.row_id ?? run.run_id),
    h("span", { class: "state" }, badge(run.shown_status)),
    h("span", { class: "pipe", title: run.pipeline }, run.batch ? h("a", { href: `#/batch/${run.batch}` }, run.batch) : run.pipeline),
    h("span", { class: "steps" }, h("progress", { max: run.steps || 1, value: run.committed ?? 0, "aria-hidden": "true" }), ` ${steps}`),
    h("span", { class: "what", title: run.goal }, run.goal),
    h("span", { class: `why${run.error && run.shown_status !== "sent_back" ? " is-bad" : ""}`, title: run.error ?? why }, why),
    h("span", { class: "age" }, ago(run.updated_at)));
  row.place = place;
  return row;
}

function delayed(fn, ms) {
  let timer = 0;
  return () => {
    clearTimeout(timer);
    timer = setTimeout(fn, ms);
  };
}
