// Plotly charts of metrics by step or time: one chart per metric, one curve per job.

import { words } from "./i18n.js";
import { el, formatNumber } from "./muster.js";
import { smooth } from "./history.js";
import { view } from "./view.js";

const SYMBOLS = { lost: "x", left: "circle-open", came: "triangle-up", restarted: "square", anomaly: "hexagram" };
const UNITS = [["day", 86400], ["hour", 3600], ["minute", 60], ["second", 1]];
/** Beyond this many markers, vertical lines would hide the curve, so only the symbols are drawn. */
const MAX_DRAWN_MARKS = 30;
/** Where non-finite values are marked, as a fraction of the chart's height. */
const NON_FINITE_HEIGHTS = { inf: 0.96, nan: 0.5, "-inf": 0.04 };
const charts = new Map();
// Adding a chart makes the others narrower: each is redrawn in its new width.
const widths = new ResizeObserver((entries) => entries.forEach(({ target }) => target.data && Plotly.Plots.resize(target)));
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

function chartFor(name) {
  if (!charts.has(name)) {
    const chart = el("div", { className: "chart", role: "img" });
    document.getElementById("charts").append(el("section", { className: "card" }, el("h2", {}, name), chart));
    charts.set(name, { chart, make: null });
    widths.observe(chart);
  }
  return charts.get(name);
}

/** Draw a chart. `make` returns {traces, axis, summary, isLog, lines} and is called again when the theme or chart options change. */
function draw(name, make) {
  const entry = chartFor(name);
  entry.make = make;
  const { traces, axis, summary, isLog = false, lines = [] } = make();
  const grid = { gridcolor: color("line"), zeroline: false, automargin: true };
  const layout = {
    margin: { l: 52, r: 12, t: 12, b: 36 }, showlegend: false, paper_bgcolor: "transparent", plot_bgcolor: "transparent",
    font: { color: color("soft") }, hoverlabel: { align: "left" }, hovermode: "closest",
    xaxis: { ...grid, title: { text: axis } }, yaxis: { ...grid, type: isLog ? "log" : "linear" },
    yaxis2: { overlaying: "y", range: [0, 1], fixedrange: true, visible: false },
    shapes: lines.map((x) => ({ type: "line", x0: x, x1: x, yref: "paper", y0: 0, y1: 1, line: { width: 1, dash: "dot", color: color("soft") } })),
  };
  entry.chart.setAttribute("aria-label", `${name}: ${summary}`);
  Plotly.react(entry.chart, traces, layout, { displayModeBar: false });
}

/** Return the horizontal axis: steps, or times in the unit that fits the longest job. */
function scaleOf(lines) {
  if (view.x === "step") return { axis: words.step, of: (line, step) => step };
  const longest = Math.max(...lines.map((line) => line.clock(line.points.at(-1).step) ?? 0));
  const [unit, size] = UNITS.find(([, seconds]) => longest >= 3 * seconds) ?? UNITS.at(-1);
  const format = new Intl.NumberFormat(document.documentElement.lang, { style: "unit", unit, unitDisplay: "short" });
  const name = format.formatToParts(2).find(({ type }) => type === "unit").value;
  return { axis: `${words.time} (${name})`, of: (line, step) => line.clock(step) / size };
}

/** Return one job's traces. Alternate curves are dashed because bitwise-identical jobs overlap exactly. */
function curve(line, scale, isAlone, index) {
  const x = line.points.map((point) => scale.of(line, point.step)), ink = color(line.tone);
  const mean = line.points.map((point) => point.mean), y = smooth(mean, view.smooth);
  // A value without a finite neighbor has no line segment, so it is drawn as a dot.
  const sizes = y.map((value, at) => (value !== null && (y[at - 1] ?? y[at + 1] ?? null) === null ? 7 : 0));
  const kept = line.marks.filter((mark) => mark.step <= line.points.at(-1).step);
  const near = kept.map((mark) => {
    const at = line.points.findIndex((point) => point.step >= mark.step);
    return y[at] ?? y[at - 1] ?? y[at + 1];  // a skipped step may have no finite value
  });
  return [
    ...(isAlone ? [shadeRange(line.points, x, ink)] : []),
    { x, y, mode: sizes.some(Boolean) ? "lines+markers" : "lines", marker: { size: sizes, opacity: 1 }, line: { color: ink, width: 2, dash: index % 2 ? "dash" : "solid" }, name: line.label, hovertemplate: `%{y:.4g}<extra>${line.label}</extra>` },
    {
      x: kept.map((mark) => scale.of(line, mark.step)), y: near, mode: "markers", hovertemplate: "%{text}<extra></extra>",
      text: kept.map((mark) => wrapText(`${words.step} ${mark.step}: ${mark.text}`)),
      marker: { size: 9, color: kept.map((mark) => color(["lost", "anomaly"].includes(mark.kind) ? "bad" : "ink")), symbol: kept.map((mark) => SYMBOLS[mark.kind]), line: { width: 1.5 } },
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
      mode: "markers+text", marker: { symbol: "diamond", size: 9, color: ink },
      text: points.map((_, at) => (at ? "" : kind)), textposition: kind === "inf" ? "bottom center" : "top center", textfont: { color: ink },
      customdata: points.map(({ first, step }) => (first === step ? `${step}` : `${first}–${step}`)),
      hovertemplate: `${words.step} %{customdata}: ${kind}<extra>${line.label}</extra>`,
    }];
  });
}

/** Wrap hover text and strip HTML characters, since Plotly does neither. */
const wrapText = (text) => text.replace(/[<>&]/g, " ").replace(/(.{40,60}?)([ ，；。])/g, "$1$2<br>");

/** Order metric names. The loss comes first, since every job has one. */
export const lossFirst = (one, other) => (other === "loss") - (one === "loss");

/** Draw one chart per metric. `metrics` maps each name to one {label, tone, points, marks, clock} per job. */
export function drawCurves(metrics) {
  for (const [name, lines] of Object.entries(metrics).sort(([one], [other]) => lossFirst(one, other))) {
    draw(name, () => {
      const scale = scaleOf(lines), isAlone = lines.length === 1;
      const summary = lines.map((line) => `${line.label} ${line.points.at(-1).non_finite.mean ?? formatNumber(line.points.at(-1).mean)}`).join(", ");
      const marked = isAlone && lines[0].marks.length <= MAX_DRAWN_MARKS ? lines[0].marks.map((mark) => scale.of(lines[0], mark.step)) : [];
      return { traces: lines.flatMap((line, index) => curve(line, scale, isAlone, index)), axis: scale.axis, summary, isLog: view.isLog, lines: marked };
    });
  }
}

/** Return the points grouped by their metric's name. */
export function byName(points) {
  const found = {};
  points.forEach((point) => (found[point.name] ??= []).push(point));
  return found;
}

/** Draw each generation's throughput as a bar that spans its steps. */
export function drawThroughput(generations, job) {
  const stepCount = (item) => (item.ended_step ?? job.step) - item.from_step;
  const started = generations.filter((item) => item.live_at && stepCount(item) > 0);
  if (!started.length) return;
  const throughput = started.map((item) => (1000 * stepCount(item)) / (new Date(item.ended_at ?? job.as_of) - new Date(item.live_at)));
  draw(words.throughput, () => ({
    axis: words.step, summary: throughput.map(formatNumber).join(", "), traces: [{
      type: "bar", x: started.map((item) => item.from_step + stepCount(item) / 2), width: started.map(stepCount), y: throughput,
      text: started.map((item) => `${item.hosts.length}`), textposition: "inside", insidetextfont: { color: color("card") },
      customdata: started.map((item) => `${item.hosts.length} ${words.ranks}`),
      hovertemplate: "%{y:.3g}/s<br>%{customdata}<extra></extra>", marker: { color: color("busy"), line: { width: 1, color: color("card") } },
    }],
  }));
}

const redraw = () => charts.forEach((entry, name) => entry.make && draw(name, entry.make));
document.addEventListener("theme", redraw);
document.addEventListener("view", redraw);
