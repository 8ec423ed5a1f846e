// A sweep's page: its summary, the winner with its exports, the search space and the leaderboard.

import { fill, words } from "./i18n.js";
import { nameField, renameFields } from "./batch.js";
import { canChange } from "./caller.js";
import { showExportWarnings } from "./export_warnings.js";
import { translateMessage } from "./messages.js";
import { titleMetric } from "./metrics.js";
import { attempt, cell, confirm, el, formatNumber, number, patch, poll, request, rows, statusBadge, TERMINAL, timestamp } from "./muster.js";
import { drawSweep, TONES } from "./sweep_charts.js";
import { describeCounts, describeGoal, formatValue, ignoreDeleted, showProgress } from "./sweep_text.js";
import { openPage, siteUrl } from "./urls.js";

const DEFAULT_SELECTION = 3;
const BADGES = { pending: "WAITING", running: "RUNNING", finished: "SUCCEEDED", stopped: "CANCELLED", failed: "FAILED" };
const byId = (name) => document.getElementById(name);
const path = `/v1/sweeps/${encodeURIComponent(byId("title").dataset.sweep)}`;
const jobLink = (job) => el("a", { href: siteUrl(`/jobs/${job}`) }, job);
const fact = (title, ...value) => el("div", {}, el("span", {}, title), ...value);
const listPairs = (values) => Object.entries(values).flatMap(([name, text]) => [el("dt", {}, name), el("dd", {}, formatValue(text))]);

let latest = null;
/** The numbers of the ticked trials, or null while the selection follows the leaders. */
let ticked = null;

function listSelected({ trials }) {
  if (ticked) return trials.filter((trial) => ticked.has(trial.number));
  return trials.filter((trial) => Number.isFinite(trial.scores.at(-1)) || trial.state === "running").slice(0, DEFAULT_SELECTION);
}

function showStatus(sweep) {
  const isOver = TERMINAL.includes(sweep.phase);
  const offered = { pause: sweep.phase === "RUNNING", resume: sweep.phase === "PAUSED", cancel: !isOver, delete: isOver };
  const ownership = [[words.team, sweep.team], [words.sweep_owner, sweep.owner], [words.sweep_created, timestamp(sweep.created)]];
  patch(byId("title"), [el("span", {}, `${sweep.name} `), statusBadge(sweep)]);
  patch(byId("ownership"), [el("code", {}, sweep.id), ...ownership.map(([title, value]) => el("span", {}, `${title} `, el("b", {}, value)))]);
  patch(byId("outcome"), sweep.phase === "FAILED" ? [translateMessage(sweep.reason, sweep.reason_parts)] : []);
  patch(byId("warnings"), sweep.warnings.map((text, at) => el("p", { className: "caution" }, translateMessage(text, sweep.warnings_parts[at]))));
  for (const button of byId("controls").querySelectorAll("button")) button.hidden = !(offered[button.value] && canChange(sweep));
}

function showFacts(sweep) {
  const { options } = sweep;
  const details = [options.method === "halving" && fill(words.sweep_schedule, options), options.repeats > 1 && fill(words.sweep_seeds, options)];
  patch(byId("facts"), [
    fact(words.sweep_method, el("strong", {}, words[`sweep_${options.method}`]), el("span", {}, details.filter(Boolean).join(" · "))),
    fact(words.sweep_best_score, el("strong", {}, formatNumber(sweep.best_score)), el("span", {}, describeGoal(options))),
    fact(words.sweep_trial_count, el("strong", {}, `${sweep.trials.length}`), el("span", {}, describeCounts(sweep))),
    fact(words.progress, ...showProgress(sweep, "strong")),
  ]);
  patch(byId("space").querySelector("dl"), listPairs(Object.fromEntries(Object.entries(options.space ?? {}).map(([name, given]) => [
    nameField(name), Array.isArray(given) ? given.map(formatValue).join(", ") : given,
  ]))));
}

/** Show the winner, or the leading trial until there is one. */
function showWinner({ trials: [best], winner, best_score: score, options }) {
  const card = byId("winner");
  card.hidden = score === null;
  if (card.hidden) return;
  const result = fill(options.repeats > 1 ? words.sweep_mean_score : words.sweep_score_at, { ...options, score: formatNumber(score), step: best.checkpoint_step });
  card.querySelector("h2").textContent = fill(winner ? words.sweep_winner : words.sweep_leader, best);
  patch(card.querySelector(".hint"), [`${result} · `, jobLink(best.jobs[0])]);
  patch(card.querySelector("dl"), listPairs(best.values));
}

async function showExports(winner) {
  const formats = await request(`/v1/jobs/${winner}/export/formats`).catch(ignoreDeleted);
  if (!formats) return;
  showExportWarnings(formats.items);
  const links = [
    [words.sweep_export, "weights"],
    ...formats.items.map(({ format }) => [words[`download_${format}`], `export?format=${format}`]),
    [words.download_all, "export"],
  ];
  patch(byId("exports"), links.map(([text, end], at) => el("a", { className: at ? "button" : "button strong", href: siteUrl(`/v1/jobs/${winner}/${end}`), download: "" }, text)));
}

/** List the failed trials by cause. On the leaderboard they come last, out of sight. */
function showFailures({ trials }) {
  const numbers = new Map();
  for (const trial of trials.filter(({ state }) => state === "failed")) {
    const cause = translateMessage(trial.reason, trial.reason_parts);
    numbers.set(cause, [...(numbers.get(cause) ?? []), trial.number]);
  }
  byId("failures").hidden = !numbers.size;
  patch(byId("failures").querySelector("dl"), [...numbers].flatMap(([cause, own]) => [el("dt", {}, `${words.sweep_trial} ${own.join(", ")}`), el("dd", {}, cause)]));
}

function buildRow(trial, fields, place) {
  const name = `${words.sweep_trial} ${trial.number}`;
  const swatch = place >= 0 ? el("i", { className: "swatch", style: `background:var(--${TONES[place % TONES.length]})` }) : null;
  const reason = trial.reason ? el("small", {}, translateMessage(trial.reason, trial.reason_parts)) : null;
  return [
    cell(el("input", { type: "checkbox", value: `${trial.number}`, "aria-label": name })),
    el("td", { className: "number" }, swatch, `${trial.number}`),
    number(formatNumber(trial.scores.at(-1))),
    number(formatNumber(trial.checkpoint_step ?? (trial.steps.at(-1) || null))),  // a trial that failed before its first score has none
    ...fields.map((field) => cell(formatValue(trial.values[field]))),
    el("td", { className: "state" }, el("span", { className: `pill ${BADGES[trial.state]}` }, words[`trial_${trial.state}`]), reason),
    cell(...trial.jobs.map((job) => el("div", {}, jobLink(job)))),
  ];
}

function showLeaderboard({ trials, options }, selected) {
  const fields = Object.keys(trials[0].values);
  const heading = (title, className) => el("th", { scope: "col", className }, title);
  patch(byId("trials").querySelector("thead"), [el("tr", {},
    heading(words.sweep_select),
    ...[words.sweep_trial, titleMetric(options.metric), words.step].map((title) => heading(title, "number")),
    ...[...fields, words.sweep_state, words.jobs].map((title) => heading(title)),
  )]);
  rows("trials", trials.map((trial) => buildRow(trial, fields, selected.indexOf(trial))), trials.map((trial) => `${trial.number}`));
  for (const box of byId("trials").querySelectorAll("input")) box.checked = selected.some((trial) => `${trial.number}` === box.value);
  byId("compare").hidden = selected.length < 2;
  byId("compare").textContent = fill(words.sweep_compare, { count: selected.length });
  byId("compare").href = siteUrl(`/compare?${new URLSearchParams(selected.map((trial) => ["job", trial.jobs[0]]))}`);
}

/** Offer the rungs that have scores. Only scores of one rung are comparable. */
function showRungs({ trials, options }) {
  const reached = [...Array(options.rungs).keys()].filter((rung) => trials.some((trial) => Number.isFinite(trial.scores[rung])));
  byId("rung-choice").hidden = reached.length < 2;
  patch(byId("rung"), reached.map((rung) => el("option", { value: `${rung}` }, fill(words.sweep_rung, { rung: rung + 1, rungs: options.rungs }))));
}

async function showSweep(found) {
  const sweep = { ...found, trials: found.trials.map((trial) => ({ ...trial, values: renameFields(trial.values) })) };
  latest = sweep;
  const selected = listSelected(sweep);
  showStatus(sweep);
  showFacts(sweep);
  showWinner(sweep);
  showFailures(sweep);
  showLeaderboard(sweep, selected);
  showRungs(sweep);
  await drawSweep(sweep, selected, Number(byId("rung").value));
}

async function refresh() {
  const sweep = await request(path);
  await showSweep(sweep);
  if (sweep.winner) await showExports(sweep.winner);
  return TERMINAL.includes(sweep.phase) ? "done" : null;
}

async function act(action) {
  if (words[`sweep_ask_${action}`] && !(await confirm(words[`sweep_ask_${action}`]))) return;
  if (action !== "delete") return showSweep(await request(`${path}/${action}`, { method: "POST" }));
  await request(path, { method: "DELETE" });
  openPage("/sweeps");
}

for (const button of byId("controls").querySelectorAll("button")) button.addEventListener("click", () => attempt(() => act(button.value)));
byId("rung").addEventListener("change", () => attempt(() => showSweep(latest)));
byId("trials").addEventListener("change", () => {
  ticked = new Set([...byId("trials").querySelectorAll("input")].filter((box) => box.checked).map((box) => Number(box.value)));
  attempt(() => showSweep(latest));
});
poll(refresh, 3);
