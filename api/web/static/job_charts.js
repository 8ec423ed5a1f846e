// The charts of the job page: one per metric with the ancestors' curves, and one per kind of metric for the sources.

import { fill, words } from "./i18n.js";
import { ApiError, el, isResultMetric, request } from "./muster.js";
import { byName, drawCurves, drawThroughput, keepCharts } from "./charts.js";
import { marks, stepClock } from "./history.js";
import { isEvaluation, keepDistinct, stripEvaluation } from "./metrics.js";
import { listAncestors, markBranches, prependInherited, refreshRelatives } from "./relatives.js";
import { hasRollouts, orderMetrics, titleJobMetric } from "./rollouts.js";
import { groupBySource, selectSources, showSources, splitMetric, titleSourceChart } from "./sources.js";
import { siteUrl } from "./urls.js";
import { view } from "./view.js";

/** In a job that reads token datasets, these are a constant and a straight line. */
const TOKEN_COUNTS = ["tokens", "tokens_trained"];
let loaded = {}, shown = null, titles = [], plotlyLoaded = null;

/** Run Plotly's script once. That blocks the page for a while, so it starts when the API is already busy with the metrics. */
function loadPlotly() {
  plotlyLoaded ??= new Promise((resolve, reject) => {
    const onerror = () => {
      plotlyLoaded = null;
      reject(new ApiError({ status: 0, detail: words.offline }));
    };
    document.head.append(el("script", { src: siteUrl("/static/plotly.min.js"), onload: resolve, onerror }));
  });
  return plotlyLoaded;
}

/** Return the lines of each metric that belongs to no source. Before its first step, a branch shows its ancestors' results. */
function listCurves(job, metrics, line, ancestors) {
  const inherited = ancestors.flatMap((ancestor) => Object.keys(ancestor.metrics)).filter(isResultMetric);
  const isTrivial = (name) => "token_budget" in job.metrics && TOKEN_COUNTS.includes(name);
  const names = [...new Set([...Object.keys(metrics), ...inherited])].filter((name) => !splitMetric(name) && !isTrivial(name));
  const jobs = [{ line, metrics }, ...ancestors].reverse();  // the job's own curve is drawn last, on top
  const listLines = (name) => jobs.filter((each) => Object.hasOwn(each.metrics, name)).map((each) => ({ ...each.line, points: each.metrics[name] }));
  return Object.fromEntries(names.map((name) => [name, listLines(name)]));
}

/** Return a line as a validation curve. An ancestor's keeps its color. */
function asValidation(line) {
  const label = fill(words.metric_validation, { name: line.label });
  return { ...line, ...(line.kind ? {} : { kind: "validation", tone: "warn" }), isValidation: true, marks: [], label };
}

/** Move each validation curve into the chart of its training metric, if there is one. */
function mergeValidation(curves, hasAncestors) {
  const isPaired = (name) => !isEvaluation(name) && Object.hasOwn(curves, name) && Object.hasOwn(curves, `eval_${name}`);
  const isMoved = (name) => isEvaluation(name) && isPaired(stripEvaluation(name));
  return Object.fromEntries(Object.entries(curves).filter(([name]) => !isMoved(name)).map(([name, lines]) => {
    if (!isPaired(name)) return [name, lines];
    const both = [...lines, ...curves[`eval_${name}`].map(asValidation)];
    const captionOf = (line) => (line.isValidation ? words.metric_validation_curve : words.metric_training);
    return [name, hasAncestors ? both : both.map((line) => ({ ...line, caption: captionOf(line) }))];
  }));
}

function drawAll() {
  const { job, generations, anomalies, metrics } = shown;
  const ancestors = view.x === "step" ? listAncestors(job) : [];  // they have their own clocks
  const clock = stepClock(generations, job);
  const line = { label: job.name, tone: "accent", marks: [...marks(generations), ...anomalies, ...markBranches()], clock };
  const branchSteps = ancestors.map(({ step }) => step).filter(Number.isInteger);
  const bySource = groupBySource(prependInherited(metrics, ancestors), { marks: [], clock, branchSteps });
  const curves = { ...mergeValidation(listCurves(job, metrics, line, ancestors), ancestors.length > 0), ...bySource };
  const titleOf = keepDistinct(Object.keys(curves), (name) => (Object.hasOwn(bySource, name) ? titleSourceChart(name) : titleJobMetric(job, name)));
  const before = titles;
  titles = Object.keys(curves).map(titleOf);
  if (before.some((title) => !titles.includes(title))) keepCharts([...titles, words.throughput]);
  drawCurves(curves, titleOf, hasRollouts(job) ? orderMetrics(job) : undefined);
  drawThroughput(generations, job, metrics);
  document.getElementById("view").hidden = !Object.keys(curves).length && !listAncestors(job).length;
}

/** Fetch and show a job's sources. The metrics' names cannot be told apart without them. */
export async function refreshSources(job) {
  showSources((await request(`/v1/jobs/${encodeURIComponent(job.id)}/sources`)).items);
}

/** Fetch a job's metrics and relatives. */
export async function loadCurves(job) {
  const query = selectSources();
  const points = request(`/v1/jobs/${encodeURIComponent(job.id)}/metrics?buckets=400&${query}`);
  const [{ items }] = await Promise.all([points, refreshRelatives(job, query), loadPlotly()]);
  if (query === selectSources()) loaded = byName(items);  // otherwise, a later call has the user's new choice
}

/** Draw the curves that were loaded last. */
export function drawCharts(job, generations, anomalies) {
  shown = { job, generations, anomalies, metrics: loaded };
  drawAll();
}

// Captured, so that it precedes the redrawing in charts.js: a time axis cannot show the ancestors' lines.
document.addEventListener("view", () => shown && drawAll(), true);
