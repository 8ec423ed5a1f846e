// Table of predicted step time and memory per parallelism configuration, for plan jobs and `layout: auto`.

import { words } from "./i18n.js";
import { cell, el, explainError, formatNumber, number, patch, request, rows } from "./muster.js";
import { formatLayout } from "./actions.js";

const byId = (name) => document.getElementById(name);

/** Show the section if the job has predictions, and expand it for a finished plan job. */
export function offerLayouts(job) {
  const isPlan = job.spec.goal === "plan";
  byId("planned").hidden = !isPlan && (job.desired_layout ?? job.spec.layout)?.choice !== "auto";
  if (isPlan && job.result) byId("choices").open = true;
}

/** Fill the table each time it is opened. */
export function fillLayouts(path) {
  byId("choices").addEventListener("toggle", async () => {
    if (!byId("choices").open) return;
    try {
      const { items } = await request(`${path}/layouts`);
      rows("layouts", items.map(({ tensor, weights = 1, stages, schedule, optimizer, ...each }) => [
        cell(formatLayout({ tensor, weights, stages, schedule, optimizer }) || "tensor=1, stages=1"), number(each.copies),
        number(formatNumber(1000 * each.seconds)), number(formatNumber(each.memory / 2 ** 30)),
      ]));
    } catch (error) {
      patch(byId("layouts").tBodies[0], [el("tr", {}, el("td", { colSpan: 4 }, error.status === 404 ? words.not_measured : explainError(error)))]);
    }
  });
}
