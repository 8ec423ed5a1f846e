// Plotly charts of metrics by step or time: one chart per metric, one curve per job.

import { words } from "./i18n.js";
import { compareMetrics, el, formatNumber, patch } from "./muster.js";
import { listDiscarded, measureThroughput, smooth } from "./history.js";
import { keepDistinct, titleMetric } from "./metrics.js";
import { view } from "./view.js";

/** Each kind of marker's Plotly symbol, the character that resembles it in the legend, and its color. */
const MARKERS = {
  lost: { symbol: "x", glyph: "✖", tone: "bad" },
  left: { symbol: "circle-open", glyph: "○", tone: "ink" },
  came: { symbol: "triangle-up", glyph: "▲", tone: "ink" },
  restarted: { symbol: "square", glyph: "■", tone: "ink" },
  anomaly: { symbol: "star", glyph: "★", tone: "bad" },
  branch: { symbol: "triangle-right", glyph: "►", tone: "plum" },
  non_finite: { symbol: "diamond", glyph: "◆", tone: "bad" },
};
/** The colors of the lines in one chart. */
export const TONES = ["accent", "warn", "plum", "busy", "bad", "ink", "idle", "good"];
/** @type {[unit: string, seconds: number][]} */
const UNITS = [["day", 86400], ["hour", 3600], ["minute", 60], ["second", 1]];
/** More markers would hide a curve. They then have smaller symbols and no vertical lines, and only the first chart has all. */
const MAX_DRAWN_MARKS = 30;
/** Up to this many, the points of a metric that is not reported at every step are drawn as dots. */
const MAX_DOTS = 100;
/** Where non-finite values are marked, as a fraction of the chart's height. */
const NON_FINITE_HEIGHTS = { inf: 0.96, nan: 0.5, "-inf": 0.04 };
/** Short numbers always fit below a chart, so Plotly need not measure them, which forces a layout for each. */
const NUMERIC_AXIS = { automargin: false, tickangle: 0, ticklabeloverflow: "allow" };
const charts = new Map();
// Adding a chart makes the others narrower: each is redrawn in its new width.
const hasNewWidth = (chart) => chart.clientWidth > 0 && Math.abs(Number(chart.querySelector(".main-svg")?.getAttribute("width")) - chart.clientWidth) >= 1;
const widths = new ResizeObserver((entries) => entries.forEach(({ target }) => hasNewWidth(target) && Plotly.Plots.resize(target)));
export const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

function chartFor(name) {
  if (!charts.has(name)) {
    const chart = el("div", { className: "chart", role: "img" });
    document.getElementById("charts").append(el("section", { className: "card" }, el("h2", {}, name), chart, el("p", { className: "legend" })));
    charts.set(name, { chart, make: null, drawn: "" });
    widths.observe(chart);
  }
  return charts.get(name);
}

/** Put these charts first, in this order. A running job reports some of its metrics later than others. */
function placeCharts(names) {
  const container = document.getElementById("charts");
  names.forEach((name, place) => {
    const card = chartFor(name).chart.parentElement;
    if (container.children[place] !== card) container.insertBefore(card, container.children[place]);
  });
}

/** Remove all charts except those with these names. */
export function keepCharts(names) {
  for (const [name, { chart }] of charts) {
    if (names.includes(name)) continue;
    widths.unobserve(chart);
    Plotly.purge(chart);
    chart.parentElement.remove();
    charts.delete(name);
  }
}

/** Escape a trace's name, which Plotly reads as HTML. */
export const escapeLabel = (text) => text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");

/** Return a range of ±10 % around a constant series. Plotly's own is ±1, on which 0.002 looks like 0. */
function fitConstant(traces, isLog) {
  const values = traces.filter((trace) => !trace.yaxis).flatMap((trace) => trace.y).filter(Number.isFinite), [first] = values;
  // The means of equal values differ by rounding errors.
  if (!first || (isLog && first < 0) || values.some((value) => Math.abs(value / first - 1) > 1e-9)) return {};
  const range = [first - Math.abs(first) / 10, first + Math.abs(first) / 10];
  return { range: isLog ? range.map(Math.log10) : range };
}

/** Return the vertical range without the spikes of anomalous steps, or null if they would not flatten the curves. */
function fitWithoutSpikes(lines) {
  const [toAxis, fromAxis] = view.isLog ? [Math.log10, (value) => 10 ** value] : [Number, Number];
  const listValues = (points) => points.flatMap(({ min, max }) => [min, max]).filter(Number.isFinite).map(toAxis).filter(Number.isFinite);
  const ordinary = lines.flatMap(({ points, marks }) => {
    const steps = marks.filter(({ kind }) => kind === "anomaly").map(({ step }) => step);
    return listValues(points.filter((point) => !steps.some((step) => point.first <= step && step <= point.step)));
  });
  const all = lines.flatMap(({ points }) => listValues(points));
  const low = Math.min(...all);
  const span = Math.max(...ordinary) - low;
  const isFlattened = span > 0 && Math.max(...all) - low > 2 * span;
  return isFlattened ? { range: [low - 0.06 * span, low + 1.15 * span], ceiling: fromAxis(low + 1.09 * span) } : null;
}

/** Return one shape that shades all the ranges [from, to]. Its outline keeps a single step visible on a long axis. */
function shadeSpans(spans) {
  const path = spans.map(([from, to]) => `M${from},0L${from},1L${to},1L${to},0Z`).join("");
  const fillcolor = `${color("warn")}30`;
  return spans.length ? [{ type: "path", path, yref: "paper", layer: "below", fillcolor, line: { width: 1, color: fillcolor } }] : [];
}

/** Return one shape with a vertical line at each position, because Plotly is slow for many shapes. */
function joinLines(positions) {
  const path = positions.map((x) => `M${x},0L${x},1`).join("");
  return positions.length ? [{ type: "path", path, yref: "paper", line: { width: 1, dash: "dot", color: color("soft") } }] : [];
}

/** Draw a chart. `make` is called again when the theme or chart options change. Its `legend` holds {label, tone} items. */
export function draw(name, make) {
  const entry = chartFor(name);
  entry.make = make;
  const { traces, axis, summary, isLog = false, lines = [], spans = [], legend = [], hovermode = "closest", xaxis = {}, yaxis = fitConstant(traces, isLog) } = make();
  const grid = { gridcolor: color("line"), zeroline: false, automargin: true };
  const layout = {
    // If the labels need wider margins, Plotly draws the chart twice.
    margin: { l: 64, r: 12, t: 12, b: 44 }, showlegend: false, paper_bgcolor: "transparent", plot_bgcolor: "transparent",
    font: { color: color("soft") }, hoverlabel: { align: "left", namelength: -1 }, hovermode,
    xaxis: { ...grid, title: { text: axis }, ...xaxis }, yaxis: { ...grid, type: isLog ? "log" : "linear", exponentformat: "e", ...yaxis },
    ...(traces.some((trace) => trace.yaxis) ? { yaxis2: { overlaying: "y", range: [0, 1], fixedrange: true, visible: false } } : {}),
    shapes: [...shadeSpans(spans), ...joinLines(lines)],
  };
  entry.chart.setAttribute("aria-label", `${name}: ${summary}`);
  // Plotly's own legend would take its space from the plot.
  patch(entry.chart.nextElementSibling, legend.map(({ label, caption = label, tone, isValidation }) => (
    el("span", {}, el("i", { className: isValidation ? "swatch dashed" : "swatch", style: `background:var(--${tone})` }), caption))));
  const content = JSON.stringify([traces, layout]);
  if (content !== entry.drawn) Plotly.react(entry.chart, traces, layout, { displayModeBar: false });
  entry.drawn = content;
}

/** Return the horizontal axis: steps, or times in the unit that fits the longest job. */
function scaleOf(lines) {
  if (view.x === "step") return { axis: words.step, of: (_line, step) => step };
  const { axis, size } = chooseTimeAxis(Math.max(...lines.map((line) => line.clock(line.points.at(-1).step) ?? 0)));
  return { axis, of: (line, step) => line.clock(step) / size };
}

/** Return the title of an axis of `longest` seconds, and the size of its unit in seconds. */
function chooseTimeAxis(longest) {
  const [unit, size] = UNITS.find(([, seconds]) => longest >= 3 * seconds) ?? UNITS.at(-1);
  const format = new Intl.NumberFormat(document.documentElement.lang, { style: "unit", unit, unitDisplay: "short" });
  const name = format.formatToParts(2).find(({ type }) => type === "unit").value;
  return { axis: `${words.time} (${name})`, size };
}

/** Return one job's traces. Alternate curves are dashed because bitwise-identical jobs overlap exactly.
 * An ancestor's curve is thinner. No marker is drawn above `ceiling`. */
function curve(line, scale, { isAlone, index, ceiling }) {
  const x = line.points.map((point) => scale.of(line, point.step)), ink = color(line.tone);
  const mean = line.points.map((point) => point.mean), y = smooth(mean, view.smooth);
  // Dots show where a sampled metric was measured. A value without a finite neighbor has no line segment at all.
  const isSampled = y.length <= MAX_DOTS && line.points.some((point, at) => point.first > line.points[at - 1]?.step + 1);
  const sizes = y.map((value, at) => (value !== null && (isSampled || (y[at - 1] ?? y[at + 1] ?? null) === null) ? (line.kind && line.kind !== "validation" ? 4 : 7) : 0));
  const kept = line.marks.filter((mark) => mark.step <= line.points.at(-1).step);
  const near = kept.map((mark) => {
    const at = line.points.findIndex((point) => point.step >= mark.step);
    const [from, to] = [y[at - 1] ?? null, y[at]];
    if (from === null || to === null) return to ?? from ?? y[at + 1];  // a skipped step may have no finite value
    const part = (scale.of(line, mark.step) - x[at - 1]) / (x[at] - x[at - 1]) || 0;
    return view.isLog && from > 0 && to > 0 ? from * (to / from) ** part : from + (to - from) * part;
  });
  return [
    ...(isAlone ? [shadeRange(line.points, x, ink)] : []),
    { x, y, mode: sizes.some(Boolean) ? "lines+markers" : "lines", marker: { size: sizes, opacity: 1 }, line: { color: ink, width: line.kind === "ancestor" ? 1.25 : 2, dash: line.isValidation || index % 2 ? "dash" : "solid" }, name: escapeLabel(line.label), hovertemplate: "%{y:.4g}" },
    {
      x: kept.map((mark) => scale.of(line, mark.step)), y: near.map((value) => value && Math.min(value, ceiling)), mode: "markers", hovertemplate: "%{text}<extra></extra>",
      text: kept.map((mark) => wrapText(`${words.step} ${mark.step}: ${mark.text}`)),
      marker: { size: kept.length > MAX_DRAWN_MARKS ? 7 : 12, color: kept.map((mark) => color(MARKERS[mark.kind].tone)), symbol: kept.map((mark) => MARKERS[mark.kind].symbol), line: { width: 1.5, color: isAlone ? color("card") : ink } },
    },
    ...markNonFinite(line, scale, isAlone ? color("bad") : ink),
  ];
}

/** Return the band between the buckets' minima and maxima, as one polygon per run of finite buckets. */
function shadeRange(points, x, ink) {
  const runs = [[]];
  points.forEach(({ min, max }, at) => (min === null || max === null ? runs.push([]) : runs.at(-1).push(at)));
  const outline = runs.flatMap((run) => [
    ...run.map((at) => [x[at], points[at].min]), ...run.map((at) => [x[at], points[at].max]).reverse(), [null, null],
  ]);
  return {
    x: outline.map(([at]) => at), y: outline.map(([, value]) => value), mode: "lines", line: { width: 0 }, hoverinfo: "skip",
    fill: "toself", fillcolor: `${ink}26`,
  };
}

/** Return which of "inf", "-inf" and "nan" occur in a bucket. */
const listNonFinite = (point) => [point.non_finite.min, point.non_finite.max, point.nan_count ? "nan" : null];

/** Return one trace of markers per kind of non-finite value. Only the first marker is labeled, to avoid overlaps. */
function markNonFinite(line, scale, ink) {
  return Object.entries(NON_FINITE_HEIGHTS).flatMap(([kind, height]) => {
    const points = line.points.filter((point) => listNonFinite(point).includes(kind));
    return !points.length ? [] : [{
      x: points.map((point) => scale.of(line, point.step)), y: points.map(() => height), yaxis: "y2", cliponaxis: false,
      mode: "markers+text", marker: { symbol: MARKERS.non_finite.symbol, size: 9, color: ink },
      text: points.map((_, at) => (at ? "" : kind)), textposition: kind === "inf" ? "bottom center" : "top center", textfont: { color: ink },
      customdata: points.map(({ first, step }) => (first === step ? `${step}` : `${first}–${step}`)),
      hovertemplate: `${words.step} %{customdata}: ${kind}`, name: escapeLabel(line.label),
    }];
  });
}

/** Wrap hover text and strip HTML characters, since Plotly does neither. */
const wrapText = (text) => text.replace(/[<>&]/g, " ").replace(/(.{40,60}?)([ ，；。])/g, "$1$2<br>");

/** Return whether a line is one of the page's jobs, and not an ancestor, a source or a validation curve. */
const isJobLine = (line) => !line.kind;
const countJobs = (lines) => new Set(lines.filter(isJobLine).map(({ label }) => label)).size;

/** Explain the markers and the shading that these lines have. */
function showMarkerLegend(lines) {
  const kinds = new Set(lines.flatMap(({ marks }) => marks.map(({ kind }) => kind)));
  if (lines.some(({ points }) => points.some((point) => listNonFinite(point).some(Boolean)))) kinds.add("non_finite");
  const items = Object.entries(MARKERS).filter(([kind]) => kinds.has(kind)).map(([kind, { glyph, tone }]) => (
    el("span", {}, el("i", { className: "glyph", style: `color:var(--${tone})`, "data-glyph": glyph }), words[`marker_${kind}`])));
  const isShaded = countJobs(lines) === 1 && listDiscarded(lines.find(isJobLine).marks).length > 0;
  patch(document.getElementById("markers"), [...items, isShaded ? el("span", {}, el("i", { className: "swatch discarded" }), words.marker_discarded) : null]);
  document.getElementById("view-clip").hidden = !kinds.has("anomaly");
}

/** Return a single job's vertical lines, at membership changes and branch points, and the spans of its discarded steps. */
function annotate(lines, scale) {
  const line = lines.findLast(isJobLine) ?? lines.at(-1);
  const steps = [...lines.flatMap(({ marks }) => marks).filter((mark) => mark.first === undefined).map(({ step }) => step), ...(line.branchSteps ?? [])];
  return {
    lines: steps.length <= MAX_DRAWN_MARKS ? steps.map((step) => scale.of(line, step)) : [],
    spans: listDiscarded(isJobLine(line) ? line.marks : []).map(([first, last]) => [scale.of(line, first - 0.5), scale.of(line, last + 0.5)]),
  };
}

/** Return a line without its membership changes, if it has many. */
function dropManyMarks(line) {
  return line.marks.length > MAX_DRAWN_MARKS ? { ...line, marks: line.marks.filter(({ kind }) => ["anomaly", "branch"].includes(kind)) } : line;
}

/** Draw one chart per metric. `metrics` maps each name to one {label, tone, points, marks, clock} per job.
 * A line with a `kind` is an "ancestor", which precedes its job's line, a "source", which may have `branchSteps`, or "validation".
 * A line with `isValidation` is dashed, and its `caption` replaces its label in the legend. */
export function drawCurves(metrics, titleOf = keepDistinct(Object.keys(metrics), titleMetric), compare = compareMetrics) {
  const isComparison = countJobs(Object.values(metrics).flat()) > 1;
  const ordered = Object.entries(metrics).sort(([one], [other]) => compare(one, other));
  placeCharts(ordered.map(([name]) => titleOf(name)));  // first, so that each chart is drawn in its final width
  for (const [place, [name, all]] of ordered.entries()) {
    const lines = place ? all.map(dropManyMarks) : all;
    draw(titleOf(name), () => {
      const scale = scaleOf(lines);
      const isAlone = (line) => !line.isValidation && lines.every((other) => other === line || other.isValidation);
      const summary = lines.map((line) => `${line.label} ${line.points.at(-1).non_finite.mean ?? formatNumber(line.points.at(-1).mean)}`).join(", ");
      const hasLegend = isComparison || !lines.every(isJobLine);
      const hasAncestors = lines.some(({ kind }) => kind === "ancestor");
      const fit = view.clipsSpikes ? fitWithoutSpikes(lines) : null;
      return {
        traces: lines.flatMap((line, index) => curve(line, scale, { isAlone: isAlone(line), index: hasAncestors ? 0 : index, ceiling: fit?.ceiling ?? Infinity })),
        axis: scale.axis, xaxis: NUMERIC_AXIS, summary, isLog: view.isLog, legend: hasLegend ? lines : [], yaxis: fit ? { range: fit.range } : undefined,
        ...(isComparison ? {} : annotate(lines, scale)),
      };
    });
  }
  showMarkerLegend(Object.values(metrics).flat());
}

/** Return the points grouped by their metric's name. */
export function byName(points) {
  const found = {};
  for (const point of points) {
    found[point.name] ??= [];
    found[point.name].push(point);
  }
  return found;
}

/** Draw the throughput over time, from the metric with the most buckets. */
export function drawThroughput(generations, job, metrics) {
  const [points = []] = Object.values(metrics).sort((one, other) => other.length - one.length);
  const windows = measureThroughput(generations, job, points), last = windows.findLast(({ rate }) => rate > 0);
  if (!last) return;
  const { axis, size } = chooseTimeAxis(windows.at(-1).end);
  draw(words.throughput, () => ({
    axis, xaxis: NUMERIC_AXIS, summary: formatNumber(last.rate), yaxis: { rangemode: "tozero" }, traces: [{
      x: windows.flatMap(({ begin, end }) => [begin / size, end / size]), y: windows.flatMap(({ rate }) => [rate, rate]),
      customdata: windows.flatMap(({ ranks }) => [ranks, ranks]), mode: "lines", line: { color: color("busy"), width: 2 },
      hovertemplate: `${words.rate}: %{y:.3g}<br>${words.ranks}: %{customdata}<extra></extra>`,
    }],
  }));
}

const redraw = () => charts.forEach((entry, name) => entry.make && draw(name, entry.make));
document.addEventListener("theme", redraw);
document.addEventListener("view", redraw);
