// Code folder picker and upload. Files are reread on every submission because they may have changed.

import { fill, words } from "./i18n.js";
import { call } from "./exact.js";
import { FieldError } from "./validation.js";
import { decodeFile } from "./text.js";
import { pack } from "./bundle.js";
import { selectFiles, describeExcess, size, describeExcluded } from "./packing.js";

const NAMES = ["job.yaml", "job.yml", "job.json"];
const input = document.getElementById("folder"), errorText = document.getElementById("folder-trouble");
const state = { files: null, sent: null };

export const isChosen = () => state.files !== null;

/** The folder as a field of the form. */
export const field = {
  name: words.form_folder,
  input,
  showError(problem) {
    errorText.hidden = !problem;
    errorText.textContent = problem;
    if (problem) input.setAttribute("aria-invalid", "true");
    else input.removeAttribute("aria-invalid");
  },
};

/** Return the contents of the job file. If there is none, show a hint and return null. */
async function jobFile() {
  const spec = NAMES.map((known) => state.files.find(({ name }) => name === known)).find(Boolean);
  if (spec) return decodeFile(spec.file);
  const below = state.files.find(({ name }) => NAMES.some((known) => name.endsWith(`/${known}`)))?.name.replace(/\/[^/]*$/, "");
  field.showError(below ? fill(words.form_yaml_below, { folder: below }) : words.form_no_yaml);
  return null;
}

/** Load the selected files and return the contents of the job file, or null. */
export async function choose(list) {
  const all = [...list].map((file) => ({ name: file.webkitRelativePath.replace(/^[^/]*\//, ""), file }));
  const { files, left } = await selectFiles(all), [folder] = list[0].webkitRelativePath.split("/"), out = all.length - files.length;
  state.files = files;
  const summary = fill(words.form_chosen, { folder, count: files.length, size: size(files) });
  document.getElementById("chosen").textContent = out ? `${summary} (${fill(words.form_left_out, { count: out })})` : summary;
  document.getElementById("left").textContent = describeExcluded(left);
  field.showError("");
  const text = await jobFile(), excess = describeExcess(files);
  if (excess) field.showError(excess);
  return text;
}

/** Upload the bundle if needed and return its digest. Throws FieldError if the folder is too large or has changed on disk. */
export async function upload() {
  const excess = describeExcess(state.files);
  if (excess) throw new FieldError(excess);
  const packed = await pack(state.files).catch(() => {
    throw new FieldError(words.form_moved);
  });
  if (state.sent !== packed.digest) await call(`/v1/bundles/${packed.digest}`, packed.data);
  state.sent = packed.digest;
  return packed.digest;
}
