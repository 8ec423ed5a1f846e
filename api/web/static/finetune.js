// Fine-tuning form: uploads the data files, then previews or submits the job.

import { fill, words } from "./i18n.js";
import { el, ExpectedError, explainError, idempotencyHeader, request } from "./muster.js";
import { offerSubmissionTeams } from "./caller.js";
import { translateMessage } from "./messages.js";
import { upload } from "./upload.js";
import { openPage } from "./urls.js";

const [form, answer, bar, preview, sample] = ["tune", "answer", "upload", "preview", "sample"].map((id) => document.getElementById(id));
const team = document.getElementById("team");
const choice = document.getElementById("choice");
const BOOLEANS = new Map([["true", true], ["false", false]]);
let latestChoice = 0;
const inputs = [...form.querySelectorAll("input, select[name]")];
const setBusy = (isBusy) => form.querySelectorAll("button").forEach((button) => { button.disabled = isBusy; });

function showStatus(message, lines = [], isError = false) {
  answer.className = isError ? "bad" : "";
  answer.replaceChildren(message, el("ul", {}, lines.map((line) => el("li", {}, line))));
}

function readValue(input) {
  if (input.type === "number") return input.valueAsNumber;
  return input.tagName === "SELECT" ? BOOLEANS.get(input.value) ?? input.value : input.value.trim();
}

/** Return the options that have a value. The program supplies the defaults. */
function readOptions() {
  const entries = inputs.filter((input) => input.type !== "file" && input.value.trim())
    .map((input) => [input.name, readValue(input)]);
  return { ...Object.fromEntries(entries), team: team.value || null, overrides: form.elements.overrides.value.split("\n").filter((line) => line.trim()) };
}

/** Upload all files. Return `data`, and the options that name one of its files. */
async function uploadFiles() {
  const digests = new Map(), options = {};
  for (const input of inputs) {
    for (const file of input.files ?? []) {
      const name = input.name === "data" ? file.name : `${input.name}/${file.name}`;
      if (input.name !== "data") options[input.name] = name;
      if (digests.has(name)) throw new ExpectedError(fill(words.tune_duplicate, { file: file.name }));
      showStatus(fill(words.tune_uploading, { file: file.name }));
      digests.set(name, await upload(file, (_, value, max) => { Object.assign(bar, { max, value, hidden: false }); }));
    }
  }
  return { ...options, data: Object.fromEntries(digests) };
}

function showPreview({ preview: { sample: spans, notes }, warnings, warnings_parts: warningParts }) {
  sample.replaceChildren(...spans.map(({ text, is_trained }) => (is_trained ? el("mark", {}, text) : text)));
  preview.hidden = !spans.length;
  const others = warnings.map((text, index) => ({ text, parts: warningParts[index] })).filter((warning) => !notes.some(({ text }) => text === warning.text));
  showStatus(spans.length ? words.form_acceptable : "", [...notes, ...others].map(({ text, parts }) => translateMessage(text, parts)));
  preview.scrollIntoView();
}

/** Show the device, precision and batch size that the service would choose. Errors are left to the submission. */
async function showChoice() {
  const number = ++latestChoice;
  const options = readOptions();
  const canAsk = options.model && team.value && document.body.dataset.role !== "reader";
  const body = { ...options, data: ["/data"] };
  const result = canAsk && await request("/v1/finetune?dry_run=true&preflight=false", { method: "POST", body }).catch(() => null);
  if (number !== latestChoice) return;
  const lines = result ? result.warnings.map((text, index) => translateMessage(text, result.warnings_parts[index])) : [];
  choice.replaceChildren(...lines.map((line) => el("li", {}, line)));
}

function showError(error) {
  const invalid = inputs.filter((input) => error.errors?.some(({ field }) => field === input.name));
  invalid.forEach((input) => { input.ariaInvalid = "true"; reveal(input); });
  invalid[0]?.focus();
  showStatus(explainError(error), [], true);
}

function reveal(input) {
  input.closest("details")?.setAttribute("open", "");
}

async function send(isDryRun) {
  const body = { ...readOptions(), ...await uploadFiles() };
  bar.hidden = true;
  showStatus(words.tune_checking);
  const result = await request(`/v1/finetune?dry_run=${isDryRun}`, { method: "POST", body, headers: idempotencyHeader() });
  if (result.id) openPage(`/jobs/${result.id}`);
  else showPreview(result);
}

// The browser cannot report an invalid field inside a closed section.
form.addEventListener("invalid", (event) => reveal(event.target), true);
form.addEventListener("submit", async (event) => {
  event.preventDefault();
  setBusy(true);
  preview.hidden = true;
  inputs.forEach((input) => { input.ariaInvalid = null; });
  await send(event.submitter.id === "check").catch(showError);
  bar.hidden = true;
  setBusy(false);
});
form.addEventListener("change", showChoice);
await offerSubmissionTeams(team, team.parentElement).catch(showError);
setBusy(false);
await showChoice();
