// Which fields does a job have, and where are they in the form? Pure: a schema and a spec in, paths and values out.

import { words } from "./muster.js";
import { isPart } from "./exact.js";

/** Fields without an input: uploading sets the first, and the others have no choice yet. Values in a job file are sent as they are. */
const HIDDEN = ["bundle", "determinism", "resources.gpu", "resources.npu"];
/** The groups of the form, the most used first. Fields in no group go into the last one. */
const GROUPS = {
  top: ["name", "program", "script"],
  params: ["params"],
  training: ["epochs", "steps", "shard_batch", "shards", "seed"],
  ranks: ["ranks", "layout", "redundancy", "compress", "recompute", "precision"],
  resources: ["resources", "threads", "python", "environment"],
  saving: ["checkpoint", "resume", "evaluate_every"],
  growth: ["scaling", "balance"],
  failure: ["budgets", "backoff", "limits"],
  more: [],
};

export const get = (part, path) => path.reduce((inner, name) => inner?.[name], part);

/** Return a copy of a spec's part with a value set. undefined removes the value, and a part that becomes empty. */
export function put(part, path, value) {
  if (value === undefined && get(part, path) === undefined) return part;
  const [name, ...inner] = path, copy = { ...(isPart(part) ? part : {}) };
  const made = inner.length ? put(copy[name], inner, value) : value;
  if (made === undefined || (value === undefined && Object.keys(made).length === 0)) delete copy[name];
  else copy[name] = made;
  return copy;
}

/** Return the fields that a job needs unless it runs a script. */
export const ofPrograms = (schema) => schema.anyOf[0].required;

/** Return all plain fields of a schema, also those within parts, each with its path, type and bounds. */
function leaves(schema, defs, outer = []) {
  return Object.entries(schema.properties).flatMap(([name, property]) => {
    const option = (property.anyOf ?? [property]).find((each) => each.type !== "null");
    const found = option.$ref ? defs[option.$ref.split("/").pop()] : { ...property, ...option }, path = [...outer, name];
    if (found.properties) return leaves(found, defs, path);
    const isNeeded = outer.length === 0 && [...schema.required, ...ofPrograms(schema)].includes(name);
    const pattern = found.type === "string" ? undefined : property.anyOf?.find(({ type }) => type === "string")?.pattern;
    return [{ ...found, path, pattern, isNeeded, normal: property.default, hint: words[`hint_${path.join(".")}`] ?? property.description }];
  });
}

/** Return the groups of the form: {name, leaves}. */
export function groups(schema) {
  const all = leaves(schema, schema.$defs).filter(({ path }) => !HIDDEN.includes(path.join(".")));
  const known = Object.values(GROUPS).flat();
  return Object.entries(GROUPS).map(([name, firsts]) => {
    const listed = firsts.flatMap((first) => all.filter(({ path }) => path[0] === first));
    return { name, leaves: name === "more" ? all.filter(({ path }) => !known.includes(path[0])) : listed };
  });
}

const same = (one, other) => Number(one?.rawJSON ?? one) === Number(other?.rawJSON ?? other) || JSON.stringify(one) === JSON.stringify(other);

/** Remove values that equal the default, so that only what the user chose is shown. */
export function chosen(schema, spec) {
  const all = leaves(schema, schema.$defs);
  return all.reduce((found, { path, normal }) => {
    const value = get(found, path);
    return value === null || (normal !== undefined && same(value, normal)) ? put(found, path, undefined) : found;
  }, spec);
}
