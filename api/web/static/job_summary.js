// The top of the job page: ownership, history, metrics, hyperparameters and result.

import { fill, words } from "./i18n.js";
import { el, formatCount, formatGoodput, formatMetric, formatNumber, listMetrics, patch, percent, progressBar, TERMINAL } from "./muster.js";
import { canChange } from "./caller.js";
import { formatEpoch, progressLine, summarizeHistory } from "./history.js";
import { translateMessage } from "./messages.js";
import { stripEvaluation, titleMetric } from "./metrics.js";
import { hasRewards, hasRollouts, orderMetrics, titleJobMetric } from "./rollouts.js";
import { isPlainScript, reported } from "./scripts.js";
import { hasSources, splitMetric, sumSourceTokens } from "./sources.js";
import { listHyperparameters } from "./specs.js";
import { listLabels } from "./tables.js";
import { siteUrl } from "./urls.js";

const byId = (name) => document.getElementById(name);
const fact = (name, value, properties = {}) => el("div", properties, el("span", {}, name), el("strong", {}, value));
const detail = (name, value, properties = {}) => el("div", properties, el("dt", {}, name), el("dd", {}, value));
const link = (path, text) => el("a", { href: siteUrl(path) }, text);

function showOwnership(job) {
  const values = { owner: job.owner, team: job.team, priority: words[`priority_${job.priority}`] ?? job.priority };
  const source = job.spec.replay_of;
  const labels = listLabels(job).map((label) => link(`/?${new URLSearchParams({ label })}`, label));
  if (job.trial) values.job_sweep = link(`/sweeps/${encodeURIComponent(job.trial.sweep)}`, fill(words.job_trial_of, job.trial));
  if (labels.length) values.job_labels = labels.flatMap((label, index) => (index ? [", ", label] : [label]));
  if (job.note) values.job_note = job.note;
  if (source) values.replay_source = link(`/jobs/${encodeURIComponent(source)}`, source);
  patch(byId("ownership"), Object.entries(values).map(([name, value]) => el("span", {}, `${words[name]} `, el("b", {}, value))));
  byId("read-only").hidden = canChange(job);
}

function showStory(job, drills) {
  const parts = summarizeHistory(job, drills).map(({ text, tone = "", job: twin }) =>
    (twin ? el("a", { className: tone, href: siteUrl(`/compare?job=${job.id}&job=${twin}`) }, text) : el("span", { className: tone }, text)));
  patch(byId("story"), parts.flatMap((part, index) => (index ? [" · ", part] : [part])));
  byId("story").hidden = !parts.length;
}

/** Warn while a restart would lose a script's progress. A new event does not reload the job, so it may be ahead. */
function showRerun(job) {
  const isCurrent = job.continuation && job.continuation_parts.kind !== "stop_undecided";
  const continuation = isCurrent ? { text: job.continuation, text_parts: job.continuation_parts } : null;
  const rerun = TERMINAL.includes(job.phase) ? null : reported.rerun && (continuation ?? reported.rerun);
  const event = job.phase === "WAITING" && isPlainScript(job.spec) ? continuation ?? rerun : rerun;
  patch(byId("rerun"), event ? [translateMessage(event.text, event.text_parts)] : []);
  byId("rerun").hidden = !event;
}

function describeRanks(job) {
  const isChanging = job.desired_ranks !== null && job.desired_ranks !== job.ranks;
  return isChanging ? `${job.ranks} (${fill(words.asked_for, { ranks: job.desired_ranks })})` : `${job.ranks}`;
}

/** Return the counters of the job's progress, which are less prominent than its metrics. */
function listCounters(job) {
  const stalls = fill(words.stalled, { seconds: job.stalled_seconds.toFixed(2), redone: job.steps_redone });
  const goodput = formatGoodput(job);
  // Each source of a mixture has its own epochs, and `muster tokenize` has none.
  const hasEpochs = job.spec.epochs || !(hasSources() || job.spec.script?.[1] === "muster.tokenize");
  return [
    TERMINAL.includes(job.phase) ? null : fact(words.ranks, describeRanks(job)),
    job.step && hasEpochs ? fact(words.epoch, formatEpoch(job)) : null,
    job.samples && !isPlainScript(job.spec) ? fact(words.samples, job.samples.toLocaleString()) : null,
    goodput === "–" ? null : fact(words.goodput, goodput, { title: `${words.goodput_how}\n${stalls}` }),
  ];
}

/** Return the conformance check's verdict on each layout, or its latest state while the job has no result. */
function listVerdicts(job) {
  if (job.result?.conformance) return job.result.conformance;
  return job.conformance ? [{ text: job.conformance, text_parts: job.conformance_parts }] : [];
}

/** Return the codes of a message, or of a list of messages, and of those nested in them. */
function listCodes(value) {
  if (Array.isArray(value)) return value.flatMap(listCodes);
  return value?.kind ? [value.kind, ...listCodes(Object.values(value.values))] : [];
}

/** The outcome of a verdict by the codes of its message, for a job that has no result. The first match applies. */
const OUTCOMES = Object.entries({
  failed: /^conformance_(mismatch|default_graph)$/, running: /^conformance_running$/,
  skipped: /^conformance_(skipped|unfinished|part_block)$/, passed: /^conformance_passed_/,
});
const WARNINGS = /^conformance_(modes_differ|update_modes_differ|shared_samples|constant_noise)$/;

/** Return one outcome for all of a job's verdicts. */
export function summarizeVerdicts(verdicts) {
  const outcomes = new Set(verdicts.map(({ outcome, text_parts: parts }) => (
    outcome ?? OUTCOMES.find(([, pattern]) => listCodes(parts).some((code) => pattern.test(code)))?.[0] ?? "skipped")));
  const codes = listCodes(verdicts.map(({ text_parts: parts }) => parts));
  const hasPassedPart = outcomes.has("passed") || codes.some((code) => code.startsWith("conformance_passed_"));
  if (outcomes.has("failed")) return "failed";
  if (outcomes.has("running")) return "running";
  if (codes.some((code) => WARNINGS.test(code))) return "warned";
  if (outcomes.has("skipped")) return hasPassedPart ? "partial" : "skipped";
  return "passed";
}

/** Render the conformance check's outcome on one line, which unfolds to the verdicts. */
function renderConformance(job) {
  const verdicts = listVerdicts(job);
  if (!verdicts.length) return null;
  const outcome = summarizeVerdicts(verdicts);
  const summary = el("summary", { className: { passed: "good", failed: "bad", warned: "caution" }[outcome] }, words[`conformance_${outcome}`]);
  const texts = verdicts.map(({ text, text_parts: parts }) => el("p", {}, translateMessage(text, parts)));
  return detail(words.conformance, el("details", { id: "conformance", open: byId("conformance")?.open }, summary, texts));
}

function listResults(job) {
  const { best, step_counts: counts, weights_sha256: digest } = job.result ?? {};
  return [
    best ? detail(words.best_checkpoint, fill(words.best_at, { ...best, metric: titleMetric(best.metric), value: formatNumber(best.value) })) : null,
    counts ? detail(words.step_counts, fill(words.step_counts_are, counts)) : null,
    renderConformance(job),
    digest ? detail(words.weights, el("code", {}, digest), { title: words.weights_how }) : null,
  ];
}

/** Return the job's latest metrics. A job with a token budget or an MFU has those and its throughput in words. */
function listFigures(job) {
  const { token_budget: budget, tokens_trained: trained, tokens_per_second: rate, mfu } = job.metrics;
  const figures = new Map(listMetrics(job).filter((name) => !splitMetric(name)).map((name) => [name, fact(titleMetric(name), formatMetric(job, name), { title: name })]));
  const hasMfu = mfu > 0 && mfu <= 1; // a program's own metric of this name may be a percentage already
  if (!budget && !hasMfu) return [...figures.values()];
  const counts = [Math.max(trained ?? 0, sumSourceTokens()), budget];
  const inWords = {
    ...(budget ? { tokens_trained: fact(words.tokens_trained, counts.map(formatCount).join(" / "), { title: counts.map((count) => count.toLocaleString()).join(" / ") }) } : {}),
    ...(rate ? { tokens_per_second: fact(words.token_rate, formatCount(rate)) } : {}),
    ...(hasMfu ? { mfu: fact("MFU", percent(mfu), { title: words.mfu_how }) } : {}),
  };
  for (const name of ["tokens", "token_budget", ...Object.keys(inWords)]) figures.delete(name);
  return [...Object.values(inWords), ...figures.values()];
}

/** Return an on-policy job's main metrics, and in smaller type its other training metrics. The charts have the rest. */
function renderRolloutFigures(job) {
  const names = listMetrics(job).sort(orderMetrics(job));
  const isMain = (name) => (hasRewards(job) ? ["reward"] : ["loss", "kl"]).includes(stripEvaluation(name));
  const render = (name) => fact(titleJobMetric(job, name), formatMetric(job, name), { title: name });
  const others = names.filter((name) => !isMain(name) && name === stripEvaluation(name));
  return [el("div", { className: "figures metrics" }, names.filter(isMain).map(render)), el("div", { className: "figures" }, others.map(render))];
}

function showFacts(job) {
  byId("facts").hidden = TERMINAL.includes(job.phase) && !job.steps_total && !listMetrics(job).length;
  patch(byId("facts"), [
    ...(hasRollouts(job) ? renderRolloutFigures(job) : [el("div", { className: "figures metrics" }, listFigures(job))]),
    el("div", {}, job.step || job.steps_total ? `${words.step} ` : null, ...progressBar(job), el("small", {}, progressLine(job))),
    el("div", { className: "figures" }, listCounters(job)),
    el("dl", { className: "results" }, listResults(job)),
    job.result?.bitwise_reproducible === false ? el("div", { className: "caution" }, words.not_reproducible) : null,
  ]);
}

/** Render everything above the charts, except the actions and the failure. */
export function showSummary(job, drills) {
  showOwnership(job);
  showStory(job, drills);
  showRerun(job);
  showFacts(job);
  patch(byId("hyperparameters"), [...listHyperparameters(job.spec), ...reported.batchSizes].map(([name, text]) => detail(name, text)));
}
