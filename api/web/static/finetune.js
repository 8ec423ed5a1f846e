// Fine-tuning form: previews the first sample with its loss mask.

import { words } from "./i18n.js";
import { el } from "./muster.js";
import { startForm } from "./recipe_form.js";

const { data, dataset, objective, reward } = document.getElementById("tune").elements;

function showOwnOptions() {
  for (const field of document.querySelectorAll("[data-objectives]")) {
    field.hidden = !field.dataset.objectives.split(" ").includes(objective.value);
  }
}

/** Return the rewards with the names under which their files are uploaded. */
async function readRewards() {
  if (reward.parentElement.hidden || !reward.value.trim()) return {};
  const items = reward.value.split(",").map((item) => item.trim());
  return { reward: items.map((item) => (/^[^/]+:/.test(item) ? `reward-code/${item}` : item)) };
}

/** Return the rewards, and the hub dataset as an entry of `data`. */
async function readFields() {
  const id = dataset.value.trim();
  return { ...await readRewards(), dataset: undefined, data: id ? { [id]: null } : {} };
}

function showSample({ sample: spans }) {
  const parts = spans.map(({ text, is_trained }) => (is_trained ? el("mark", {}, text) : text));
  document.getElementById("sample").replaceChildren(...parts);
  const hasLoss = spans.some((span) => span.is_trained);
  document.getElementById("sample-hint").textContent = hasLoss ? words.tune_sample_hint : words.tune_prompt_hint;
  return spans.length > 0;
}

objective.addEventListener("change", showOwnOptions);
showOwnOptions();
const requireData = () => { data.required = !dataset.value.trim(); };
dataset.addEventListener("input", requireData);
requireData();

await startForm({
  path: "/v1/finetune",
  readFields,
  completeDraft: (body) => (body.model ? { ...body, data: ["/data"] } : null),
  showPreview: showSample,
});
