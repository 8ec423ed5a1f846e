// The selected jobs of the job table, and bulk actions. Each job gets its own request, which the API authorizes and audits.

import { fill, words } from "./i18n.js";
import { choose, confirm, el, explainError, once, request, TERMINAL } from "./muster.js";
import { canChange } from "./caller.js";
import { translateMessage } from "./messages.js";
import { isPlainScript } from "./scripts.js";
import { siteUrl } from "./urls.js";

/** The selected jobs by id, including those on other pages. */
export const selected = new Map();

const byId = (name) => document.getElementById(name);
const isActive = (job) => !TERMINAL.includes(job.phase);
const labelNames = (job) => Object.keys(job.spec.labels ?? {});
const edit = (body) => ({ method: "PATCH", body });
const post = (verb) => ({ method: "POST", suffix: `/${verb}` });
const nameTargets = (text, jobs) => `${text}\n\n${fill(words.table_targets, { count: jobs.length, names: jobs.map((job) => job.name).join(", ") })}`;
const confirmFirst = (text, call) => async (jobs) => (await confirm(nameTargets(text, jobs))) && call;

async function askNewLabel(jobs) {
  const text = await confirm(nameTargets(words.table_ask_add_label, jobs), { type: "text", value: "" });
  if (text === null) return null;
  const [name, ...value] = text.split("=");
  return edit({ labels: { [name.trim()]: value.join("=").trim() } });
}

async function askRemovedLabel(jobs) {
  const options = [...new Set(jobs.flatMap(labelNames))].sort().map((value) => el("option", { value }, value));
  const name = await choose(nameTargets(words.table_ask_remove_label, jobs), options);
  return name === null ? null : edit({ labels: { [name]: null } });
}

async function askNote(jobs) {
  const value = jobs.every((job) => job.note === jobs[0].note) ? jobs[0].note.replaceAll("\n", " ") : "";
  const note = await confirm(nameTargets(words.table_ask_note, jobs), { type: "text", value });
  return note === null ? null : edit({ note });
}

/** Return what a running script loses when it is stopped, or "". The job list omits `continuation`. */
async function describeStop({ id, name }) {
  try {
    const job = await request(`/v1/jobs/${encodeURIComponent(id)}`);
    return job.phase === "RUNNING" && job.continuation ? `${name}: ${translateMessage(job.continuation, job.continuation_parts)}` : "";
  } catch (error) {
    return `${name}: ${explainError(error)}`;
  }
}

async function askPause(jobs) {
  const scripts = jobs.filter((job) => isActive(job) && isPlainScript(job.spec));
  const warnings = (await Promise.all(scripts.map(describeStop))).filter(Boolean);
  return (await confirm([nameTargets(words.table_ask_pause, jobs), ...warnings].join("\n\n"))) && post("pause");
}

/** An action is offered if it `applies` to any selected job. `ask` resolves to its request, or to null if dismissed. */
const ACTIONS = [
  { title: words.table_add_label, applies: () => true, ask: askNewLabel },
  { title: words.table_remove_label, applies: (job) => labelNames(job).length, ask: askRemovedLabel },
  { title: words.table_note, applies: () => true, ask: askNote },
  { title: words.pause, applies: (job) => isActive(job) && !job.desired_paused, ask: askPause },
  { title: words.resume, applies: (job) => isActive(job) && job.desired_paused, ask: () => post("resume") },
  { title: words.table_cancel, applies: isActive, ask: confirmFirst(words.table_ask_cancel, post("cancel")), className: "danger" },
  { title: words.delete, applies: (job) => !isActive(job), ask: confirmFirst(words.table_ask_delete, { method: "DELETE" }), className: "danger" },
].map((action) => ({ ...action, button: el("button", { className: action.className }, action.title) }));

/** Apply an action to each selected job, and list those that the API refused. */
async function applyAction({ title, ask }) {
  const jobs = [...selected.values()], call = await ask(jobs), failures = [];
  if (!call) return;
  await once(byId("bulk"), async () => {
    for (const job of jobs) {
      try {
        const changed = await request(`/v1/jobs/${encodeURIComponent(job.id)}${call.suffix ?? ""}`, call);
        if (call.method === "DELETE") selected.delete(job.id);
        else if (selected.has(job.id)) selected.set(job.id, changed);
      } catch (error) {
        if (error.status === 404) selected.delete(job.id);
        failures.push(el("p", { className: "bad" }, `${job.name}: ${explainError(error)}`));
      }
    }
  });
  const summary = fill(words.table_outcome, { action: title, done: jobs.length - failures.length, count: jobs.length });
  byId("outcome").replaceChildren(el("p", {}, summary), ...failures);
}

/** Update the checkboxes and the action bar. */
export function showSelection() {
  const boxes = [...document.querySelectorAll("#jobs tbody input")], own = [...selected.values()].filter(canChange);
  boxes.forEach((box) => { box.checked = selected.has(box.value); });
  const count = boxes.filter((box) => box.checked).length;
  Object.assign(byId("select-page"), { checked: count > 0 && count === boxes.length, indeterminate: count > 0 && count < boxes.length });
  byId("selection").hidden = !selected.size && !byId("outcome").hasChildNodes();
  byId("count").textContent = fill(words.table_selected, { count: selected.size });
  byId("compare").hidden = selected.size < 2;
  byId("compare").textContent = fill(words.compare_these, { count: selected.size });
  byId("compare").href = siteUrl(`/compare?${new URLSearchParams([...selected.keys()].map((id) => ["job", id]))}`);
  ACTIONS.forEach(({ button, applies }) => { button.hidden = !own.some(applies); });
}

export function selectJobs(jobs, isSelected) {
  jobs.forEach((job) => (isSelected ? selected.set(job.id, job) : selected.delete(job.id)));
  byId("outcome").replaceChildren();
  showSelection();
}

/** Add the action buttons. `refresh` is called after each action. */
export function offerActions(refresh) {
  ACTIONS.forEach((action) => action.button.addEventListener("click", () => applyAction(action).then(refresh)));
  byId("clear").before(...ACTIONS.map(({ button }) => button));
  byId("clear").addEventListener("click", () => selectJobs([...selected.values()], false));
}
