// The list of batches, and the page of one batch. The server sorts and pages the rows, so the size of a batch does not matter here.

import { readQuery, writeQuery } from "./address.js";
import { download, get, pause, post, session } from "./api.js";
import { isStalled, keepReading, table } from "./boards.js";
import { courseCharts, courseLegend, courseNote } from "./course.js";
import { ago, ask, badge, count, duration, field, h, keepingFocus, labelOf, loading, money, number, replace, reviewLink, runLink, toast } from "./dom.js";

const STATUSES = ["succeeded", "failed", "cancelled", "waiting", "running", "pending"];
const PAGE_ROWS = 50;
const MAX_SELECTED = 200; // the server's limit for one request
const MAX_COLUMNS = 21; // as many as the server sends for one row
const POLL_MS = 2000;
const IDLE_FACTOR = 10; // Reload after ten times the duration of the last read.
const EXPERIMENT = /--exp-[0-9a-f]{12}$/; // An experiment has no inbox and no audit.
const CAUSE_NAMES = new Map([["", "unknown"], ["drained", "not resumed yet"]]);
const NO_FILTER = { status: null, cause: null, outcome: null, blocked: null, wrong: null };
// The status whose color each outcome has, and its meaning.
const OUTCOMES = {
  passed_at_once: ["succeeded", "The first attempt of every step passed."],
  agreed_by_vote: ["succeeded", "Several voters agreed with the first output."],
  passed_on_retry: ["succeeded", "The first output passed, but needed a retry."],
  corrected: ["running", "A rejected or outvoted output was replaced."],
  accepted_by_human: ["cancelled", "A reviewer chose or corrected the output, or accepted it despite a finding."],
  unmeasured: ["pending", "The row succeeded without a record of how."],
  waiting_for_review: ["waiting", "The row needs a human's decision."],
  failed: ["failed", "The row failed without any effect."],
  failed_after_effect: ["failed", "An effect happened or may have, and was not undone."],
  cancelled: ["pending", "The row was cancelled without any effect."],
  cancelled_after_effect: ["failed", "An effect happened or may have, and was not undone."],
  unfinished: ["pending", "The row is pending, running or waiting for a service."],
};
// What a running batch is limited by, in the words of `agentraft batch status`.
const BOTTLENECKS = {
  ramp_up: "a gradual start",
  overload: "an overloaded service",
  latency: "the speed of replies",
  max_concurrency: "the limit on parallel rows",
  effects: "the limit for rows with effects",
  input: "the reading of the input",
  canary: "the trial of the first rows",
  budget: "the budget",
  resources: "a lack of machines",
  provider_jobs: "the provider's jobs",
  outage: "an unavailable service",
};
const UNSUCCESSFUL = ["failed", "cancelled", "waiting"];
const SORTS = { position: "#", id: "id", status: "status", attempts: "attempts", cost: "cost", seconds: "time" };
const ACTIONS = {
  retry: { label: "Retry", done: "Queued", statuses: ["failed", "cancelled", "waiting"], about: "Committed steps are kept, and no effect runs twice. An output or question that waits for a human is discarded." },
  accept: { label: "Accept", done: "Accepted", statuses: ["waiting"], about: "The outputs and step starts that these rows are waiting on are accepted. This page may show only the beginning of an output. Disagreements and questions are skipped. So are outputs with a finding, unless you select all rows of their cause and give a note." },
  cancel: { label: "Cancel", done: "Cancelled", statuses: ["pending", "running", "waiting"], about: "Effects that have happened are not undone. An open question about an effect leaves the inbox, although that effect may have happened. A cancelled row can be retried." },
};

export async function batchesPage(main, signal) {
  const board = h("div", {}, loading());
  replace(main, h("section", { class: "card batches", "aria-label": "Batches" }, h("h1", {}, "Batches"), board));
  await keepReading("/v1/batches", signal, (batches) => keepingFocus(board, () => replace(board, batches.length ? table(
    ["batch", "pipeline", "state", "progress", "rows", "failed", "waiting", "cost", "updated"],
    batches.map((one) => [
      h("a", { href: `#/batch/${one.name}`, "data-key": one.name }, one.name), one.pipeline, stateBadge(one), meter(one), doneOf(one),
      number(one.failed), number(one.waiting), costOf(one.cost) + estimateNote(one), `${ago(one.updated_at)} ago`,
    ])) : h("p", { class: "empty" }, "No batches yet. Start one with ", h("code", {}, "agentraft batch run"), "."))));
}

export async function batchPage(main, signal, name) {
  const path = `/v1/batches/${encodeURIComponent(name)}`;
  replace(main, loading());
  await new BatchPage(main, signal, path, await get(path, signal)).follow();
}

class BatchPage {
  constructor(main, signal, path, batch) {
    Object.assign(this, { signal, path, batch });
    const query = readQuery();
    this.filter = { ...Object.fromEntries(Object.keys(NO_FILTER).map((name) => [name, query.get(name)])), id: query.get("id") ?? "" };
    for (const flag of ["blocked", "wrong"]) this.filter[flag] &&= true;
    this.order = { sort: query.get("sort") in SORTS ? query.get("sort") : "position", descending: query.has("descending") };
    this.cursors = query.getAll("after"); // The `after` cursor of each page except the first.
    this.page = { rows: [], next: null };
    this.groups = { causes: [], other_rows: 0, interrupted_rows: 0 };
    this.selected = new Map(); // position -> the row as it was displayed when it was selected
    this.selectsAll = false; // every row that matches the filter, on all pages
    this.expanded = new Set();
    this.isActing = false;
    this.isOffline = false;
    this.causesDueAt = 0;
    this.head = h("section", { class: "card", "aria-label": "Progress" });
    this.chart = h("section", { class: "card", id: "verification", "aria-label": "Verification" });
    this.course = h("section", { class: "card", id: "course", "aria-label": "Results over time" }, loading());
    this.causes = h("section", { class: "card", id: "causes", "aria-label": "Causes" }, loading());
    this.chips = h("div", { class: "chips", role: "group", "aria-label": "Status" });
    this.sorter = h("select", { class: "sorter", "aria-label": "Order", onchange: () => this.sortBy(...this.sorter.value.split(" ")) },
      Object.entries(SORTS).flatMap(([sort, label]) => ["ascending", "descending"].map((way) => h("option", { value: `${sort} ${way}` }, `${sort === "position" ? sort : label}, ${way}`))));
    this.search = h("input", { type: "search", id: "search", placeholder: "exact id", "aria-label": "Find a row by its id", onchange: () => this.show({ id: this.search.value }) });
    this.sorter.value = `${this.order.sort} ${this.order.descending ? "descending" : "ascending"}`;
    this.search.value = this.filter.id;
    this.tools = h("div", { class: "row selection" });
    this.rows = h("div", { class: "scroll", id: "rows" }, loading());
    this.pager = h("div", { class: "row end" });
    replace(main, h("p", { class: "crumb" }, h("a", { href: "#/batches" }, "← Batches")), this.head, h("div", { class: "panels" }, this.course, this.causes),
      h("section", { class: "card", "aria-label": "Rows" }, h("div", { class: "filters" }, this.chips, this.sorter, this.search), this.tools, this.rows, this.pager), this.chart);
    document.title = `${batch.name} · AgentRaft`;
    this.drawHead();
  }

  async follow() {
    await Promise.all([this.readCourse(), this.readRows(), this.readCauses()]);
    let dueAt = 0;
    let shownAt = this.batch.updated_at;
    while (!this.signal.aborted) {
      const startedAt = performance.now();
      const isDue = startedAt >= dueAt && !this.isActing;
      try {
        this.batch = { ...await get(`${this.path}?refresh=${isDue}`, this.signal), ...(!isDue && { decided: this.batch.decided }) };
        this.isOffline = false;
        this.drawHead();
        this.drawCauses();
        if (this.batch.updated_at !== this.chartedAt) await this.readCourse();
        if (isDue && this.batch.updated_at !== shownAt || (!this.areCausesCurrent || this.mayOwnerHaveChanged) && startedAt >= this.causesDueAt) await this.readCauses();
        if (isDue && this.batch.updated_at !== shownAt && !this.selected.size && !this.reading) { // selected rows must not move
          shownAt = this.batch.updated_at;
          await this.readRows({ isQuiet: true });
        }
        if (isDue) dueAt = performance.now() + IDLE_FACTOR * (performance.now() - startedAt);
      } catch (error) {
        if (this.signal.aborted) return;
        if (error.status === 401 || error.status === 404) throw error;
        if (!this.isOffline) toast(error.message, "bad");
        this.isOffline = true;
        this.drawHead();
      }
      await pause(POLL_MS, this.signal);
    }
  }

  async readCourse() {
    const { updated_at: at, cost } = this.batch;
    const { periods } = await get(`${this.path}/course`, this.signal);
    this.chartedAt = at;
    replace(this.course, h("div", { class: "row" }, h("h2", { class: "grow" }, "Results over time"), periods.length > 0 && courseLegend()), courseCharts(periods, cost), periods.length > 0 && courseNote());
  }

  async changePause(action) {
    const about = "No further rows start. The rows in progress end, and then the program that runs the batch stops. Run it again to continue. Nothing is lost.";
    if (action === "pause" && !await ask(`Pause ${this.batch.name}?`, h("p", {}, about), { yes: "Pause", no: "Back" })) return;
    try {
      this.batch = await post(`${this.path}/${action}`, {});
      this.drawHead();
    } catch (error) {
      toast(error.message, "bad");
    }
  }

  // Whether the panel of causes has as many rows as the counts above it.
  get areCausesCurrent() {
    const listed = this.groups.causes.reduce((sum, { rows }) => sum + rows, this.groups.other_rows);
    return listed === UNSUCCESSFUL.reduce((sum, status) => sum + this.batch[status], 0);
  }

  // The end of a process changes no counter. A paused batch may still be finishing its rows.
  get mayOwnerHaveChanged() {
    return this.groups.interrupted_rows !== (this.batch.state === "running" ? 0 : this.batch.running);
  }

  async readCauses() {
    const { interrupted_rows: before } = this.groups;
    const startedAt = performance.now();
    this.groups = await get(`${this.path}/causes`, this.signal);
    this.causesDueAt = performance.now() + IDLE_FACTOR * (performance.now() - startedAt); // The server scans the rows.
    if (before !== this.groups.interrupted_rows && this.page.rows.length) this.drawRows();
    this.drawCauses();
  }

  async readRows({ isQuiet = false } = {}) {
    this.reading?.abort();
    const reading = this.reading = new AbortController();
    const signal = AbortSignal.any([this.signal, reading.signal]);
    const given = { ...this.filter, id: this.filter.id || null, ...this.order, after: this.cursors.at(-1) ?? null, limit: PAGE_ROWS };
    const { sort, descending } = this.order;
    if (!isQuiet && !signal.aborted) writeQuery({ ...this.filter, sort: sort !== "position" && sort, descending, after: this.cursors });
    if (!isQuiet) this.rows.setAttribute("aria-busy", "true");
    try {
      this.page = await get(`${this.path}/rows?${new URLSearchParams(Object.entries(given).filter(([, value]) => value !== null))}`, signal);
    } catch (error) {
      if (signal.aborted) return;
      toast(error.message, "bad");
    }
    this.reading = null;
    this.rows.removeAttribute("aria-busy");
    this.drawRows();
  }

  show(filter) {
    Object.assign(this.filter, "status" in filter ? NO_FILTER : {}, filter);
    this.cursors = [];
    this.clearSelection();
    this.drawHead();
    this.drawCauses();
    this.readRows();
  }

  sortBy(sort, way) {
    this.order = { sort, descending: way === "descending" };
    this.sorter.value = `${sort} ${way}`;
    this.cursors = [];
    this.readRows();
  }

  clearSelection() {
    this.selected.clear();
    this.selectsAll = false;
    this.drawTools();
  }

  // The number of rows that match the filter, or null if it is unknown.
  get matching() {
    const { status, cause, outcome, blocked, wrong, id } = this.filter;
    if (id || wrong) return null;
    if (outcome) return this.batch.outcomes[outcome];
    if (blocked) return this.batch.blocked_rows;
    if (cause !== null) return this.groups.causes.find((one) => one.status === status && one.cause === cause)?.rows ?? null;
    return status ? this.batch[status] : this.batch.total;
  }

  // A row runs only while a process owns it.
  nameOf(status) {
    return status === "running" && this.groups.interrupted_rows > 0 ? "interrupted" : status;
  }

  drawHead() {
    const { batch } = this;
    const budget = [batch.budget_usd !== null && `$${number(batch.budget_usd, 4)}`, batch.budget_tokens !== null && count(batch.budget_tokens, "token")];
    const facts = [
      ["Rows ended", doneOf(batch)], ["Limited by", BOTTLENECKS[batch.bottleneck]], ["Time left", batch.eta_s !== null && `about ${duration(batch.eta_s)}`],
      ["Rate", batch.state === "running" && `${number(batch.rows_per_s, 1)} rows/s`], ["Cost", money(batch.cost) + estimateNote(batch)], ["Tokens", number(batch.cost.tokens) + estimateNote(batch)],
      ["Budget", budget.filter(Boolean).join(", ")], ["Changed inputs", batch.input_changed && number(batch.input_changed)], ["Stale rows", batch.stale && number(batch.stale)], ["Pipeline", batch.pipeline],
    ];
    const isIdle = batch.state === "paused" || batch.state === "interrupted";
    keepingFocus(this.head, () => replace(this.head, h("div", { class: "row" }, h("h1", {}, batch.name), stateBadge(batch),
      !EXPERIMENT.test(batch.name) && [
        batch.waiting > batch.decided && batch.outcomes.waiting_for_review > 0 && h("a", { href: reviewLink({ batch: batch.name }), id: "review" }, "Review the waiting rows"),
        batch.succeeded > 0 && h("a", { href: `#/audit/${batch.name}`, id: "audit" }, "Audit the outputs"),
        batch.done + batch.waiting > 0 && h("a", { href: `#/compare/${batch.name}`, id: "compare" }, "Compare versions"),
      ],
      h("span", { class: "grow" }),
      session.may("operate") && batch.state === "running" && h("button", { type: "button", id: "pause", class: "main", onclick: () => this.changePause("pause") }, "Pause"),
      session.may("operate") && batch.pause_kind === "manual" && h("button", { type: "button", id: "unpause", onclick: () => this.changePause("unpause") }, "End the pause"),
      [["download-excel", "xlsx", "Download Excel"], ["download", "csv", "Download CSV"]].map(([id, format, label]) =>
        h("button", { type: "button", id, onclick: () => download(`${this.path}/export?format=${format}`, `${batch.name}.${format}`).catch((error) => toast(error.message, "bad")) }, label))), meter(batch),
      h("dl", { class: "overview" }, facts.filter(([, value]) => value).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value)))),
      batch.decided > 0 && batch.state !== "running" && h("p", { class: "notice", role: "status" }, `Decided, but not applied yet: ${count(batch.decided, "row")}. If this number stays, run the batch's program again.`),
      this.isOffline && h("p", { class: "notice warning", id: "offline", role: "status" }, "This page is not current, because the server does not respond. It keeps trying."),
      isStalled(batch) && h("p", { class: "notice warning", id: "stall", role: "status" }, batch.reason),
      batch.jobs.map((job) => h("p", { class: "notice job", role: "status" }, `Job ${job.id ?? "without an id"} of ${job.model} is ${job.state}: ${count(job.rows, "row")}, submitted ${duration(job.age_s)} ago.`)),
      batch.collection !== "" && h("p", { class: "notice", id: "collection" }, batch.collection),
      batch.warnings.map((warning) => h("p", { class: "notice warning", role: "status" }, warning)),
      isIdle && h("p", { class: "notice", role: "status" }, batch.reason || "Rows remain, and no process is running this batch.", batch.pause_kind === "manual" ? " " : h("br"),
        "To continue, repeat the command or the program that started the batch.")));
    keepingFocus(this.chips, () => replace(this.chips, STATUSES.filter((status) => batch[status] || status === this.filter.status).map((status) => h("button", {
      type: "button", class: `chip is-${status}`, "data-key": status, "aria-pressed": String(status === this.filter.status),
      onclick: () => this.show({ status: status === this.filter.status && this.filter.cause === null ? null : status, cause: null }),
    }, `${number(batch[status])} ${this.nameOf(status)}`)), batch.succeeded > 0 && h("button", {
      type: "button", class: "chip is-failed", "data-key": "wrong", title: "The rows whose output differs from their right answer, or was labelled as wrong", "aria-pressed": String(Boolean(this.filter.wrong)),
      onclick: () => this.show({ ...NO_FILTER, wrong: this.filter.wrong ? null : true }),
    }, "known to be wrong")));
    this.drawChart();
  }

  drawChart() {
    const { outcomes, blocked_rows: blockedRows, blocked_actions: blockedActions } = this.batch;
    const total = Math.max(1, Object.values(outcomes).reduce((sum, rows) => sum + rows, 0));
    const bar = (key, value, name, rows, color, about) => {
      const isShown = this.filter[key] === value;
      const fill = h("span");
      const percent = (100 * rows) / total;
      fill.style.width = `${percent}%`;
      return (rows > 0 || isShown) && h("button", {
        type: "button", class: `outcome is-${color}`, "data-key": name, "aria-pressed": String(isShown),
        onclick: () => this.show({ ...NO_FILTER, [key]: isShown ? null : value }),
      }, h("span", {}, spaced(name)), h("strong", {}, number(rows)), h("span", { class: "meter" }, rows > 0 && fill),
      h("span", { class: "dim share" }, `${rows && percent < 0.1 ? "<0.1" : rows < total && percent > 99.9 ? ">99.9" : number(percent, 1)} %`), h("span", { class: "dim about" }, about));
    };
    keepingFocus(this.chart, () => replace(this.chart, h("h2", {}, "What verification did"),
      Object.entries(outcomes).map(([name, rows]) => bar("outcome", name, name, rows, ...OUTCOMES[name])).filter(Boolean),
      bar("blocked", true, "with_blocked_actions", blockedRows, "waiting", `${count(blockedActions, "action")} did not run. These rows also count above.`)));
  }

  drawCauses() {
    const { causes, other_rows: others, interrupted_rows: interrupted } = this.groups;
    const item = ({ status, cause, rows, example }) => {
      const isShown = status === this.filter.status && cause === this.filter.cause;
      return h("li", {}, h("button", {
        type: "button", class: "cause", "data-key": `${status} ${cause}`, "aria-pressed": String(isShown),
        onclick: () => this.show(isShown ? { status: null, cause: null } : { status, cause }),
      }, h("strong", { class: "amount" }, number(rows)), h("span", { class: "name" }, CAUSE_NAMES.get(cause) ?? cause), badge(status), h("span", { class: "dim example", title: example }, example)),
      isShown && h("p", { class: "notice" }, example));
    };
    const scrolled = this.causes.querySelector("ul")?.scrollTop ?? 0;
    keepingFocus(this.causes, () => replace(this.causes, h("h2", {}, "Why rows have not succeeded"), h("ul", { class: "causes" }, causes.map(item)),
      isStalled(this.batch) && h("p", { class: "notice" }, this.batch.reason),
      interrupted > 0 && h("p", { id: "interrupted" }, `${count(interrupted, "row")} stopped with the process that ran the batch. Run it again to continue.`),
      !causes.length && !interrupted && !isStalled(this.batch) && (this.areCausesCurrent ? h("p", { class: "empty" }, "No row has failed or waits.") : loading()),
      others > 0 && h("p", { class: "dim" }, `${count(others, "row")} with other causes`)));
    this.causes.querySelector("ul").scrollTop = scrolled;
  }

  drawRows() {
    const { next } = this.page;
    const hasResults = this.page.rows.some((row) => row.output && !row.earlier_step);
    const rows = hasResults ? this.page.rows.map(withoutEarlierOutput) : this.page.rows;
    const all = h("input", { type: "checkbox", id: "select-page", "aria-label": "Select the rows of this page", onchange: () => this.select(rows, all.checked) });
    all.checked = rows.every((row) => this.isSelected(row));
    const names = (part) => [...new Set(rows.flatMap((row) => Object.keys(row[part] ?? {})))].slice(0, MAX_COLUMNS);
    const repeatsId = (name) => rows.every((row) => !row.inputs || row.inputs[name] === row.id || !row.inputs[name]);
    this.columns = { inputs: names("inputs").filter((name) => !repeatsId(name)), output: names("output"), hasAnswers: rows.some((row) => row.answer), hasNotes: rows.some((row) => notesOf(row).length) };
    const titles = [...this.columns.inputs, ...this.columns.output.map((name) => name || "output"), ...(this.columns.hasAnswers ? ["right answer"] : []), ...(this.columns.hasNotes ? ["notes"] : [])];
    const header = h("tr", {}, session.may("operate") && h("th", { class: "pick" }, h("label", {}, all, h("span", {}, " Select this page"))), ["position", "id", "status"].map((sort) => this.sortHeader(sort)),
      titles.map((name) => h("th", { scope: "col" }, labelOf(name))), ["attempts", "cost", "seconds"].map((sort) => this.sortHeader(sort)));
    keepingFocus(this.rows, () => replace(this.rows, rows.length
      ? h("table", { class: "rows" }, h("thead", {}, header), h("tbody", {}, rows.map((row) => this.row(row))))
      : h("p", { class: "empty" }, this.filter.status === "pending" ? "The pending rows have not been read from the input yet." : this.filter.wrong ? "No output is known to be wrong. Right answers come from an answer column, an audit or a review." : "No rows match.")));
    const first = this.cursors.length * PAGE_ROWS;
    const turn = (change) => async () => { if (!this.reading) { change(); await this.readRows(); this.tools.parentElement.scrollIntoView(); } };
    keepingFocus(this.pager, () => replace(this.pager,
      rows.length > 0 && h("span", { class: "dim", id: "range" }, `${number(first + 1)} to ${number(first + rows.length)}${this.matching === null ? "" : ` of ${number(this.matching)}`}`),
      rows.length > 0 && next === null && this.batch.state !== "finished" && first + rows.length < this.matching && h("span", { class: "dim" }, "The other rows have not been read from the input yet."),
      h("button", { type: "button", id: "previous", disabled: !this.cursors.length, onclick: turn(() => this.cursors.pop()) }, "Previous"),
      h("button", { type: "button", id: "next", disabled: next === null, onclick: turn(() => this.cursors.push(next)) }, "Next")));
    this.drawTools();
  }

  sortHeader(sort) {
    const way = this.order.sort === sort ? (this.order.descending ? "descending" : "ascending") : null;
    const next = { ascending: "descending", descending: "ascending" }[way] ?? (sort === "position" || sort === "id" ? "ascending" : "descending");
    return h("th", { scope: "col", class: sort, "aria-sort": way },
      h("button", { type: "button", class: "plain", id: `sort-${sort}`, onclick: () => this.sortBy(sort, next) }, labelOf(SORTS[sort]), { ascending: " ↑", descending: " ↓" }[way]));
  }

  row(row) {
    const label = row.id ?? "no id";
    const box = h("input", { type: "checkbox", id: `select-${row.position}`, "aria-label": `Select ${label}`, onchange: () => this.select([row], box.checked) });
    box.checked = this.isSelected(row);
    const valueCell = (kind, name, text) => h("td", { class: kind, "data-name": labelOf(name) }, text && h("bdi", {}, text));
    const isOpen = this.expanded.has(row.position);
    const toggle = () => { if (!this.expanded.delete(row.position)) this.expanded.add(row.position); this.drawRows(); };
    const cell = (name, ...content) => h("td", { class: name }, content);
    return h("tr", { "data-position": row.position, class: `${box.checked ? "is-selected" : ""} ${isOpen ? "" : "is-compact"}` },
      session.may("operate") && cell("pick", box), cell("position dim", h("button", {
        type: "button", class: "plain", id: `expand-${row.position}`, "aria-label": `Details of ${label}`, "aria-expanded": String(isOpen), onclick: toggle,
      }, `${number(row.position)} ${isOpen ? "▾" : "▸"}`)),
      h("th", { scope: "row", class: "id" }, row.run_id ? h("a", { href: runLink(row.run_id), "data-key": row.run_id }, label) : label),
      cell("status", row.outcome === "unfinished" ? badge(this.nameOf(row.status)) : h("span", { class: `badge is-${OUTCOMES[row.outcome][0]}`, title: row.accepted }, spaced(row.outcome)),
        row.status === "succeeded" && h("a", { class: "correct meta", href: `#/result/${row.run_id}` }, session.may("overrule") ? "Edit" : "View"),
        row.status === "failed" && row.run_id && session.may("operate") && h("a", { class: "complete meta", href: `#/result/${row.run_id}` }, "Complete"),
        row.blocked_actions > 0 && h("span", { class: "dim" }, ` ${number(row.blocked_actions)} blocked`), row.input_changed && h("div", { class: "dim" }, "input changed"), row.outdated && h("div", { class: "dim" }, "exports an outdated result")),
      this.columns.inputs.map((name) => valueCell("given", name, row.inputs?.[name])),
      this.columns.output.map((name) => valueCell("result", name, row.disputed.includes(name) ? h("span", { class: "badge is-waiting" }, "disputed") : row.output?.[name])),
      this.columns.hasAnswers && valueCell("result answer", "right answer", answerOf(row)),
      this.columns.hasNotes && valueCell("result dim", "", notesOf(row).join("\n")),
      cell("attempts", number(row.attempts)), cell("cost", money(row.cost), isOpen && h("div", { class: "dim" }, count(row.cost.tokens, "token"))),
      cell("seconds", row.attempts ? duration(row.cost.seconds) : ""));
  }

  isSelected(row) {
    return this.selectsAll || this.selected.has(row.position);
  }

  select(rows, isChecked) {
    if (this.selectsAll) { // The server can act on all matching rows, but not on all except some.
      toast("Single rows cannot be taken out of all matching rows. Clear the selection first.");
      this.drawRows();
      return;
    }
    for (const row of rows) {
      if (!isChecked) this.selected.delete(row.position);
      else if (this.selected.size < MAX_SELECTED) this.selected.set(row.position, row);
    }
    if (isChecked && !rows.every((row) => this.isSelected(row))) toast(`At most ${MAX_SELECTED} rows can be selected one by one. Filter by status to select more.`);
    this.drawRows();
  }

  // The selected rows to which an action applies.
  targets(action) {
    const isUndecided = (row) => action === "accept" && row.digest !== null;
    return [...this.selected.values()].filter((row) => ACTIONS[action].statuses.includes(row.status) || isUndecided(row));
  }

  amount(action) {
    if (!this.selectsAll) return this.targets(action).length;
    return ACTIONS[action].statuses.includes(this.filter.status) || this.targets(action).length ? this.matching ?? 0 : 0;
  }

  drawTools() {
    const size = this.selectsAll ? this.matching ?? 0 : this.selected.size;
    const offersAll = (size > 0 || !this.page.rows.length) && !this.selectsAll && this.filter.status !== null && this.matching > size;
    this.tools.hidden = !session.may("operate") || this.batch.collection !== "";
    keepingFocus(this.tools, () => replace(this.tools, h("span", { class: "dim", id: "selected", role: "status" }, `${number(size)} selected`),
      offersAll && h("button", { type: "button", class: "plain", id: "select-all", onclick: () => { this.selectsAll = true; this.drawRows(); } }, `Select all ${number(this.matching)}`),
      size > 0 && h("button", { type: "button", class: "plain", id: "clear", onclick: () => { this.clearSelection(); this.drawRows(); } }, "Clear"),
      h("span", { class: "grow" }),
      h("span", { class: "row" }, Object.entries(ACTIONS).map(([action, { label }]) => h("button", {
        type: "button", id: action, class: action === "cancel" ? "danger" : null, disabled: this.isActing || !this.amount(action), onclick: () => this.act(action),
      }, label)))));
  }

  async act(action) {
    const { label, about } = ACTIONS[action];
    const targets = this.targets(action);
    const body = this.selectsAll ? { status: [this.filter.status], cause: this.filter.cause } : { positions: targets.map((row) => row.position) };
    const amount = count(this.amount(action), "row");
    const values = await ask(`${label} ${amount}?`, [
      h("p", {}, about), this.selectsAll && h("p", {}, "This includes the matching rows on other pages, and rows that match by the time they are reached."),
      action === "accept" && field("Note", h("input", { type: "text", name: "note", maxlength: 2000 })),
    ].filter(Boolean), { yes: `${label} ${amount}`, no: "Back", danger: action === "cancel" });
    if (!values) return;
    if (action === "accept") Object.assign(body, values, this.selectsAll ? {} : { digests: targets.map((row) => row.digest).filter(Boolean) });
    this.isActing = true;
    this.drawTools();
    try {
      await this.send(action, body);
      this.batch = await get(`${this.path}?refresh=true`, this.signal);
      await this.readCauses();
    } catch (error) {
      if (!this.signal.aborted) toast(error.message, "bad");
    }
    this.isActing = false;
    this.show({});
  }

  async send(action, body) {
    let [changed, skipped, reason] = [0, 0, ""];
    try {
      for (let start = 0; start !== null;) {
        const result = await post(`${this.path}/${action}`, { ...body, start });
        changed += result.rows;
        skipped += result.skipped.length;
        reason ||= result.skipped[0]?.reason ?? "";
        start = result.next;
        this.tools.firstChild.textContent = `${number(changed + skipped)} done`;
      }
    } finally {
      if (changed || !skipped) toast(`${ACTIONS[action].done} ${count(changed, "row")}.`);
      if (skipped) toast(`${count(skipped, "row")} did not change. ${skipped > 1 ? "The first reason: " : ""}${reason}`, "bad");
    }
  }
}

// One segment for each status. The content security policy allows no style attribute, but it allows the style object.
function meter(batch) {
  const total = Math.max(1, STATUSES.reduce((sum, status) => sum + batch[status], 0));
  return h("div", { class: "meter", role: "progressbar", "aria-label": "Rows ended", "aria-valuemax": batch.total, "aria-valuenow": batch.total === null ? null : batch.done },
    STATUSES.filter((status) => status !== "pending" && batch[status]).map((status) => {
      const part = h("span", { class: `is-${status}`, title: `${number(batch[status])} ${status}` });
      part.style.width = `${(100 * batch[status]) / total}%`;
      return part;
    }));
}

// Move the output of an earlier step to the notes, because its columns would be blank in all other rows.
function withoutEarlierOutput(row) {
  if (!row.earlier_step) return row;
  const fields = Object.entries(row.output).map(([name, text]) => [name, row.disputed.includes(name) ? "disputed" : text].filter(Boolean).join(": "));
  return { ...row, output: null, disputed: [], preview: `${row.earlier_step} › ${fields.join(", ")}` };
}

function answerOf({ answer }) {
  const fields = Object.entries(answer ?? {});
  return fields.map(([name, text]) => (fields.length > 1 ? `${name}: ${text}` : text)).join("\n");
}

function notesOf(row) {
  return [row.preview, !row.disputed.length && row.reason, ...row.effects.map((effect) => `effect: ${effect}`)].filter(Boolean);
}

function spaced(name) {
  return name.replaceAll("_", " ");
}

function doneOf(batch) {
  return `${number(batch.done)} of ${batch.total === null ? "an unknown number" : number(batch.total)}`;
}

function stateBadge(batch) {
  return isStalled(batch) ? h("span", { class: "badge is-waiting" }, "stalled") : badge(batch.state);
}

function estimateNote(batch) {
  return batch.is_cost_estimated ? " (partly estimated)" : "";
}

function costOf(cost) {
  return cost.tokens ? `${money(cost)}, ${count(cost.tokens, "token")}` : money(cost);
}
