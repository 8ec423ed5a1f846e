// The dialog that branches a pretraining job. A dry run shows the checkpoint and the consequences before it is submitted.

import { words } from "./i18n.js";
import { el, explainError, idempotencyHeader, once, request } from "./muster.js";
import { translateMessage } from "./messages.js";
import { openPage } from "./urls.js";

export const isPretraining = ({ spec }) => spec.params?.objective === "pretrain" && !spec.replay_of;

const field = (name, control) => el("label", {}, words[`branch_${name}`], control);
const textField = (name, placeholder) => field(name, el("input", { name, placeholder, autocomplete: "off" }));

function buildForm(job, steps) {
  const options = [el("option", { value: "" }, words.branch_latest), ...steps.map((step) => el("option", { value: String(step) }, String(step)))];
  const weights = Object.keys(job.spec.params.sources ?? {}).slice(0, 3).map((name) => `${name}=1`).join(",");
  return el("form", { className: "branch" },
    el("h2", { id: "branch-title" }, words.branch_title), el("p", { className: "hint" }, words.branch_how),
    field("step", el("select", { name: "step" }, options)),
    textField("cooldown", "1B"), textField("tokens", "20B"), textField("weights", weights), textField("sources", "math=/data/math"),
    textField("validation_files", "math=/data/math-validation"),
    el("div", { className: "outcome", role: "status" }),
    el("p", { className: "row end" }, el("button", { type: "button", name: "close" }, words.no), el("button", { name: "send", className: "strong" }, words.branch_check)));
}

function readBody(form) {
  const { sources, ...body } = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value).trim()]).filter(([, value]) => value));
  return sources ? { ...body, sources: sources.split(/\s+/) } : body;
}

/** Open the dialog. Its button first checks the request, and then submits exactly the branch that it has shown. */
export async function openBranchDialog(job, path) {
  const checkpoints = (await request(`${path}/checkpoints`)).items;
  const form = buildForm(job, [...new Set(checkpoints.map((item) => item.step))].reverse());
  const dialog = el("dialog", { id: "branch", "aria-labelledby": "branch-title" }, form);
  const outcome = form.querySelector(".outcome"), send = form.querySelector("[name=send]");
  let checked = null;
  const show = (plan, ...lines) => {
    checked = plan;
    send.textContent = plan ? words.branch_start : words.branch_check;
    outcome.replaceChildren(...lines);
  };
  async function check() {
    const body = readBody(form);
    const plan = await request(`${path}/branch?dry_run=true`, { method: "POST", body });
    if (JSON.stringify(body) !== JSON.stringify(readBody(form))) return;  // edited meanwhile
    const notes = plan.warnings.map((text, index) => el("li", {}, translateMessage(text, plan.warnings_parts[index])));
    show({ body: { ...body, step: plan.spec.start_from.step }, headers: idempotencyHeader() }, el("ul", {}, notes));
  }
  const start = async () => openPage(`/jobs/${(await request(`${path}/branch`, { method: "POST", ...checked })).id}`);
  form.addEventListener("input", () => show(null));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    // After an error, the request keeps its idempotency key, since a proxy may time out while the checkpoint is copied.
    once(send, () => (checked ? start() : check()).catch((error) => show(checked, el("p", { className: "bad" }, explainError(error)))));
  });
  form.querySelector("[name=close]").addEventListener("click", () => dialog.close());
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
}
