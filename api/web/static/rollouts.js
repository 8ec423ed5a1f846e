// What the job page shows of an on-policy job: the order of its metrics, and one step's sample completions.

import { fill, words } from "./i18n.js";
import { attempt, compareMetrics, el, formatNumber, listMetrics, patch, request } from "./muster.js";
import { sanitize, translateMessage } from "./messages.js";
import { isEvaluation, stripEvaluation, titleMetric } from "./metrics.js";

const ORDER = ["reward", "rewards", "reward_std", "frac_reward_zero_std", "completion_length", "truncated_fraction", "entropy", "kl"];
const byId = (name) => document.getElementById(name);
const stepInput = byId("rollouts-step");
const path = `/v1/jobs/${encodeURIComponent(byId("job").dataset.job)}/rollouts?limit=1`;
/** The user's step, or null to follow the latest one. */
let chosenStep = null;

/** Return whether a job trains on its own completions. */
export function hasRollouts(job) {
  const names = listMetrics(job).map(stripEvaluation);
  return names.includes("completion_length") && names.includes("truncated_fraction");
}

export const hasRewards = (job) => listMetrics(job).map(stripEvaluation).includes("reward");

/** Return the title of a job's metric. With rewards, the loss of an on-policy job is that of its policy. */
export const titleJobMetric = (job, name) => (name === "loss" && hasRollouts(job) && hasRewards(job) ? words.rollouts_policy_loss : titleMetric(name));

/** Return the comparison that orders an on-policy job's metrics. Without rewards, the loss and the KL divergence lead. */
export function orderMetrics(job) {
  const order = hasRewards(job) ? ORDER : ["loss", "kl", ...ORDER];
  const rank = (name) => [...order, name].findIndex((each) => [name, stripEvaluation(name).split("/")[0]].includes(each));
  return (one, other) => rank(one) - rank(other) || Number(isEvaluation(one)) - Number(isEvaluation(other)) || compareMetrics(one, other);
}

function renderCompletion({ text, tokens, is_truncated: isTruncated, rewards, advantage }) {
  const fact = (name, value) => el("span", {}, `${sanitize(name)} `, el("b", {}, formatNumber(value)));
  const facts = Object.entries(rewards).map(([name, value]) => fact(name, value));
  if (facts.length) facts.push(fact(words.rollouts_advantage, Number(advantage.toFixed(6))));  // without the rounding error of the mean
  return el("li", {},
    el("p", { className: "ownership" }, facts, fact(words.rollouts_tokens, tokens), isTruncated ? el("span", { className: "caution" }, words.answer_truncated) : null),
    el("div", { className: "completion", dir: "auto" }, sanitize(text)));
}

function draw({ step, prompt, completions, error, error_parts: parts }) {
  if (document.activeElement !== stepInput) stepInput.value = step;
  byId("rollouts-latest").hidden = chosenStep === null;
  patch(byId("rollouts-prompt"), [error ? el("span", { className: "caution" }, translateMessage(error, parts)) : sanitize(prompt)]);
  patch(byId("rollouts"), completions.sort((one, other) => other.advantage - one.advantage).map(renderCompletion));
  patch(byId("rollouts-how"), [error ? null : fill(words.rollouts_how, { count: completions.length })]);
  if (byId("sampled").hidden) byId("charts").append(byId("sampled"));  // job.css places it after the first two
  byId("sampled").hidden = false;
}

/** Show the chosen step, or the nearest one that is committed. */
export async function refreshRollouts() {
  const step = chosenStep;
  const fetchRow = async (query) => (await request(`${path}&${query}`)).items[0];
  const row = (step && await fetchRow(`after=${step - 1}`)) || await fetchRow("tail=true");
  if (step !== chosenStep) return null;  // a later call has the user's new choice
  if (row) draw(row);
  return row;
}

function choose(step) {
  chosenStep = step;
  attempt(async () => {
    const row = await refreshRollouts();
    const isUnedited = row && stepInput.valueAsNumber === step;
    if (isUnedited) stepInput.value = row.step;
  });
}

// New steps must not replace the completions while the user is typing a step.
stepInput.addEventListener("focus", () => { chosenStep ??= stepInput.valueAsNumber; });
stepInput.addEventListener("change", () => choose(stepInput.validity.valid ? stepInput.valueAsNumber || null : null));
byId("rollouts-latest").addEventListener("click", () => choose(null));
