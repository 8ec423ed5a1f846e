// The job page's replays and verifications.

import { fill, words } from "./i18n.js";
import { cell, el, formatNumber, number, patch, request } from "./muster.js";
import { translateMessage } from "./messages.js";
import { titleMetric } from "./metrics.js";
import { isPlainScript } from "./scripts.js";
import { siteUrl } from "./urls.js";

const byId = (name) => document.getElementById(name);
const textOf = (item, name = "text") => translateMessage(item[name], item[`${name}_parts`]);
const valueCell = (value) => number(typeof value === "string" ? value : formatNumber(value));
let drawn = "";

/** Return whether a job has fingerprints. */
export const isReproducible = ({ spec }) => !isPlainScript(spec) && spec.determinism !== "relaxed" && spec.goal !== "plan";

/** Return a table. The columns with these indices hold numbers. */
function table(titles, numeric, cells) {
  const head = titles.map((title, index) => el("th", { scope: "col", className: numeric.includes(index) ? "number" : null }, title));
  return el("table", {}, el("thead", {}, el("tr", {}, head)), el("tbody", {}, cells.map((row) => el("tr", {}, row))));
}

function reportOf(item, index) {
  const title = el("a", { href: siteUrl(`/jobs/${item.id}`) }, fill(words[`${item.kind}_title`], { first: item.start + 1, step: item.step }));
  const line = el("p", { className: ["differs", "failed"].includes(item.outcome) ? "bad" : null }, title, " ", textOf(item));
  if (!item.micro_batches.length) return line;
  return el("div", {}, line, el("details", { open: index === 0 }, el("summary", {}, `${words.step} ${item.differs_at ?? item.step}`),
    item.non_finite ? el("p", { className: "caution" }, textOf(item, "non_finite")) : null,
    el("p", {}, fill(words.largest_gradient, { samples: textOf(item, "largest_gradient") })),
    table([words.micro_batch, titleMetric("loss"), words.gradient_norm, words.samples], [0, 1, 2],
      item.micro_batches.map((row) => [number(row.micro_batch), valueCell(row.loss), valueCell(row.gradient_norm), cell(textOf(row, "samples"))])),
    table([words.block, words.gradient_norm], [1], item.blocks.map((row) => [cell(row.block), valueCell(row.gradient_norm)]))));
}

/** Show the job's reports, newest first, or a replay job's own report. Returns "done" once none is pending. */
export async function refreshReplays(job) {
  const source = job.spec.replay_of;
  const found = await request(`/v1/jobs/${encodeURIComponent(source ?? job.id)}/replays`).catch((error) => {
    if (!source || error.status !== 404) throw error;
    return { items: [] };  // the replayed job was deleted
  });
  const items = found.items.filter((item) => !source || item.id === job.id).reverse();
  const verdict = !source && items.some((item) => item.kind === "verify") ? el("p", { id: "verification" }, el("b", {}, textOf(found.verification))) : null;
  if (drawn !== JSON.stringify(items)) patch(byId("replays"), [verdict, ...items.map(reportOf)]);  // a redraw resets open details
  drawn = JSON.stringify(items);
  byId("replayed").hidden = !items.length;
  return items.some((item) => item.outcome === "pending") ? null : "done";
}
