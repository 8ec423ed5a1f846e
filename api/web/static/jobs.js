// Job table with live updates. The URL holds its filters, columns and sort order, under the names of GET /v1/jobs.
// A sweep has one row, which the API represents by the first of its matching jobs in the sort order.

import { fill, words } from "./i18n.js";
import { attempt, cell, el, formatDuration, formatGoodput, formatNumber, formatTrainingTime, now, number, patch, poll, progressBar, request, rows, statusBadge, TERMINAL, warnIfStale } from "./muster.js";
import { nameField } from "./batch.js";
import { offerTeams } from "./caller.js";
import { jobCell, listLabels, priorityCell } from "./tables.js";
import { offerExample } from "./example.js";
import { translateMessage } from "./messages.js";
import { titleMetric } from "./metrics.js";
import { offerActions, selected, selectJobs, showSelection } from "./selection.js";
import { siteUrl } from "./urls.js";

const PHASES = ["WAITING", "LAUNCHING", "RUNNING", "REGROUPING", "SUCCEEDED", "FAILED", "CANCELLED"];
const PAGE = 50;
const INPUTS = ["text", "owner", "team"];
const MAIN_METRICS = ["metrics.reward", "metrics.loss"];
const DEFAULTS = {
  sort: ["-created"], group: ["sweep"],
  column: ["phase", ...MAIN_METRICS, "progress", "duration", "owner", "priority", "ranks", "rate", "goodput", "created"],
};
const MINOR_COLUMNS = ["duration", "owner", "priority", "rate", "goodput", "created"];
const emptyCell = () => number("–");
/** `renderSweep` renders a sweep's row, if that differs from the row of its first job. */
const BUILT_IN = new Map(Object.entries({
  phase: { title: words.phase, sort: "phase", render: phaseCell, renderSweep: sweepPhaseCell },
  progress: { title: words.progress, sort: "step", render: progressCell, renderSweep: sweepProgressCell },
  duration: { title: words.took_head, className: "number", render: (job) => number(formatTrainingTime(job)), renderSweep: sweepDurationCell },
  owner: { title: `${words.owner} / ${words.team}`, sort: "owner", render: ownerCell },
  priority: { title: words.priority, render: priorityCell },
  ranks: { title: words.ranks, hint: words.ranks_how, className: "number", render: (job) => number(ranksOf(job)), renderSweep: emptyCell },
  rate: { title: words.rate, className: "number", render: (job) => number(formatNumber(job.steps_per_second)), renderSweep: emptyCell },
  goodput: { title: words.goodput, hint: words.goodput_how, className: "number", render: (job) => number(formatGoodput(job)), renderSweep: emptyCell },
  created: { title: words.created, sort: "created", render: createdCell },
}));
const [DATE, TIME] = ["dateStyle", "timeStyle"].map((style) => new Intl.DateTimeFormat(document.documentElement.lang, { [style]: "short" }));

const view = new URLSearchParams(location.search);
const byId = (name) => document.getElementById(name);
const valuesOf = (key) => (view.has(key) ? view.getAll(key).filter(Boolean) : key === "column" ? listDefaultColumns() : DEFAULTS[key] ?? []);
const dataColumns = () => valuesOf("column").filter((name) => !BUILT_IN.has(name));
const isGrouped = () => valuesOf("group").length > 0 && !view.get("sweep");
const sweepOf = (job) => page.sweeps[job.trial?.sweep];
const listSelectable = () => page.jobs.filter((job) => !sweepOf(job));
const sweepUrl = (job) => siteUrl(`/sweeps/${encodeURIComponent(job.trial.sweep)}`);
let page = { jobs: [], sweeps: {}, suggested_columns: [] }, cursors = [], requestCount = 0, hasOffer = false;

/** Of the main metrics, return only those that a listed job is judged by: its reward if it has one, or else its loss. */
function listDefaultColumns() {
  const used = page.jobs.flatMap(({ metrics }) => MAIN_METRICS.find((name) => Object.hasOwn(metrics, name.slice("metrics.".length))) ?? []);
  return DEFAULTS.column.filter((name) => !MAIN_METRICS.includes(name) || (used.length ? used : ["metrics.loss"]).includes(name));
}

/** Make a button that changes the view. One listener serves them all, because `patch` reuses elements. */
const viewButton = (key, value, text, properties = {}) => el("button", { type: "button", "data-view": key, value, ...properties }, text);
const chip = (key, value, text, isPressed = valuesOf(key).includes(value)) => viewButton(key, value, text, { "aria-pressed": String(isPressed) });

function ranksOf(job) {
  if (TERMINAL.includes(job.phase)) return "–";
  const { min, max, initial } = job.spec.ranks;
  return `${job.ranks}${(max ?? initial) === min ? "" : ` (${min}–${max ?? initial})`}`;
}

function nameCell(job) {
  const made = jobCell(job.id, job.name);
  const labels = listLabels(job);
  if (job.trial) made.lastChild.append(" · ", el("a", { className: "trial", href: sweepUrl(job) }, fill(words.table_trial, job.trial)));
  if (labels.length) made.append(el("div", { className: "labels" }, labels.map((label) => viewButton("label", label, label))));
  if (job.note) made.append(el("small", { className: "why", title: job.note }, job.note));
  return made;
}

function phaseCell(job) {
  const reason = translateMessage(job.reason, job.reason_parts);
  return cell(statusBadge(job), el("small", { className: "why", title: reason }, reason));
}

function progressCell(job) {
  return cell(...progressBar(job), job.seconds_left === null ? null : el("small", {}, fill(words.left, { time: formatDuration(job.seconds_left) })));
}

function createdCell({ created }) {
  const time = new Date(created);
  return cell(el("time", { datetime: created }, DATE.format(time), el("small", {}, TIME.format(time))));
}

const countJobs = (sweep, phases) => phases.reduce((sum, phase) => sum + (sweep.jobs[phase] ?? 0), 0);

function sweepNameCell(sweep, job) {
  const count = countJobs(sweep, Object.keys(sweep.jobs));
  const expand = viewButton("sweep", job.trial.sweep, fill(words.table_show_jobs, { count }), { className: "expand" });
  const best = sweep.best_score === null ? null : el("small", { className: "best" }, `${fill(words.table_best, { metric: titleMetric(sweep.metric) })} `, el("b", {}, formatNumber(sweep.best_score)));
  return el("td", { className: "who" }, el("a", { href: sweepUrl(job) }, sweep.name), el("small", {}, `${words.job_sweep} · `, expand), best);
}

function sweepPhaseCell(sweep) {
  const counts = [...PHASES, "DRAINING"].filter((phase) => sweep.jobs[phase]).map((phase) => fill(words.table_phase_count, { count: sweep.jobs[phase], phase: words[phase] }));
  return cell(statusBadge(sweep), el("small", { className: "why" }, counts.join(" · ")));
}

function sweepProgressCell(sweep) {
  const ended = countJobs(sweep, TERMINAL);
  const count = countJobs(sweep, Object.keys(sweep.jobs));
  const text = fill(words.table_jobs_ended, { ended, count });
  return cell(el("span", { className: "number" }, text), el("progress", { max: count, value: ended, "aria-label": text }));
}

function sweepDurationCell({ started, ended }) {
  if (started === null) return emptyCell();
  return number(formatDuration(Math.max(0, (ended === null ? now() : Date.parse(ended)) - Date.parse(started)) / 1000));
}

/** Show a value of the sweep's first job only if that job is the first by a metric or parameter. Otherwise it is arbitrary. */
function sweepValueCell(job, name) {
  const [sort = ""] = valuesOf("sort");
  if (!sort.includes(".") || job.columns[name] === null) return emptyCell();
  const made = valueCell(job.columns[name]);
  made.append(el("small", {}, fill(words.table_trial, job.trial)));
  return made;
}

function ownerCell(job) {
  return el("td", { className: "name" }, viewButton("owner", job.owner, job.owner), el("small", {}, job.team));
}

function valueCell(value) {
  if (value === null) return number("–");
  const exact = typeof value === "string" ? value : JSON.stringify(value);
  return el("td", { className: "number" }, el("span", { className: "value", title: exact }, typeof value === "number" ? formatNumber(value) : exact));
}

/** Return a column's {title, hint}. Parameters and spec fields keep the names that they have in a job file. */
function titleColumn(column) {
  const name = column.match(/^metrics\.(.+)/)?.[1];
  if (name) return { title: titleMetric(name), hint: fill(words.metric_column, { name }) };
  return { title: column.replace(/^spec\.(shards|shard_batch)$/, (_, field) => nameField(field)) };
}

const describeColumn = (name) => BUILT_IN.get(name) ?? {
  ...titleColumn(name), sort: name, className: "number", render: (job) => valueCell(job.columns[name]), renderSweep: (_sweep, job) => sweepValueCell(job, name),
};

function headerCell({ title, hint, sort, className }) {
  if (!sort) return el("th", { scope: "col", className, title: hint }, title);
  const [current] = valuesOf("sort"), direction = current === sort ? "ascending" : current === `-${sort}` ? "descending" : null;
  return el("th", { scope: "col", className, title: hint, "aria-sort": direction }, viewButton("sort", current === sort ? `-${sort}` : sort, title));
}

function showControls() {
  const phases = PHASES.map((phase) => chip("phase", phase, { WAITING: words.waiting_or_paused, RUNNING: words.running_or_stalled }[phase] ?? words[phase]));
  patch(byId("phases"), [chip("phase", "", words.all, !valuesOf("phase").length), ...phases]);
  const removable = (key, value, label) => viewButton(key, value, `${label} ×`, { "aria-label": fill(words.table_remove_filter, { label }) });
  patch(byId("labels"), [...valuesOf("label").map((label) => removable("label", label, label)), ...valuesOf("sweep").map((sweep) => removable("sweep", "", sweep))]);
  byId("group").checked = isGrouped();
  byId("group").disabled = valuesOf("sweep").length > 0;
  const names = new Set([...BUILT_IN.keys(), ...page.suggested_columns, ...dataColumns()]);
  patch(byId("choices"), [...names].map((name) => chip("column", name, describeColumn(name).title)));
  byId("reset").hidden = !location.search;
}

function showInputs() {
  INPUTS.forEach((key) => { byId(key).value = view.get(key) ?? ""; });
}

/** Mark a row's cells for a phone, where the row is a card. It omits empty values, and the minor ones of the default columns. */
function labelCells(cells) {
  const [, , ...values] = cells;
  valuesOf("column").forEach((name, index) => {
    const isMinor = values[index].textContent === "–" || (!view.has("column") && MINOR_COLUMNS.includes(name));
    Object.assign(values[index].dataset, { column: name, label: describeColumn(name).title });
    values[index].classList.toggle("minor", isMinor);
  });
  return cells;
}

function showTable() {
  const columns = [{ title: words.name, sort: "name", render: nameCell, renderSweep: sweepNameCell }, ...valuesOf("column").map(describeColumn)];
  const checkbox = (label, properties) => cell(el("input", { type: "checkbox", "aria-label": label, ...properties }));
  const buildJobRow = (job) => [checkbox(fill(words.table_select, job), { value: job.id }), ...columns.map(({ render }) => render(job))];
  const buildSweepRow = (job) => [cell(), ...columns.map(({ render, renderSweep }) => (renderSweep ? renderSweep(sweepOf(job), job) : render(job)))];
  const buildRow = (job) => labelCells(sweepOf(job) ? buildSweepRow(job) : buildJobRow(job));
  patch(byId("jobs").tHead.rows[0], [checkbox(words.table_select_page, { id: "select-page" }), ...columns.map(headerCell)]);
  rows("jobs", page.jobs.map(buildRow), page.jobs.map((job) => (sweepOf(job) ? job.trial.sweep : job.id)));
  const isAll = !cursors.length && [...INPUTS, "name", "phase", "label", "sweep"].every((key) => !valuesOf(key).length);
  byId("empty").hidden = page.jobs.length > 0;
  byId("empty").textContent = isAll ? words.no_jobs : words.no_matches;
  byId("example").hidden = !isAll || page.jobs.length > 0;
  if (!byId("example").hidden && !hasOffer) offerExample(byId("example"));
  hasOffer ||= !byId("example").hidden;
  byId("previous").hidden = !cursors.length;
  byId("next").hidden = page.next === null;
}

async function refresh() {
  const query = new URLSearchParams([...view].filter(([key, value]) => value && !["column", "group"].includes(key))), serial = ++requestCount;
  (view.has("column") ? dataColumns() : MAIN_METRICS).forEach((name) => query.append("column", name));
  if (isGrouped()) query.set("group", "sweep");
  query.set("limit", String(PAGE));
  query.set("cursor", cursors.at(-1) ?? "");
  const found = await request(`/v1/jobs?${query}`);
  if (serial !== requestCount) return; // the response may be for an earlier view
  page = found;
  page.jobs.filter((job) => selected.has(job.id)).forEach((job) => selected.set(job.id, job));
  showControls();
  showTable();
  showSelection();
  const live = page.jobs.find((job) => !TERMINAL.includes(job.phase));
  if (live) warnIfStale(live);
}

function openPage(path) {
  cursors = path;
  byId("next").hidden = true; // until the new page's cursor is known
  attempt(refresh);
}

function setView(key, values) {
  view.delete(key);
  values.filter(Boolean).forEach((value) => view.append(key, value));
  if (key in DEFAULTS && !values.length) view.set(key, ""); // unlike an absent parameter, this is not the default
  history.replaceState(null, "", String(view) ? `?${view}` : location.pathname);
  showControls();
  openPage(key === "column" ? cursors : []);
}

/** Add or remove a label filter or a column. A new metric or parameter goes beside the others, where it is in view. */
function toggleValue(key, value) {
  const values = valuesOf(key);
  if (values.includes(value)) return setView(key, values.filter((other) => other !== value));
  const place = key === "column" && !BUILT_IN.has(value) ? values.indexOf(dataColumns().at(-1)) + 1 : values.length;
  return setView(key, [...values.slice(0, place), value, ...values.slice(place)]);
}

byId("main").addEventListener("click", ({ target }) => {
  const key = target.dataset.view;
  if (key === "label" || key === "column") toggleValue(key, target.value);
  else if (key) setView(key, [target.value]);
  if (key === "owner") showInputs();
});
INPUTS.forEach((key) => byId(key).addEventListener("input", ({ target }) => setView(key, [target.value])));
["label", "column"].forEach((key) => byId(key).addEventListener("change", ({ target }) => {
  const value = target.value.trim();
  target.value = "";
  if (value && !valuesOf(key).includes(value)) toggleValue(key, value);
}));
byId("jobs").addEventListener("change", ({ target }) => selectJobs(listSelectable().filter((job) => target.id === "select-page" || job.id === target.value), target.checked));
byId("group").addEventListener("change", ({ target }) => setView("group", target.checked ? ["sweep"] : []));
byId("unfold").addEventListener("click", ({ target }) => { target.ariaExpanded = String(target.ariaExpanded !== "true"); });
byId("previous").addEventListener("click", () => openPage(cursors.slice(0, -1)));
byId("next").addEventListener("click", () => {
  openPage([...cursors, page.next]);
  scrollTo(0, 0);
});
showInputs();
showControls();
offerActions(() => attempt(refresh));
poll(refresh, 1.5);
poll(() => offerTeams(byId("team")).then(showInputs).then(() => "done"), 2);
