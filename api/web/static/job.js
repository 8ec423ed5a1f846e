// Job page: polls and renders status, ranks, events, logs, metrics and checkpoints.

import { showExportWarnings } from "./export_warnings.js";
import { fill, words } from "./i18n.js";
import { attempt, cell, copyText, el, formatNumber, number, patch, poll, request, rows, statusBadge, statusOf, TERMINAL, timestamp, warnIfStale } from "./muster.js";
import { drawCharts, loadCurves, refreshSources } from "./job_charts.js";
import { onSourceChoice } from "./sources.js";
import { fillLayouts, offerLayouts } from "./layouts.js";
import { refreshAnswers } from "./answers.js";
import { isReproducible, refreshReplays } from "./diagnosis.js";
import { showProfile } from "./profile.js";
import { showRanks } from "./ranks.js";
import { hasRollouts, refreshRollouts } from "./rollouts.js";
import { sanitize, translateMessage } from "./messages.js";
import { findUserFrame, markAnomalies, marks } from "./history.js";
import { showSummary } from "./job_summary.js";
import { drawTimeline } from "./timeline.js";
import { showChartOptions } from "./view.js";
import { showActions } from "./actions.js";
import { describeSpec } from "./batch.js";
import { isPlainScript, readScriptEvents } from "./scripts.js";
import { siteUrl } from "./urls.js";

const byId = (name) => document.getElementById(name);
const id = byId("job").dataset.job;
const path = `/v1/jobs/${encodeURIComponent(id)}`;
const MAX_LINES = 2000;
const MAX_EVENTS = 1000;
const ENDED_POLL_SECONDS = 5;
let job = null, isGone = false, isQuiet = false, lastEventId = 0, generations = [], drills = [], profiles = [], hasCheckpoint = false;
const anomalies = [];
let lastLogId = 0, searches = 0, isReading = false, adviceKey = "[]", formatsKey = null;
let hasCurves = false, hasAllEvents = false, announceHistory = null;
/** Resolves once the charts can have their markers, which come from the generations and the events. */
const historyLoaded = new Promise((resolve) => { announceHistory = resolve; });

const isOver = () => TERMINAL.includes(job.phase);
const tracebackOf = () => sanitize(job.failure?.traceback ?? "");
const bestStep = () => job.result?.best?.step ?? job.metrics.best_step;

/** Show a failure's message, the user's own line and the traceback, instead of the job's reason. */
function showFailure() {
  const hasFailed = job.phase === "FAILED";
  byId("failure").hidden = !hasFailed;
  byId("reason").hidden = hasFailed;
  if (!hasFailed || byId("failure").childElementCount) return;
  const traceback = tracebackOf();
  const frame = findUserFrame(traceback);
  const own = job.failure?.kind === "STARTUP" ? null : frame; // then the node, the storage or Muster is the cause
  // A process that exits or crashes leaves only its last lines.
  const isStack = frame || job.failure?.kind === "HANG" || /^Traceback|^ +File "/m.test(traceback);
  patch(byId("failure"), [
    el("h2", {}, words.why_failed), el("pre", { className: "bad" }, translateMessage(job.reason, job.reason_parts)),
    own ? el("p", {}, fill(words.own_line, own)) : null,
    own?.code ? el("pre", { className: "own" }, own.code) : null,
    traceback ? el("details", { open: !own }, el("summary", {}, isStack ? words.traceback : words.last_output), el("pre", { tabindex: "0" }, traceback)) : null,
  ]);
}

/** Keep the stack traces that the events have recorded since the job last trained. */
function collectStacks(events) {
  for (const { kind, text, text_parts: parts } of events) {
    if (["TROUBLE_OVER", "RUNNING"].includes(kind)) byId("stacks").replaceChildren();
    if (kind !== "EVIDENCE") continue;
    const [title, ...stack] = translateMessage(text, parts).split("\n");
    byId("stacks").append(el("details", { open: !byId("stacks").childElementCount }, el("summary", {}, title), el("pre", { tabindex: "0" }, stack.join("\n"))));
  }
}

function show(found) {
  job = found;
  document.title = `${job.name} · ${words[statusOf(job)]} · Muster`;
  patch(byId("name"), [job.name, " ", statusBadge(job)]);
  patch(byId("reason"), [translateMessage(job.reason, job.reason_parts)]);
  byId("reason").classList.toggle("caution", job.is_stalled);
  byId("stall").hidden = !job.is_stalled || !byId("stacks").childElementCount;
  showActions(byId("actions"), job, { path, hasCheckpoint, show, latest: () => job, followReplays });
  offerLayouts(job);
  showSummary(job, drills);
  showFailure();
  byId("spec").textContent = JSON.stringify(describeSpec(job.spec), null, 2);
  warnIfStale(job);
}

/** Append to a list, keep its newest `limit` items, and follow the end if it was scrolled there. */
function append(list, made, limit) {
  if (!made.length) return;
  const isAtEnd = list.scrollHeight - list.scrollTop - list.clientHeight < 40;
  list.append(...made);
  while (list.childElementCount > limit) list.firstElementChild.remove();
  if (isAtEnd) list.scrollTop = list.scrollHeight;
}

async function refreshJob() {
  // After a long poll times out, request a full response: a 304 does not carry the controller's last update time.
  const isWaiting = job !== null && !isQuiet;
  const found = await request(`${path}?wait=${isWaiting ? 10 : 0}`, { headers: isWaiting ? { "If-None-Match": `"${job.etag}"` } : {} });
  isQuiet = found === null;
  if (found) show(found);
  return isOver() ? "done" : null;
}

/** Render an event's first line. Further lines are collapsible, unless they repeat the traceback above. */
function eventOf(item) {
  const [first, ...rest] = translateMessage(item.text, item.text_parts).split("\n"), more = rest.join("\n").trim();
  const isAbove = more && tracebackOf().includes(more.slice(-200));
  const text = more && !isAbove ? el("details", {}, el("summary", {}, first), el("pre", {}, more)) : isAbove ? first.replace(/[:：]$/, "") : first;
  return el("li", {}, timestamp(item.at), el("b", {}, translateMessage(item.kind)), el("span", {}, text));
}

/** Return whether a drill's verdict is pending. Its baseline run may finish long after the job. */
const isPending = (drill) => drill.ended === null || (drill.twin !== null && drill.equals_twin === null && !drill.isIncomparable);

/** Return a job, or null if it does not exist. */
async function findJob(jobId) {
  try {
    return await request(`/v1/jobs/${encodeURIComponent(jobId)}`);
  } catch (error) {
    if (error.status !== 404) throw error;
    return null;
  }
}

/** Flag a drill as incomparable if the job or its baseline run ended without weights, or the latter was deleted. */
async function checkBaseline(drill) {
  if (drill.twin === null || drill.equals_twin) return drill;
  const both = [job, await findJob(drill.twin)];
  return both.some((each) => each === null || TERMINAL.includes(each.phase) && !each.result) ? { ...drill, equals_twin: null, isIncomparable: true } : drill;
}

async function refreshGenerations() {
  generations = (await request(`${path}/generations`)).items;
}

async function refreshDrills() {
  drills = await Promise.all((await request(`${path}/drills`)).items.map(checkBaseline));
}

async function refreshProfiles() {
  profiles = (await request(`${path}/profiles`)).items;
  await showProfile(profiles, path);
}

/** Fetch the new events, and then whatever they may have changed. */
async function fetchEvents() {
  const { items } = await request(`${path}/events?after=${lastEventId}&limit=${MAX_EVENTS}`);
  const mayHaveChanged = (kind) => !lastEventId || items.some((item) => item.kind === kind);
  await Promise.all([
    (items.length || !generations.length) && refreshGenerations(),
    (drills.length || mayHaveChanged("DRILL")) && refreshDrills(),
    (profiles.some((item) => !item.ended) || mayHaveChanged("PROFILE")) && refreshProfiles(),
  ]);
  return items;
}

async function refreshDetails() {
  const wasOver = isOver();
  const parts = ["ranks", "newcomers", "checkpoints?deleted=false"];
  const [events, ranks, newcomers, checkpoints] = await Promise.all([fetchEvents(), ...parts.map((part) => request(`${path}/${part}`))]);
  append(byId("events"), events.map(eventOf), MAX_EVENTS);
  readScriptEvents(events);
  collectStacks(events);
  anomalies.push(...markAnomalies(events));
  lastEventId = events.at(-1)?.id ?? lastEventId;
  hasAllEvents = events.length < MAX_EVENTS;
  announceHistory();
  showRanks([...ranks.items, ...newcomers.items], generations, isPlainScript(job.spec));
  await refreshAdvice(ranks.items);
  byId("ranked").hidden = !ranks.items.length;
  const kept = checkpoints.items.reverse();
  hasCheckpoint = kept.length > 0;
  rows("checkpoints", kept.map(checkpointRow));
  if (hasCheckpoint) await showExportFormats(kept[0].number);
  if (job.spec.params?.eval_prompts) await refreshAnswers(path);
  byId("saved").hidden = !hasCheckpoint;
  showDrills();
  offerLogRanks();
  drawTimeline(byId("timeline"), generations, new Date(job.as_of).getTime());
  patch(byId("marks"), marks(generations).map((mark) => el("li", {}, `${words.step} ${mark.step}: ${mark.text}`)));
  byId("marks").parentElement.hidden = !byId("marks").childElementCount;
  byId("lived").hidden = !generations.some((item) => item.live_at);
  show(job);
  return wasOver && !drills.some(isPending) && hasAllEvents ? "done" : null;
}

function checkpointRow(item) {
  const download = { href: siteUrl(`${path}/weights?checkpoint=${item.step}`), download: true, "aria-label": fill(words.download_step, item) };
  const step = item.step === bestStep() ? fill(words.best_step, item) : item.step;
  return [number(item.number), number(item.is_damaged ? fill(words.damaged_step, { step }) : step), cell(timestamp(item.at)), cell(el("a", download, "safetensors"))];
}

/** Show the model download links. They can appear only together with a new checkpoint. */
async function showExportFormats(checkpoint) {
  if (checkpoint === formatsKey || !byId("export-hf").hidden) return;
  formatsKey = checkpoint;
  const { items } = await request(`${path}/export/formats`);
  showExportWarnings(items);
  for (const { format } of items) byId(`export-${format}`).hidden = false;
  byId("export-bf16").hidden = byId("export-hf").hidden;
  byId("models").hidden &&= !items.length;
}

/** Refetch the performance advice only when the rank timings have changed. */
async function refreshAdvice(ranks) {
  const about = JSON.stringify(ranks.map((rank) => [rank.rank, rank.shard_seconds, rank.reduce_share, rank.bubble_share]));
  if (about === adviceKey) return;
  const found = ranks.length ? (await request(`${path}/advice`)).items : [];
  adviceKey = about;
  patch(byId("advice"), found.map((item) => el("li", {}, translateMessage(item.text, item.text_parts))));
}

function showDrills() {
  byId("drilled").hidden = !drills.length;
  const verdict = (drill) => {
    if (drill.holds !== null) return drill.holds ? words.drill_passed : words.drill_failed;
    return drill.ended && isOver() && !isPending(drill) ? words.drill_inconclusive : words.drill_running;
  };
  rows("drills", drills.flatMap((drill) => drill.strikes.map((strike) => [
    cell(translateMessage(strike.fault)), cell(strike.said ? translateMessage(strike.said) : verdict(drill)),
    number(formatNumber(strike.found)), number(formatNumber(strike.back)), number(strike.redone),
  ]).concat(pendingFaults(drill).map((fault) => [cell(translateMessage(fault)), cell(words.drill_pending), number("–"), number("–"), number("–")]))));
}

function pendingFaults(drill) {
  return drill.ended || isOver() ? [] : drill.faults.slice(drill.strikes.length);
}

/** Offer every rank that the job has had. */
function offerLogRanks() {
  const select = byId("log-rank"), count = Math.max(0, ...generations.map((item) => item.hosts.length));
  for (let rank = select.length - 1; rank < count; rank += 1) select.append(el("option", { value: `${rank}` }, `Rank ${rank}`));
}

const readLogFilter = () => ({ search: byId("search").value, ...(byId("log-rank").value ? { rank: byId("log-rank").value } : {}) });

function filterLogs() {
  lastLogId = 0;
  searches += 1;
  byId("logs").replaceChildren();
  byId("log-download").search = String(new URLSearchParams(readLogFilter()));
  refreshLogs();
}

function renderLogLine({ at, generation, rank, text }) {
  const source = el("i", { title: `${words.generation} ${generation}` }, timestamp(at), ` [${rank === null ? words.logs_no_rank : `rank ${rank}`}] `);
  return el("div", {}, source, sanitize(text));
}

/** Say why lines are missing from the log, and hide its box while it has none to show. */
function explainLog(lines) {
  const isFiltered = Object.values(readLogFilter()).some(Boolean);
  const whyEmpty = isFiltered ? words.logs_no_match : isOver() ? words.logs_none : words.logs_none_yet;
  patch(byId("log-hint"), [lines.length ? (lines.some((line) => line.hidden) ? words.logs_above : null) : whyEmpty]);
  byId("logs").classList.toggle("blank", lines.every((line) => line.hidden));
}

async function refreshLogs() {
  if (isReading) return null;
  const wasOver = isOver(), search = byId("search").value, mine = searches;
  const query = new URLSearchParams({ after: `${lastLogId}`, ...readLogFilter(), limit: `${MAX_LINES}`, tail: `${lastLogId === 0}` });
  isReading = true;
  const found = await request(`${path}/logs?${query}`).then((answer) => answer.items).finally(() => { isReading = false; });
  if (mine !== searches) return refreshLogs();
  append(byId("logs"), found.map(renderLogLine), MAX_LINES);
  // Lines of the traceback that is shown above appear only in a search.
  const above = new Set(job.phase === "FAILED" && !search && tracebackOf() ? tracebackOf().split("\n") : []);
  const lines = [...byId("logs").children];
  lines.forEach((line) => { line.hidden = above.has(line.lastChild.textContent); });
  explainLog(lines);
  lastLogId = found.at(-1)?.id ?? lastLogId;
  return wasOver && !found.length && !search ? "done" : null;
}

async function refreshCurves() {
  await Promise.all([loadCurves(job), historyLoaded]);
  drawCharts(job, generations, anomalies);
}

async function refreshCharts() {
  const wasOver = isOver();
  if (hasCurves) await refreshSources(job);  // otherwise, `begin` has just loaded them
  showSummary(job, drills);
  await refreshCurves();
  hasCurves = true;
  return wasOver && hasAllEvents ? "done" : null;
}

async function refreshCompletions() {
  const wasOver = isOver();
  if (hasRollouts(job) && !job.spec.replay_of) await refreshRollouts();
  return wasOver ? "done" : null;
}

const explainAbsence = (title, text) => [el("h1", {}, title), el("p", {}, text), el("p", {}, el("a", { href: siteUrl("/") }, words.jobs))];

/** Replace the page with a notice if the job no longer exists. Returns "done" if so. */
async function checkDeleted() {
  if (!isGone && (await findJob(id)) === null) {
    isGone = true;
    document.title = `${words.job_deleted} · Muster`;
    byId("ask").close();
    byId("job").hidden = true;  // not removed, because requests in flight still render into it
    byId("gone").replaceChildren(...explainAbsence(words.job_deleted, fill(words.job_deleted_how, job)));
    byId("gone").hidden = false;
  }
  return isGone ? "done" : null;
}

/** Poll until `act` is done or the job is deleted. */
const pollJob = (act, seconds) => poll(async () => {
  try {
    return isGone ? "done" : await act();
  } catch (error) {
    if (error.status === 404 && (await checkDeleted())) return "done";
    throw error;
  }
}, seconds);

const followReplays = () => pollJob(() => refreshReplays(job), 2);

async function begin() {
  const found = await findJob(id);
  if (found === null) {
    byId("job").replaceChildren(el("section", { className: "card narrow" }, explainAbsence(words.no_job, fill(words.no_job_how, { job: id }))));
    return "done";
  }
  await refreshSources(found);  // first, or the summary would briefly list each source's metrics
  show(found);
  showChartOptions(byId("view"));
  pollJob(refreshCharts, 2);
  pollJob(refreshCompletions, 2);
  pollJob(refreshDetails, 1);
  pollJob(refreshLogs, 1);
  pollJob(refreshJob, 0.2).then(() => poll(checkDeleted, ENDED_POLL_SECONDS));
  if (isReproducible(job)) followReplays();
  return "done";
}

byId("copy").addEventListener("click", () => copyText(byId("id"), byId("copy")));
onSourceChoice(() => attempt(refreshCurves));
byId("search").addEventListener("input", filterLogs);
byId("log-rank").addEventListener("change", filterLogs);
new ResizeObserver(() => job && drawTimeline(byId("timeline"), generations, new Date(job.as_of).getTime())).observe(byId("timeline"));
fillLayouts(path);
poll(begin, 1);
