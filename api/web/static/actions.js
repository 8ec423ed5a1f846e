// A job's actions, selected by its phase and the caller's permissions: buttons for the common ones, a menu for the rest.

import { fill, words } from "./i18n.js";
import { attempt, choose, confirm, el, idempotencyHeader, once, request, role, TERMINAL } from "./muster.js";
import { isPretraining, openBranchDialog } from "./branch.js";
import { canChange } from "./caller.js";
import { isReproducible } from "./diagnosis.js";
import { translateMessage } from "./messages.js";
import { isPlainScript } from "./scripts.js";
import { openPage, siteUrl } from "./urls.js";

const PRIORITIES = ["low", "normal", "high", "urgent"];

function button(text, act, className = "") {
  const made = el("button", { className }, text);
  made.addEventListener("click", () => once(made, act));
  return made;
}

const link = (text, path, properties = {}) => el("a", { className: "button", href: siteUrl(path), ...properties }, text);

/** A job can be rescaled if its spec allows several sizes. An operator can also pin a job to its only size. */
function canScale({ spec }) {
  const { min, max, initial } = spec.ranks;
  return role === "operator" ? spec.shards !== 1 : (spec.goal ?? "train") === "train" && min < (max ?? initial);
}

/** Append to a dialog's text what a running script loses when it is stopped. */
function addStopWarning(text, job) {
  return job.phase === "RUNNING" && job.continuation ? `${text}\n\n${translateMessage(job.continuation, job.continuation_parts)}` : text;
}

async function scale(job, send) {
  const { min, max, initial } = job.spec.ranks;
  const text = fill(isPlainScript(job.spec) ? words.confirm_scale_script : words.confirm_scale, { min, max: max ?? initial });
  const ranks = await confirm(addStopWarning(text, job), { min, max: max ?? initial, value: job.desired_ranks ?? (job.ranks || initial) });
  if (ranks !== null) await send("scale", { ranks });
}

/** Format a layout as "tensor=2, stages=2" or "auto". */
export const formatLayout = ({ choice = "fixed", ...layout }) => choice === "auto" ? choice
  : Object.entries(layout).filter(([, value]) => ![1, "1f1b", null].includes(value)).map((part) => part.join("=")).join(", ");

/** In blocks and eager mode, every program can shard its weights, so a job without a layout may get one. */
const hasLayouts = ({ desired_layout, spec }) => formatLayout(desired_layout ?? spec.layout ?? {}) || (spec.execution ?? "graph") !== "graph";

async function changeLayout(job, send) {
  const entered = await confirm(words.confirm_layout, { type: "text", value: formatLayout(job.desired_layout ?? job.spec.layout ?? {}) });
  if (entered === null) return;
  const parts = entered.replace(/^\s*auto\s*$/, "choice=auto").split(/[,，\s]+/).filter(Boolean).map((part) => part.split("="));
  await send("layout", Object.fromEntries(parts.map(([name, value]) => [name, /^\d+$/.test(value) ? Number(value) : value])));
}

async function changePriority(job, path) {
  const max = role === "operator" ? PRIORITIES.at(-1) : (await request(`/v1/teams/${encodeURIComponent(job.team)}`)).max_priority;
  const options = PRIORITIES.map((value, index) => (
    el("option", { value, selected: value === job.priority, disabled: index > PRIORITIES.indexOf(max) }, words[`priority_${value}`])));
  const priority = await choose(words.confirm_priority, options);
  return priority === null || priority === job.priority ? null : request(`${path}/priority`, { method: "POST", body: { priority } });
}

async function deleteJob(job, path) {
  const branches = (await request(`${path}/relatives`)).items.filter((each) => each.relation === "branch");
  const warning = branches.length ? `\n\n${fill(words.delete_parent, { names: branches.map((each) => each.name).join(", ") })}` : "";
  if (!(await confirm(fill(words.confirm_delete, job) + warning))) return;
  await request(path, { method: "DELETE" });
  openPage("/");
}

async function drill(job, path) {
  // A job that is not bitwise reproducible cannot be compared with a baseline run.
  const options = await confirm(words.confirm_drill, null, job.spec.determinism === "relaxed" ? null : words.with_baseline);
  if (options !== null) await attempt(() => request(`${path}/drill`, { method: "POST", body: { faults: ["kill", "stop", "drain", ...(job.spec.audit ? ["corrupt"] : [])], twin: options.isTicked ?? false } }));
}

async function replay(job, start) {
  const step = await confirm(words.confirm_replay, { min: 1, max: job.steps_total, value: Math.max(1, job.step + Number(job.phase === "FAILED")) });
  if (step !== null) await start("replay", { step });
}

const rerun = (path) => attempt(async () => {
  const headers = idempotencyHeader();
  openPage(`/jobs/${(await request(`${path}/clone`, { method: "POST", body: {}, headers })).id}`);
});

/** Return a job's `common` and `rare` actions, with null for those that do not apply.
 * `show` is called with the job as the API returns it after a click; `latest` returns the newest one. */
function listActions(job, { path, hasCheckpoint, show, latest, followReplays }) {
  const send = (what, body) => attempt(async () => show(await request(`${path}/${what}`, { method: "POST", body })));
  const confirmThen = (text, what) => async () => ((await confirm(text)) ? send(what) : null);
  const changed = link(words.clone_changed, `/submit?from=${encodeURIComponent(job.id)}`);
  const saved = hasCheckpoint ? link(words.download, `${path}/weights`, { download: true }) : null;
  const branch = hasCheckpoint && isPretraining(job) ? button(words.branch, () => attempt(() => openBranchDialog(job, path))) : null;
  const start = (what, body) => attempt(async () => {
    await request(`${path}/${what}`, { method: "POST", body });
    followReplays();
  });
  const replayed = isReproducible(job) && job.steps_total && !job.spec.replay_of ? button(words.replay, () => replay(latest(), start)) : null;
  if (TERMINAL.includes(job.phase)) {
    const verify = replayed && job.step && canChange(job) ? button(words.verify, async () => (await confirm(words.confirm_verify)) && start("verify", {})) : null;
    const remove = canChange(job) ? button(words.delete, () => attempt(() => deleteJob(job, path)), "danger") : null;
    // A user error would recur with the same spec, so offer only "Edit and rerun".
    return { common: [saved, branch, job.failure?.kind === "USER" ? null : button(words.clone, () => rerun(path)), changed], rare: [replayed, verify, remove] };
  }
  if (!canChange(job)) return { common: [branch, changed], rare: [replayed] };
  const isOperator = role === "operator", trains = ["RUNNING", "REGROUPING"].includes(job.phase);
  const common = [
    branch,
    canScale(job) ? button(words.scale, () => scale(latest(), send)) : null,
    job.desired_paused ? button(words.resume, () => send("resume")) : button(words.pause, () => confirmThen(addStopWarning(words.confirm_pause, latest()), "pause")()),
    button(words.cancel, confirmThen(words.confirm_cancel, "cancel"), "danger"),
  ];
  const rare = [
    changed,
    trains ? button(words.checkpoint, () => send("checkpoint")) : null,
    button(words.priority_change, () => attempt(async () => show((await changePriority(latest(), path)) ?? latest()))),
    job.desired_ranks !== null ? button(words.unpin, () => send("scale", { ranks: "auto" })) : null,
    isOperator && hasLayouts(job) ? button(words.layout, () => changeLayout(latest(), send)) : null,
    trains && !isPlainScript(job.spec) ? button(words.profile, () => attempt(() => request(`${path}/profile`, { method: "POST", body: {} }))) : null,
    replayed,
    isOperator && job.phase === "RUNNING" && !isPlainScript(job.spec) ? button(words.drill, () => drill(job, path)) : null,
  ];
  return { common, rare };
}

function buildMenu(items, isOpen) {
  const summary = el("summary", { className: "button" }, words.more_actions);
  return el("details", { className: "menu dropdown", open: isOpen }, summary, el("div", { className: "card" }, items));
}

/** Render a job's actions. They are rebuilt only when the set changes, to preserve focus and pending clicks. */
export function showActions(container, job, context) {
  const actions = listActions(job, context);
  const [common, rare] = [actions.common, actions.rare].map((items) => items.filter(Boolean));
  const named = [...common, ...rare].map((item) => item.textContent).join("|");
  if (container.dataset.named === named) return;
  container.dataset.named = named;
  container.replaceChildren(...common, ...(rare.length ? [buildMenu(rare, container.querySelector(".menu")?.open)] : []));
}
