// The fine-tuning and pretraining forms: uploads their files, then previews or submits the job.

import { fill, words } from "./i18n.js";
import { el, ExpectedError, explainError, idempotencyHeader, request } from "./muster.js";
import { offerSubmissionTeams } from "./caller.js";
import { translateMessage } from "./messages.js";
import { upload } from "./upload.js";
import { openPage } from "./urls.js";

/**
 * What differs between the forms.
 * @typedef {object} Command
 * @property {string} path The REST route.
 * @property {() => Promise<object>} readFields Return the fields of the request that the inputs do not give directly.
 * @property {(body: any) => object | null} completeDraft Return an unfinished request that the service can resolve.
 * @property {(preview: any) => boolean} showPreview Render the preview, and return whether it has any content.
 */

const [form, answer, bar, preview] = ["tune", "answer", "upload", "preview"].map((id) => document.getElementById(id));
const team = document.getElementById("team");
const choice = document.getElementById("choice");
const BOOLEANS = new Map([["true", true], ["false", false]]);
let latestChoice = 0;
const inputs = [...form.querySelectorAll("input, select[name], textarea[name]")];
const isOffered = (input) => !input.closest("[data-objectives][hidden]");
const setBusy = (isBusy) => form.querySelectorAll("button").forEach((button) => { button.disabled = isBusy; });

function showStatus(message, lines = [], isError = false) {
  answer.className = isError ? "bad" : "";
  answer.replaceChildren(message, el("ul", {}, lines.map((line) => el("li", {}, line))));
}

const splitLines = (text) => text.split("\n").filter((line) => line.trim());

function readValue(input) {
  if (input.tagName === "TEXTAREA" && !("text" in input.dataset)) return splitLines(input.value);
  if (input.type === "number") return input.valueAsNumber;
  return input.tagName === "SELECT" ? BOOLEANS.get(input.value) ?? input.value : input.value.trim();
}

/** Return the options that have a value. The program supplies the defaults. */
async function readOptions(command) {
  const entries = inputs.filter((input) => input.type !== "file" && input.value.trim() && isOffered(input))
    .map((input) => [input.name, readValue(input)]);
  const overrides = splitLines(form.elements.overrides.value);
  return { ...Object.fromEntries(entries), ...await command.readFields(), team: team.value || null, overrides };
}

/** Upload all files. Return `data`, and the options that name one of its files. */
async function uploadFiles() {
  const digests = new Map(), options = {};
  for (const input of inputs.filter((each) => !("inline" in each.dataset) && isOffered(each))) {
    for (const file of input.files ?? []) {
      const name = input.name === "data" ? file.name : `${input.name}/${file.name}`;
      if (!input.multiple) options[input.name] = name;
      if (digests.has(name)) throw new ExpectedError(fill(words.tune_duplicate, { file: file.name }));
      showStatus(fill(words.tune_uploading, { file: file.name }));
      digests.set(name, await upload(file, (_, value, max) => { Object.assign(bar, { max, value, hidden: false }); }));
    }
  }
  return { ...options, data: Object.fromEntries(digests) };
}

function showResult(command, { preview: report, warnings, warnings_parts: warningParts }) {
  const { notes } = report;
  preview.hidden = !command.showPreview(report);
  const others = warnings.map((text, index) => ({ text, parts: warningParts[index] })).filter((warning) => !notes.some(({ text }) => text === warning.text));
  showStatus(preview.hidden ? "" : words.form_acceptable, [...notes, ...others].map(({ text, parts }) => translateMessage(text, parts)));
  preview.scrollIntoView();
}

/** Show the device, precision and batch size that the service would choose. Errors are left to the submission. */
async function showChoice(command) {
  const number = ++latestChoice;
  const body = await readOptions(command).then(command.completeDraft, () => null);
  const canAsk = body && team.value && document.body.dataset.role !== "reader";
  const result = canAsk && await request(`${command.path}?dry_run=true&preflight=false`, { method: "POST", body }).catch(() => null);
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

async function send(command, isDryRun) {
  const options = await readOptions(command), files = await uploadFiles();
  const body = { ...options, ...files, data: { ...options.data, ...files.data } };
  bar.hidden = true;
  showStatus(words.tune_checking);
  const result = await request(`${command.path}?dry_run=${isDryRun}`, { method: "POST", body, headers: idempotencyHeader() });
  if (result.id) openPage(`/jobs/${result.id}`);
  else showResult(command, result);
}

/**
 * Enable the form.
 * @param {Command} command
 */
export async function startForm(command) {
  // The browser cannot report an invalid field inside a closed section.
  form.addEventListener("invalid", (event) => reveal(event.target), true);
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    setBusy(true);
    preview.hidden = true;
    inputs.forEach((input) => { input.ariaInvalid = null; });
    await send(command, event.submitter.id === "check").catch(showError);
    bar.hidden = true;
    setBusy(false);
  });
  form.addEventListener("change", () => showChoice(command));
  await offerSubmissionTeams(team, team.parentElement).catch(showError);
  setBusy(false);
  await showChoice(command);
}
