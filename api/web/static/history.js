// Pure functions that summarize a job's history: faults, rescales, progress and chart markers.

import { fill, words } from "./i18n.js";
import { formatDuration, percent, TERMINAL } from "./muster.js";
import { translateMessage } from "./messages.js";
import { isPlainScript, reported } from "./scripts.js";

/** Generation outcomes in which no rank failed. */
export const PLANNED = ["RESCALE", "PAUSED", "SUSPENDED", "TIMEOUT", "CANCELLED", "FINISHED", ""];
const STALL = ["detect", "decide", "form", "copy"];
/** Metric points are timestamped when they are collected, once a second, so shorter windows would mostly show jitter. */
const MIN_WINDOW_SECONDS = 10;
const MAX_WINDOWS = 60;
/** The codes of the anomalies after which training continues. */
const DISCARDING = ["anomaly_skipped", "anomaly_rolled_back"];
/** A frame in user code, of a Python traceback or of a compiled graph: USER_FRAME in api/cli/render.py. */
const USER_FRAME = /(?:File "|In file )[^"\n]*\/(?:code-[0-9a-f]+|jobs\/[a-z0-9]+\/files|script-\w+(?:\/up)+\/files)\/([^"\n]+?)(?:", line |:)(\d+).*(?:\n(?! *File ") +(.+))?/g;

const counted = (name, count) => fill(words[name], { count });

/** Summarize faults, rescales and drill results as {text, tone, job} items. `job` is the baseline run behind a result.
 * @returns {{text: string, tone?: string, job?: string}[]} */
export function summarizeHistory(job, drills) {
  if (!job.step) return [];
  const parts = [["n_faults", job.faults], ["n_rescales", job.rescales], ["n_redone", job.steps_redone]];
  const discarded = countDiscarded(job);
  return [...parts.map(([name, count]) => ({ text: counted(name, count) })),
    ...(discarded ? [{ text: counted("n_discarded", discarded), tone: "caution" }] : []),
    ...(isPlainScript(job.spec ?? {}) && !reported.rerun ? [{ text: words.of_script }] : []), ...proofs(drills)];
}

/** Return how many steps were skipped as anomalies or rolled back. */
function countDiscarded({ result, metrics }) {
  const { skipped, rolled_back: rolledBack } = result?.step_counts ?? { skipped: metrics?.steps_skipped, rolled_back: metrics?.steps_rolled_back };
  return (skipped ?? 0) + (rolledBack ?? 0);
}

function proofs(drills) {
  const twins = drills.filter((drill) => drill.twin !== null && !drill.isIncomparable);
  const other = twins.find((drill) => drill.equals_twin === false), same = twins.find((drill) => drill.equals_twin);
  if (other) return [{ text: words.other_weights, tone: "bad", job: other.twin }];
  if (same) return [{ text: words.same_weights, tone: "good", job: same.twin }];
  if (twins.length) return [{ text: words.baseline_pending, job: twins[0].twin }];
  if (drills.some((drill) => drill.each_sample_once === false)) return [{ text: words.samples_wrong, tone: "bad" }];
  return drills.some((drill) => drill.each_sample_once) ? [{ text: words.samples_once, tone: "good" }] : [];
}

/** Classify a membership change: failure, graceful exit, join, or restart from a checkpoint. */
function kindOf(before, after) {
  if (!after.is_in_place) return "restarted";
  if (!PLANNED.includes(before.outcome)) return "lost";
  return after.leaving.length || after.hosts.length < before.hosts.length ? "left" : "came";
}

/** Return the membership changes in order, as {kind, step, text}. */
export function marks(generations) {
  const started = generations.filter((item) => item.live_at);
  return started.slice(1).map((after, index) => {
    const before = started[index], kind = kindOf(before, after);
    const why = kind === "lost" || kind === "restarted" ? translateMessage(before.cause, before.cause_parts) : translateMessage(after.why, after.why_parts);
    const still = after.is_in_place ? STALL.reduce((sum, part) => sum + (after.seconds[part] ?? 0), 0)
      : (Date.parse(after.live_at) - Date.parse(before.ended_at)) / 1000;
    const redone = Math.max(0, before.ended_step - after.from_step);
    const values = { why, before: before.hosts.length, after: after.hosts.length, still: still < 10 ? fill(words.seconds, { count: Number(still.toFixed(2)) }) : formatDuration(still) };
    return { kind, step: after.from_step, text: fill(["PAUSED", "SUSPENDED"].includes(before.outcome) ? words.mark_resumed : words.mark, values) + (redone ? ` ${counted("n_redone", redone)}` : "") };
  });
}

/** Return the marks of the ANOMALY events. One that discards steps has `first`, the first of them. */
export function markAnomalies(events) {
  return events.filter(({ kind }) => kind === "ANOMALY").map(({ text, text_parts: parts }) => {
    const { step, first = step } = parts.values;
    return { kind: "anomaly", step, first: DISCARDING.includes(parts.kind) ? first : undefined, text: translateMessage(text, parts) };
  });
}

/** Return the discarded steps as ordered, disjoint ranges [first, last]. Two rollbacks may return to the same step. */
export function listDiscarded(allMarks) {
  const ranges = [];
  for (const { first, step } of allMarks.filter((mark) => mark.first !== undefined).sort((one, other) => one.first - other.first)) {
    const previous = ranges.at(-1);
    if (previous && first <= previous[1] + 1) previous[1] = Math.max(previous[1], step);
    else ranges.push([first, step]);
  }
  return ranges;
}

/** Return a function from step to seconds since training began, interpolated linearly within each generation. */
export function stepClock(generations, job) {
  const started = generations.filter((item) => item.live_at);
  if (!started.length) return () => null;
  const begin = Date.parse(started[0].live_at), at = (time) => (Date.parse(time) - begin) / 1000;
  const spans = started.map((item) => ({
    from: item.from_step, to: item.ended_step ?? Math.max(job.step, item.from_step),
    begin: at(item.live_at), end: at(item.ended_at ?? job.as_of),
  }));
  return (step) => {
    const span = spans.find(({ to }) => step <= to) ?? spans.at(-1);
    const share = span.to > span.from ? (step - span.from) / (span.to - span.from) : 1;
    return span.begin + Math.max(0, share) * Math.max(0, span.end - span.begin);
  };
}

/** Return consecutive windows {begin, end, rate, ranks}, in seconds since training began and steps/s. Between generations the rate is 0. */
export function measureThroughput(generations, job, points) {
  const started = generations.filter((item) => item.live_at), seconds = (time) => (Date.parse(time) - Date.parse(started[0].live_at)) / 1000;
  return started.flatMap((item, index) => {
    const edges = [{ time: seconds(item.live_at), step: item.from_step }];
    const last = { time: seconds(item.ended_at ?? job.as_of), step: Math.max(item.from_step, item.ended_step ?? job.step) };
    const width = Math.max(MIN_WINDOW_SECONDS, (last.time - edges[0].time) / MAX_WINDOWS);
    points.forEach(({ at, step }, place) => {
      if (!at || at === points[place + 1]?.at) return;  // only the last point of a batch is close to its timestamp
      const time = seconds(at), before = edges.at(-1);
      if (step > before.step && step <= last.step && time - before.time >= width && last.time - time >= width) edges.push({ time, step });
    });
    const windows = [...edges.slice(1), last].map(({ time, step }, place) => (
      { begin: edges[place].time, end: time, rate: (step - edges[place].step) / (time - edges[place].time), ranks: item.hosts.length }));
    if (started[index + 1]) windows.push({ begin: last.time, end: seconds(started[index + 1].live_at), rate: 0, ranks: 0 });
    return windows.filter(({ begin, end }) => end > begin);
  });
}

/** Format the percentage complete, training time and remaining time. */
export function progressLine(job) {
  if (job.training_seconds === null) return "";
  const isOver = TERMINAL.includes(job.phase);
  const parts = [
    job.steps_total && !isOver ? percent(job.step / job.steps_total) : null,
    job.result?.stopped_early ? words.stopped_early : null,
    fill(isOver ? words.took : words.since, { time: formatDuration(job.training_seconds) }),
    !isOver && job.seconds_left !== null ? fill(words.left, { time: formatDuration(job.seconds_left) }) : null,
  ];
  return parts.filter(Boolean).join(" · ");
}

/** Format the 1-based epoch, capped at the total. */
export function formatEpoch(job) {
  const all = job.spec.epochs, now = job.phase === "SUCCEEDED" && all ? all : job.epoch + 1;
  return all ? `${Math.min(now, all)} / ${all}` : `${now}`;
}

/** Return a traceback's innermost line of the user's own code as {file, line, code}, or null. */
export function findUserFrame(traceback) {
  const found = [...traceback.matchAll(USER_FRAME)].at(-1);
  return found ? { file: found[1], line: found[2], code: found[3] ?? "" } : null;
}

/** Return the bias-corrected exponential moving average. Nulls are preserved. */
export function smooth(values, weight) {
  let sum = 0, seen = 0;
  return values.map((value) => {
    if (value === null || weight === 0) return value;
    sum = weight * sum + (1 - weight) * value;
    seen = weight * seen + (1 - weight);
    return sum / seen;
  });
}
