// Derivation of the form's fields and groups from the JSON Schema of the job spec.

import { words } from "./i18n.js";
import { nameField } from "./batch.js";
import { isMapping, isNumber } from "./exact.js";
import { isPlainScript } from "./scripts.js";

/** The groups of the form, the most used first. Fields in no group go into the last one. */
const GROUPS = {
  code: ["name", "program", "script", "elastic", "team"],
  size: ["epochs", "steps", "global_batch_size", "micro_batch_size"],
  ranks: ["ranks"],
  params: ["params"],
  training: ["seed", "shuffle", "execution", "precision", "conformance"],
  layout: ["layout", "redundancy", "transport", "compress", "recompute", "accumulation_group_size"],
  resources: ["resources", "threads", "convolutions", "python", "environment", "secrets", "data"],
  scheduling: ["priority", "max_runtime", "placement", "determinism"],
  saving: ["checkpoint", "resume", "evaluate_every", "eval_on_start", "keep_best", "early_stopping"],
  growth: ["scaling", "balance"],
  failure: ["on_anomaly", "anomaly", "audit", "budgets", "backoff", "limits"],
  more: [],
};

export const get = (part, path) => path.reduce((inner, name) => inner?.[name], part);

/** Return a copy of `part` with the value at `path` set. undefined deletes the key and any section left empty. */
export function put(part, path, value) {
  if (value === undefined && get(part, path) === undefined) return part;
  const [name, ...inner] = path, copy = { ...(isMapping(part) ? part : {}) };
  const made = inner.length ? put(copy[name], inner, value) : value;
  if (made === undefined || (value === undefined && Object.keys(made).length === 0)) delete copy[name];
  else copy[name] = made;
  return copy;
}

/** Replace the API's batch fields in the schema with those that the form shows (see batch.js). */
export function useBatchSizes(schema) {
  const { shards, shard_batch: size, ...others } = schema.properties;
  schema.properties = { ...others, global_batch_size: size, micro_batch_size: size };
  schema.anyOf[0].required = programFields(schema).map(nameField);
}

/** Return the fields that a job needs unless it runs a script. */
export const programFields = (schema) => schema.anyOf[0].required;

/** Return the schema's leaf fields, each with its path, type and bounds. */
function leaves(schema, defs, outer = []) {
  return Object.entries(schema.properties).flatMap(([name, property]) => {
    const option = (property.anyOf ?? [property]).find((each) => each.type !== "null");
    const found = option.$ref ? defs[option.$ref.split("/").pop()] : { ...property, ...option }, path = [...outer, name];
    if (found.properties) return leaves(found, defs, path);
    const isRequired = outer.length === 0 && [...schema.required, ...programFields(schema)].includes(name);
    const pattern = found.type === "string" ? undefined : property.anyOf?.find(({ type }) => type === "string")?.pattern;
    const texts = { label: words[`label_${path.join(".")}`] ?? path.join("."), hint: words[`hint_${path.join(".")}`] ?? property.description };
    return [{ ...found, ...texts, path, pattern, isRequired, defaultValue: property.default ?? property["x-default"] }];
  });
}

/** Return the groups of the form: {name, leaves}. */
export function groups(schema) {
  // The upload sets `bundle`. Hidden fields get no input, but their values in a job file pass through.
  const all = leaves(schema, schema.$defs).filter((leaf) => leaf.path[0] !== "bundle" && !leaf["x-hidden"]);
  const known = Object.values(GROUPS).flat();
  return Object.entries(GROUPS).map(([name, firsts]) => {
    const listed = firsts.flatMap((first) => all.filter(({ path }) => path[0] === first));
    return { name, leaves: name === "more" ? all.filter(({ path }) => !known.includes(path[0])) : listed };
  });
}

const same = (one, other) => (isNumber(one) && Number(one.rawJSON ?? one) === other) || JSON.stringify(one) === JSON.stringify(other);

/** Remove values that equal the default, so that only what the user chose is shown. */
export function withoutDefaults(schema, spec) {
  const all = leaves(schema, schema.$defs);
  // The form has no field for an elastic script's worker count, which follows ranks.initial unless it was chosen.
  const chosen = spec.elastic && same(spec.shards, spec.ranks.initial) ? put(spec, ["shards"], undefined) : spec;
  return all.reduce((found, { path, defaultValue }) => {
    const value = get(found, path);
    // A plain script's ranks.min defaults to its ranks.initial.
    const usual = isPlainScript(spec) && path.join(".") === "ranks.min" ? spec.ranks.initial : defaultValue;
    return value === null || (usual !== undefined && same(value, usual)) ? put(found, path, undefined) : found;
  }, chosen);
}
