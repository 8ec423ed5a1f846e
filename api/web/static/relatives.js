// The jobs that `start_from` connects with a job: links to them, the ancestors' curves, and the branch points.

import { fill, words } from "./i18n.js";
import { cell, el, number, request, rows, statusBadge, TERMINAL } from "./muster.js";
import { byName } from "./charts.js";
import { markAnomalies } from "./history.js";
import { ignoreDeleted } from "./sweep_text.js";
import { siteUrl } from "./urls.js";

const REFRESH_MILLISECONDS = 15_000;
const MAX_ANCESTORS = 8;  // the API lists no more
const ANCESTOR_TONES = ["idle", "plum", "warn", "busy"];
let relatives = [], refreshedAt = -Infinity, sourceQuery = null;
/** The points of each ancestor by metric, the query that selected them, and whether they are final. */
const curves = new Map();
/** The oldest listed job of the lineage, and the id of its parent if that is `missing`. */
let origin = { id: null, name: "", missing: null };

const select = (relation) => relatives.filter((each) => each.relation === relation);

/** Fetch an ancestor's metrics and its anomalies, whose spikes the charts clip. One that has just been deleted has none. */
async function loadCurves({ id, phase }) {
  const query = sourceQuery, known = curves.get(id);
  if (known?.isFinal && known.query === query) return;
  try {
    const parts = [`metrics?buckets=400&${query}`, "events?kind=ANOMALY"];
    const [points, events] = await Promise.all(parts.map((part) => request(`/v1/jobs/${encodeURIComponent(id)}/${part}`)));
    if (query !== sourceQuery) return;  // a later call has the user's new choice
    curves.set(id, { metrics: byName(points.items), anomalies: markAnomalies(events.items), query, isFinal: TERMINAL.includes(phase) });
  } catch (error) {
    if (error.status !== 404) throw error;
    curves.delete(id);
  }
}

/** Find out whether the oldest listed job started from one that is deleted or hidden, whose curves are then missing. */
async function checkOrigin(job) {
  const ancestors = select("ancestor"), { id, name } = ancestors.at(-1) ?? job;
  if (origin.id === id) return;
  const oldest = id === job.id ? job : await request(`/v1/jobs/${encodeURIComponent(id)}`).catch(ignoreDeleted);
  origin = { id, name, missing: ancestors.length < MAX_ANCESTORS ? oldest?.spec.start_from?.job : null };
}

function showTable(job) {
  const relationOf = ({ id, relation }) => words[id === job.spec.start_from?.job ? "relation_parent" : `relation_${relation}`];
  const ordered = [...select("ancestor").reverse(), ...select("branch")];
  rows("relatives", ordered.map((each) => [
    cell(el("a", { href: siteUrl(`/jobs/${encodeURIComponent(each.id)}`) }, each.name)), cell(relationOf(each)),
    number(each.branch_step ?? "–"), number(each.step), cell(statusBadge(each)),
  ]));
  Object.assign(document.getElementById("missing-ancestor"), { hidden: !origin.missing, textContent: origin.missing ? fill(words.ancestor_missing, origin) : "" });
  document.getElementById("relatives").hidden = !ordered.length;
  document.getElementById("related").hidden = !ordered.length && !origin.missing;
}

/** Refresh the relatives and the ancestors' curves, if that is due. `query` selects the sources. */
export async function refreshRelatives(job, query) {
  const isSelectionNew = query !== sourceQuery;
  const awaitsStep = job.step > 0 && select("ancestor")[0]?.branch_step === null;
  if (!isSelectionNew && !awaitsStep && performance.now() - refreshedAt < REFRESH_MILLISECONDS) return;
  sourceQuery = query;
  relatives = (await request(`/v1/jobs/${encodeURIComponent(job.id)}/relatives`)).items;
  await Promise.all([...select("ancestor").map(loadCurves), checkOrigin(job)]);
  refreshedAt = performance.now();
  showTable(job);
}

const markBranch = (step, name) => (step === null ? [] : [{ kind: "branch", step, text: fill(words.branch_starts, { name }) }]);

/** Return the markers of the steps at which the job's branches start. */
export const markBranches = () => select("branch").flatMap(({ branch_step: step, name }) => markBranch(step, name));

/** Return each ancestor as {line, metrics, step}, the parent first. Its child starts at `step`, where its line has a marker. */
export function listAncestors(job) {
  const ancestors = select("ancestor");
  return ancestors.map(({ id, name, branch_step: step }, index) => {
    const isAmbiguous = [job, ...ancestors].some((other) => other.id !== id && other.name === name);
    const marks = [...markBranch(step, (ancestors[index - 1] ?? job).name), ...(curves.get(id)?.anomalies ?? [])];
    const line = { kind: "ancestor", label: isAmbiguous ? `${name} (${id})` : name, tone: ANCESTOR_TONES[index % ANCESTOR_TONES.length], marks };
    return { line, step, metrics: curves.get(id)?.metrics ?? {} };
  });
}

/** Return a job's points by metric, each after those of the steps that it has inherited from its ancestors. */
export function prependInherited(metrics, ancestors) {
  const joined = { ...metrics };
  for (const { step, metrics: earlier } of ancestors) {
    for (const name of Object.keys(metrics)) {
      const end = Math.min(step ?? -1, joined[name][0].first - 1);
      joined[name] = [...(Object.hasOwn(earlier, name) ? earlier[name] : []).filter((point) => point.step <= end), ...joined[name]];
    }
  }
  return joined;
}
