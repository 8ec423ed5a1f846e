// Comparison page: a table of results and differing spec fields, and overlaid metric charts.

import { fill, words } from "./i18n.js";
import { cell, compareMetrics, el, formatMetric, formatNumber, formatTrainingTime, isResultMetric, listMetrics, number, patch, poll, progressBar, request, rows, statusBadge, TERMINAL } from "./muster.js";
import { byName, drawCurves, TONES } from "./charts.js";
import { markAnomalies, marks, stepClock } from "./history.js";
import { isReproducible } from "./diagnosis.js";
import { translateMessage } from "./messages.js";
import { titleMetric } from "./metrics.js";
import { formatField, listFields } from "./specs.js";
import { siteUrl } from "./urls.js";
import { showChartOptions } from "./view.js";

const ids = [...new Set(new URLSearchParams(location.search).getAll("job"))];
const toneOf = (index) => TONES[index % TONES.length];
const NOT_COMPARED = ["name", "labels", "bundle", "pace_ms", "track"];
const diffs = new Map();
const byId = (name) => document.getElementById(name);

/** Return which fields differ between specs, `params` first, and which are the same. */
export function diffSpecs(specs) {
  const all = specs.map(listFields);
  const names = [...new Set(all.flatMap(Object.keys))].filter((name) => name && !NOT_COMPARED.includes(name.split(".")[0]));
  const differs = (name) => new Set(all.map((fields) => fields[name])).size > 1;
  return { all, differ: names.filter(differs), same: names.filter((name) => !differs(name)) };
}

/** Report whether the final weights are identical. Plans and some scripts have no digest and are skipped. */
export function verdict(jobs) {
  const ended = jobs.filter((job) => job.result?.weights_sha256), digests = new Set(ended.map((job) => job.result.weights_sha256));
  if (ended.length < 2) return "";
  return digests.size === 1 ? fill(words.weights_same, { count: ended.length }) : fill(words.weights_differ, { kinds: digests.size, count: ended.length });
}

function showHeader(titles) {
  // Long names may break after . and _.
  const withBreaks = (name) => name.split(/(?<=[._])/).flatMap((part) => [part, el("wbr")]);
  patch(document.querySelector("#compared thead"), [el("tr", {}, ...titles.map(({ title, hint, className }) => el("th", { scope: "col", className, title: hint }, ...withBreaks(title))))]);
}

/** Return the table's columns. The results come before the fields, which may be many, so that a narrow window shows them. */
function listColumns(jobs, { all, differ }) {
  // A constant learning rate is both a parameter and a metric.
  const repeatsField = (name) => differ.includes(name) && jobs.every((job, index) => formatMetric(job, name) === formatNumber(Number(all[index][name])));
  const metrics = [...new Set(jobs.flatMap(listMetrics))].filter((name) => !repeatsField(name)).sort(compareMetrics);
  const metricColumn = (name) => ({
    title: differ.includes(name) ? fill(words.metric_latest, { name: titleMetric(name) }) : titleMetric(name), hint: fill(words.metric_column, { name }),
    className: "number", render: (job) => number(formatMetric(job, name)),
  });
  const isOtherCode = new Set(jobs.map((job) => job.spec.bundle)).size > 1;
  return [
    { title: words.name, render: nameCell },
    { title: words.progress, render: (job) => cell(el("div", {}, statusBadge(job)), ...progressBar(job)) },
    ...metrics.filter(isResultMetric).map(metricColumn),
    { title: words.weights, hint: words.weights_how, render: (job) => cell(el("code", {}, job.result?.weights_sha256.slice(0, 12) || "–")) },
    ...differ.map((name) => ({ title: name, render: (_job, index) => cell(formatField(all[index][name])) })),
    ...(isOtherCode ? [{ title: words.code, render: (job) => cell(el("code", {}, job.spec.bundle.slice(0, 8))) }] : []),
    ...metrics.filter((name) => !isResultMetric(name)).map(metricColumn),
    { title: words.took_head, render: (job) => el("td", { className: "duration" }, formatTrainingTime(job)) },
  ];
}

function nameCell(job, index) {
  const swatch = el("i", { className: "swatch", style: `background:var(--${toneOf(index)})` });
  return el("td", { className: "who" }, swatch, el("a", { href: siteUrl(`/jobs/${job.id}`) }, job.name), el("small", {}, job.id));
}

function show(jobs) {
  // A spec may leave its team to the submitter's membership.
  const fields = diffSpecs(jobs.map(({ spec, team }) => ({ ...spec, team })));
  const columns = listColumns(jobs, fields);
  showHeader(columns);
  rows("compared", jobs.map((job, index) => columns.map(({ render }) => render(job, index))));
  byId("verdict").textContent = verdict(jobs);
  patch(byId("same"), fields.same.map((name) => el("li", {}, el("b", {}, name), ` ${formatField(fields.all[0][name])}`)));
}

async function fetchJob(id) {
  const path = `/v1/jobs/${encodeURIComponent(id)}`;
  const parts = ["", "/generations", "/metrics?buckets=400&source=", "/events?kind=ANOMALY"];
  const [job, generations, points, events] = await Promise.all(parts.map((part) => request(path + part)));
  return { job, generations: generations.items, metrics: byName(points.items), anomalies: markAnomalies(events.items) };
}

/** Compare the first job's steps with each other's. A difference, once found, is not requested again. */
async function showDiffs(jobs) {
  const [first, ...others] = jobs;
  const translate = (item) => translateMessage(item.text, item.text_parts);
  for (const { id } of others) if (!diffs.get(id)?.step) diffs.set(id, await request(`/v1/jobs/${first.id}/diff?other=${id}`));
  patch(byId("diffs"), others.flatMap(({ id, name }) => [
    el("p", {}, el("b", {}, `${first.name} → ${name}`), " ", translate(diffs.get(id))),
    el("ul", {}, diffs.get(id).causes.map((cause) => el("li", {}, translate(cause)))),
  ]));
  byId("differences").hidden = !others.length;
}

async function refresh() {
  const found = await Promise.all(ids.map(fetchJob));
  show(found.map(({ job }) => job));
  const curves = {};
  found.forEach(({ job, generations, metrics, anomalies }, index) => {
    const isAmbiguous = found.some((other) => other.job !== job && other.job.name === job.name);
    const line = { label: isAmbiguous ? `${job.name} (${job.id})` : job.name, tone: toneOf(index), marks: [...marks(generations), ...anomalies], clock: stepClock(generations, job) };
    for (const [name, points] of Object.entries(metrics)) curves[name] = [...(curves[name] ?? []), { ...line, points }];
  });
  drawCurves(curves);
  await showDiffs(found.map(({ job }) => job).filter(isReproducible));
  return found.every(({ job }) => TERMINAL.includes(job.phase)) ? "done" : null;
}

if (ids.length < 2) byId("verdict").textContent = words.compare_how;
else {
  showChartOptions(byId("view"));
  poll(refresh, 3);
}
