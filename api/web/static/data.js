// Selection of the files that are uploaded separately from the code bundle. See workers/common/jobfolder/data_files.py.

import { isMapping } from "./exact.js";
import { isTooLarge, largest } from "./packing.js";

const MIN_SINGLE_BYTES = 8 * 2 ** 20, MAX_SINGLE_FILES = 200, BLOCK_BYTES = 512;
const encode = (text) => new TextEncoder().encode(text);
const normalize = (path) => String(path).replace(/^\.\//, "").replace(/\/$/, "");

/** Return the header, content and padding of one tar member. */
function tarMember(type, content) {
  const header = new Uint8Array(BLOCK_BYTES);
  const fields = { 0: "file", 100: "0000644", 124: content.size.toString(8).padStart(12, "0"), 148: " ".repeat(8), 156: type, 257: "ustar  " };
  Object.entries(fields).forEach(([offset, text]) => header.set(encode(text), Number(offset)));
  header.set(encode(`${header.reduce((sum, byte) => sum + byte).toString(8).padStart(6, "0")}\0`), 148);
  return [header, content, new Uint8Array((BLOCK_BYTES - (content.size % BLOCK_BYTES)) % BLOCK_BYTES)];
}

/** Return a tar archive that refers to the files instead of holding their bytes. GNU's "L" members carry the names. */
function archive(files, prefix) {
  const members = [...files].sort((one, other) => (one.name < other.name ? -1 : 1))
    .flatMap(({ name, file }) => [...tarMember("L", new Blob([`${name.slice(prefix.length)}\0`])), ...tarMember("0", file)]);
  return new Blob([...members, new Uint8Array(2 * BLOCK_BYTES)]);
}

/** Return the files to bundle, and the uploads ([name, blob]) for those that do not fit. `python` stays in the bundle. */
export function splitFiles(files, python) {
  if (!isTooLarge(files)) return { bundled: files, uploads: [] };
  const isCode = ({ name }) => /\.(py|sh)$/.test(name) || name === python;
  const singles = largest(files.filter((each) => !isCode(each) && each.file.size >= MIN_SINGLE_BYTES)).slice(0, MAX_SINGLE_FILES);
  const rest = files.filter((each) => !singles.includes(each)), uploads = singles.map(({ name, file }) => [name, file]);
  if (!isTooLarge(rest)) return { bundled: rest, uploads };
  return { bundled: rest.filter(isCode), uploads: [...uploads, ["./", archive(rest.filter((each) => !isCode(each)), "")]] };
}

/** Resolve a spec's `data` in the selected folder. Return the uploads, the files in them, and the remaining entries. */
export function resolveData(data, files) {
  const entries = isMapping(data) ? Object.entries(data) : [data ?? []].flat().map((path) => [path, path]);
  const uploads = [], remaining = [], used = new Set();
  for (const [key, value] of entries) {
    // The selected folder takes precedence over the uploads of a job that is resubmitted.
    const name = normalize(key), path = /^[0-9a-f]{64}$/.test(value) ? name : normalize(value);
    const found = files.filter((each) => each.name === path || each.name.startsWith(`${path}/`));
    const replaced = found.length ? files.filter((each) => each.name.startsWith(`${name}/`)) : [];
    [...found, ...replaced].filter((each) => !each.name.endsWith(".py")).forEach((each) => used.add(each));
    if (found.length) uploads.push(found[0].name === path ? [name, found[0].file] : [`${name}/`, archive(found, `${path}/`)]);
    else if (name) remaining.push([key, value]);
  }
  return { uploads, used, remaining };
}
