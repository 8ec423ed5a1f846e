// Pretraining form: sends config.json inline, and previews each source's size, share, repetitions and text.

import { fill, words } from "./i18n.js";
import { el, ExpectedError } from "./muster.js";
import { startForm } from "./recipe_form.js";

const [config, model, fromScratch] = ["config", "model", "from_scratch"].map((id) => document.getElementById(id));
const UNKNOWN = "?";
const createFormat = (options) => {
  const format = new Intl.NumberFormat(document.documentElement.lang, options);
  return (value) => (value === null ? UNKNOWN : format.format(value));
};
const formatInteger = createFormat({});
const formatCount = createFormat({ notation: "compact", maximumSignificantDigits: 3 });
const formatShare = createFormat({ style: "percent", maximumSignificantDigits: 3 });
const formatRatio = createFormat({ minimumFractionDigits: 2, maximumFractionDigits: 2 });

async function readConfig() {
  const [file] = config.files;
  if (!file) return {};
  // The request would take the file as overrides of the model's configuration, and load its weights.
  if (model.value.trim()) throw new ExpectedError(words.pretrain_two_models);
  try {
    return { config: JSON.parse(await file.text()) };
  } catch (error) {
    throw new ExpectedError(fill(words.pretrain_config_invalid, { file: file.name, why: error.message }));
  }
}

function renderSource({ name, files, tokens, share, tokens_used: used, repetitions }) {
  const cells = [formatInteger(files), formatCount(tokens), formatShare(share), formatCount(used), formatRatio(repetitions)];
  return el("tr", {}, [name, ...cells].map((text) => el("td", {}, text)));
}

function renderPhase({ step, tokens, shares }) {
  const listed = Object.entries(shares).map(([name, share]) => `${name} ${formatShare(share)}`).join(", ");
  return el("li", {}, fill(words.pretrain_phase, { step: formatInteger(step), tokens: formatCount(tokens), shares: listed }));
}

function renderSample({ name, sample }) {
  return [el("dt", {}, name), el("dd", {}, el("pre", {}, sample))];
}

function showPlan({ plan }) {
  if (!plan) return false;
  const sizes = { parameters: formatCount(plan.parameters), steps: formatInteger(plan.steps), tokens: formatCount(plan.tokens) };
  document.getElementById("plan-summary").textContent = fill(words.pretrain_summary, sizes);
  document.querySelector("#plan tbody").replaceChildren(...plan.sources.map(renderSource));
  document.getElementById("plan-phases").replaceChildren(...(plan.phases.length > 1 ? plan.phases.map(renderPhase) : []));
  const sampled = plan.sources.filter(({ sample }) => sample !== null);
  document.getElementById("plan-samples").hidden = sampled.length === 0;
  document.querySelector("#plan-samples dl").replaceChildren(...sampled.flatMap(renderSample));
  return true;
}

function completeDraft(body) {
  const isComplete = (body.model || body.config) && (body.tokens || body.steps);
  return isComplete ? { sources: ["/data"], ...body } : null;
}

// A new model has no weights to start from, so the option applies only to an existing one.
config.addEventListener("change", () => { fromScratch.parentElement.hidden = config.files.length > 0; });
await startForm({ path: "/v1/pretrain", readFields: readConfig, completeDraft, showPreview: showPlan });
