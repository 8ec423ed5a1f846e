// The sources of a job's mixture: their table, the choice of those to plot, and one chart per kind of metric.

import { fill, words } from "./i18n.js";
import { el, formatCount, formatNumber, number, patch, percent, rows } from "./muster.js";
import { TONES } from "./charts.js";
import { titleMetric } from "./metrics.js";

const PREFIXES = ["eval_", "source_share/", "source_epochs/", "source_tokens/"];
const byId = (name) => document.getElementById(name);
let sources = [];
/** The color of each plotted source. At first, these are the largest. */
const tones = new Map();

function plot(name) {
  const used = [...tones.values()];
  tones.set(name, TONES.find((tone) => !used.includes(tone)) ?? TONES[used.length % TONES.length]);
}

export const hasSources = () => sources.length > 0;

/** Return the query parameters that leave out the metrics of the sources that are not plotted. */
export const selectSources = () => String(new URLSearchParams(["", ...tones.keys()].map((name) => ["source", name])));

/** Split a source's metric, such as eval_loss/code, into {prefix, source}. Returns null for any other metric. */
export function splitMetric(name) {
  if (!PREFIXES.some((prefix) => name.startsWith(prefix))) return null;
  const starts = [...name.matchAll(/\//g)].map(({ index }) => index + 1);
  const start = starts.find((each) => sources.some((source) => source.name === name.slice(each)));
  return start ? { prefix: name.slice(0, start), source: name.slice(start) } : null;
}

/** Return the title of a chart from `groupBySource`. */
export function titleSourceChart(prefix) {
  const titles = { "source_share/": words.source_share_chart, "source_epochs/": words.source_epochs_chart };
  return titles[prefix] ?? fill(words.by_source, { name: titleMetric(prefix.slice(0, -1)) });
}

/** Return the lines of the plotted sources by prefix. `metrics` has the points by name. A lone source has no chart. */
export function groupBySource(metrics, line) {
  const groups = {};
  for (const [name, points] of Object.entries(metrics)) {
    const { prefix, source } = splitMetric(name) ?? {};
    if (!tones.has(source) || sources.length === 1 || prefix === "source_tokens/") continue;
    groups[prefix] ??= [];
    groups[prefix].push({ ...line, kind: "source", label: source, tone: tones.get(source), points });
  }
  return groups;
}

/** Return the tokens of all sources, which may be newer than the last report of a job that has ended. */
export const sumSourceTokens = () => sources.reduce((sum, { tokens }) => sum + (tokens ?? 0), 0);

function nameCell({ name }) {
  if (sources.length === 1) return el("td", {}, name);
  const box = el("input", { type: "checkbox", value: name, checked: tones.has(name) });
  const swatch = el("i", { className: "swatch", style: `background:var(--${tones.get(name) ?? "line"})` });
  return el("td", {}, el("label", {}, box, swatch, el("span", {}, name)));
}

function showTable() {
  const evaluated = [...new Set(sources.flatMap(({ evaluation }) => Object.keys(evaluation)))].sort();
  const hasTokens = sources.some(({ tokens }) => tokens !== null);
  const tokenCell = ({ tokens }) => el("td", { className: "number", title: tokens?.toLocaleString() }, tokens === null ? "–" : formatCount(tokens));
  const columns = [
    { title: words.source_share, render: ({ share }) => number(share > 0 && share < 0.001 ? `${formatNumber(100 * share)} %` : percent(share)) },
    ...(hasTokens ? [{ title: words.source_tokens, render: tokenCell }] : []),
    { title: words.source_epochs, render: ({ epochs }) => number(formatNumber(epochs)) },
    ...evaluated.map((name) => ({
      title: titleMetric(name), render: (source) => number(source.non_finite[name] ?? formatNumber(source.evaluation[name])),
    })),
  ];
  const header = columns.map(({ title }) => el("th", { scope: "col", className: "number" }, title));
  patch(document.querySelector("#sources thead tr"), [el("th", { scope: "col" }, words.source), ...header]);
  rows("sources", sources.map((source) => [nameCell(source), ...columns.map(({ render }) => render(source))]), sources.map(({ name }) => name));
  byId("sources-step").textContent = fill(sources.length === 1 ? words.sources_at : words.sources_at_plotted, sources[0]);
}

/** Show the rows of GET /v1/jobs/JOB/sources. */
export function showSources(found) {
  if (!sources.length) for (const { name } of found.slice(0, TONES.length)) plot(name);
  sources = found;
  byId("mixed").hidden = !found.length;
  if (found.length) showTable();
}

/** Call `redraw` whenever the user selects or clears a source. */
export function onSourceChoice(redraw) {
  byId("sources").addEventListener("change", ({ target }) => {
    const { checked, value } = /** @type {HTMLInputElement} */ (target);
    if (checked) plot(value);
    else tones.delete(value);
    showTable();
    redraw();
  });
}
