// A sweep's page: the leaderboard, learning curves with rungs, and parallel coordinates.

import { fill, words } from "./i18n.js";
import { canChange } from "./caller.js";
import { color, draw, escapeLabel } from "./charts.js";
import { translateMessage } from "./messages.js";
import { attempt, cell, confirm, el, formatNumber, patch, poll, request, rows, statusBadge, TERMINAL } from "./muster.js";
import { openPage, siteUrl } from "./urls.js";

const MAX_CURVES = 30, TONES = ["accent", "warn", "plum"];
const byId = (name) => document.getElementById(name);
const path = `/v1/sweeps/${encodeURIComponent(byId("title").dataset.sweep)}`;
const curves = new Map();
const show = (value) => (typeof value === "string" ? value : JSON.stringify(value));
const link = (job) => el("a", { href: siteUrl(`/jobs/${job}`) }, job);
const styleOf = (trial, place) => ({
  name: `${words.sweep_trial} ${trial.number}`, mode: "lines+markers", marker: { size: 4 },
  line: { color: color(TONES[place] ?? "idle"), width: place < 3 ? 2.5 : 1 }, opacity: place < 3 ? 1 : 0.5,
});
const legendOf = (trials) => trials.slice(0, TONES.length).map(({ number }, place) => ({ label: `${words.sweep_trial} ${number}`, tone: TONES[place] }));

function showStatus(sweep) {
  const isOver = TERMINAL.includes(sweep.phase), failure = fill(words.sweep_no_winner, sweep.options);
  const offered = { pause: sweep.phase === "RUNNING", resume: sweep.phase === "PAUSED", cancel: !isOver, delete: isOver };
  patch(byId("title"), [el("span", {}, `${sweep.name} `), statusBadge(sweep)]);
  patch(byId("outcome"), [el("span", {}, ...(sweep.winner ? [words.sweep_winner, " ", link(sweep.winner)] : [sweep.phase === "FAILED" ? failure : ""]))]);
  patch(byId("warnings"), sweep.warnings.map((text, at) => el("p", { className: "bad" }, translateMessage(text, sweep.warnings_parts[at]))));
  for (const button of byId("controls").children) button.hidden = !(offered[button.value] && canChange(sweep));
}

function showLeaderboard({ trials, options }, fields) {
  const titles = [words.sweep_trial, words.sweep_state, options.metric, words.step, ...fields, words.jobs];
  patch(byId("trials").tHead, [el("tr", {}, ...titles.map((title) => el("th", { scope: "col" }, title)))]);
  rows("trials", trials.map((trial) => [
    cell(`${trial.number}`), cell(words[`trial_${trial.state}`]), cell(formatNumber(trial.scores.at(-1))), cell(formatNumber(trial.steps.at(-1))),
    ...fields.map((name) => cell(show(trial.values[name]))), cell(...trial.jobs.flatMap((job) => [link(job), " "])),
  ]));
}

/** Return a trial's curve. It is requested again only if the trial may have trained since. */
async function fetchCurve({ jobs: [job], state, steps }, metric) {
  const version = state === "running" ? Math.random() : `${state} ${steps}`;
  if (curves.get(job)?.version !== version) {
    const ignoreDeleted = (error) => (error.status === 404 ? { items: [] } : Promise.reject(error));
    curves.set(job, { version, ...(await request(`/v1/jobs/${job}/metrics?buckets=100&name=${encodeURIComponent(metric)}`).catch(ignoreDeleted)) });
  }
  return curves.get(job).items;
}

async function drawLearningCurves({ trials, options }) {
  const found = await Promise.all(trials.slice(0, MAX_CURVES).map((trial) => fetchCurve(trial, options.metric)));
  draw(fill(words.sweep_curves, { metric: options.metric, count: found.length }), () => ({
    axis: words.step, summary: options.metric, lines: trials[0].steps.slice(0, options.rungs - 1), legend: legendOf(trials),
    traces: found.map((points, place) => ({ ...styleOf(trials[place], place), x: points.map(({ step }) => step), y: points.map(({ mean }) => mean) })),
  }));
}

/** Return the heights of an axis's values in [0, 1]: by category, or on a linear or logarithmic scale. */
function placeValues(values) {
  const texts = values.map(show), isNumeric = values.every((value) => typeof value === "number");
  const isLog = isNumeric && Math.min(...values) > 0 && Math.max(...values) > 30 * Math.min(...values);
  const places = isNumeric ? values.map(isLog ? Math.log : Number) : texts.map((text) => [...new Set(texts)].sort().indexOf(text));
  const low = Math.min(...places), span = Math.max(...places) - low;
  return places.map((place) => (span ? (place - low) / span : 0.5));
}

/** Plotly's own parallel coordinates need WebGL and `eval`, which the content security policy forbids. */
function drawCoordinates({ trials, options }, fields) {
  const scored = trials.filter((trial) => Number.isFinite(trial.scores.at(-1))), names = [...fields, options.metric];
  const axes = [...fields.map((name) => scored.map(({ values }) => values[name])), scored.map(({ scores }) => scores.at(-1))];
  const heights = axes.map(placeValues), label = (value) => escapeLabel(typeof value === "number" ? formatNumber(value) : show(value));
  const ticks = axes.flatMap((values, x) => [...new Set(heights[x])].filter((y, _, all) => all.length < 6 || y === 0 || y === 1)
    .map((y) => ({ x, y, text: label(values[heights[x].indexOf(y)]) })));
  const column = (key) => ticks.map((tick) => tick[key]);
  const labels = { x: column("x"), y: column("y"), text: column("text"), mode: "text", textposition: "top left", hoverinfo: "skip", cliponaxis: false };
  draw(words.sweep_coordinates, () => ({
    summary: names.join(", "), lines: [...names.keys()], legend: legendOf(scored),
    traces: scored.map((trial, place) => ({ ...styleOf(trial, place), y: heights.map((axis) => axis[place]), text: axes.map((axis) => label(axis[place])), hoverinfo: "text+name" })).concat(labels),
    yaxis: { visible: false }, xaxis: { tickvals: [...names.keys()], ticktext: names.map((name) => escapeLabel(name.replace(/^params\./, ""))) },
  }));
}

async function refresh() {
  const sweep = await request(path), fields = Object.keys(sweep.trials[0].values);
  showStatus(sweep);
  showLeaderboard(sweep, fields);
  await drawLearningCurves(sweep);
  drawCoordinates(sweep, fields);
  return TERMINAL.includes(sweep.phase) ? "done" : null;
}

async function act(action) {
  if (words[`sweep_ask_${action}`] && !(await confirm(words[`sweep_ask_${action}`]))) return;
  if (action !== "delete") return showStatus(await request(`${path}/${action}`, { method: "POST" }));
  await request(path, { method: "DELETE" });
  openPage("/sweeps");
}

for (const button of byId("controls").children) button.addEventListener("click", () => attempt(() => act(button.value)));
poll(refresh, 3);
