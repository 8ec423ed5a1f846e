// The titles of metrics. Those that a job's own code reports keep their names.

import { fill, words } from "./i18n.js";

export const isEvaluation = (name) => name.startsWith("eval_");

/** Return the training metric that corresponds to a validation metric. Other names stay as they are. */
export const stripEvaluation = (name) => name.replace(/^eval_/, "");

/** Return a metric's title in the UI language. */
export function titleMetric(name) {
  if (Object.hasOwn(words, `metric.${name}`)) return words[`metric.${name}`];
  if (isEvaluation(name)) return fill(words.metric_validation, { name: titleMetric(stripEvaluation(name)) });
  return name.startsWith("rewards/") ? fill(words.metric_function, { name: name.slice("rewards/".length) }) : name;
}

/** Wrap `titleOf` so that no two of `names` share a title, as loss and a job's own "Loss" would. */
export const keepDistinct = (names, titleOf) => (name) => (names.includes(titleOf(name)) ? name : titleOf(name));
