// Localization of service messages, using the catalogs served at /v1/sentences.

import { nameField } from "./batch.js";
import { siteUrl } from "./urls.js";

// The catalog needs a session, which the sign-in page does not have.
const catalog = document.documentElement.lang === "zh" && document.body.dataset.role ? await load() : {};
/** Translations of messages without arguments, keyed by English text, for messages that carry no code. */
const fixed = new Map(Object.values(catalog).filter(([english]) => !english.includes("{")));

/** Arguments that hold user-chosen names are never translated: a job may be called "save". */
const NAMES = new Set(["name", "node", "job", "jobs", "team", "user", "field", "file", "value"]);

/** How English messages, mostly stored ones of earlier releases, name the batch sizes, and how pages do. */
const RETIRED_PHRASES = [
  [" (`shards`)", ""], [" (shard_batch)", ""], ["lower shards,", "lower global_batch_size,"],
  ["shards × shard_batch", "global_batch_size"], ["lower shard_batch", "lower micro_batch_size"],
  ["shard_batch applies", "micro_batch_size applies"],
];

/** Colors, cursor movements and links: ESCAPE_SEQUENCES in api/cli/render.py. */
// biome-ignore lint/suspicious/noControlCharactersInRegex: they are what it removes
const ESCAPE_SEQUENCES = /\x1b(?:\[[0-?]*[ -/]*[@-~]|\(B|\]8;[^\x07\x1b\n]*(?:\x07|\x1b\\))/g;
// biome-ignore lint/suspicious/noControlCharactersInRegex: they are what it replaces
const CONTROL_CHARACTERS = /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]/g;

/** Strip terminal colors and cursor movements from a program's output, and replace other control characters. */
export const sanitize = (text) => text.replace(ESCAPE_SEQUENCES, "").replace(CONTROL_CHARACTERS, "�");

async function load() {
  try {
    const response = await fetch(siteUrl("/v1/sentences"));
    return response.ok ? await response.json() : {};
  } catch {
    return {};  // fall back to English
  }
}

function render(value) {
  if (Array.isArray(value)) return value.map(render).join("；");
  if (typeof value !== "object") return fixed.get(value) ?? `${value}`;
  return catalog[value.kind][1].replace(/\{\{|\}\}|\{(\w+)\}/g, (escaped, name) => {
    if (!name) return escaped[0];
    if (name === "field" && /^script_(program|elastic)_field$/.test(value.kind)) return nameField(value.values[name]);
    if (name === "expected" && value.kind.startsWith("value_")) return render(value.values[name]).replace(" or ", " 或 ");
    return NAMES.has(name) && typeof value.values[name] === "string" ? value.values[name] : render(value.values[name]);
  });
}

/** Return a service message in the UI language. `parts` holds its code and arguments, as in `reason_parts`. */
export function translateMessage(text, parts = null) {
  try {
    return sanitize(render(parts ?? text ?? ""));
  } catch {
    // The English text, or that of a message code from another release.
    const english = RETIRED_PHRASES.reduce((message, [old, current]) => message.replace(old, current), text ?? "");
    // The other failure kinds, such as NODE_LOST, explain themselves.
    return sanitize(parts?.values?.outcome === "USER" ? english.replace(/^USER: /, "user error: ") : english);
  }
}

/** Return an API error response in the UI language: its `message`, and its field `errors`, each with its `parts` and a translated `text`. */
export function translateProblem({ detail, detail_parts: parts, errors = [], errors_parts: errorParts = [] }) {
  const items = errors.map((error, index) => ({ ...error, parts: errorParts[index], text: translateMessage(error.problem, errorParts[index]) }));
  if (parts?.kind !== "invalid_fields") return { message: translateMessage(detail, parts), errors: items };
  const isTranslated = parts.kind in catalog;
  const [colon, semicolon] = isTranslated ? ["：", "；"] : [": ", "; "];
  const message = items.map(({ field, text }) => (field.startsWith("(") ? text : `${nameField(field)}${colon}${text}`)).join(semicolon);
  const isRenamed = items.some(({ field }) => nameField(field) !== field);
  return { message: isTranslated || isRenamed ? message : detail, errors: items };
}
