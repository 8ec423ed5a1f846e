// The model's answers to the evaluation prompts: those of the first evaluation, beside those of a selected one.

import { fill, words } from "./i18n.js";
import { cell, el, patch, request, rows } from "./muster.js";
import { sanitize, translateMessage } from "./messages.js";

const PAGE = 100;
const select = document.getElementById("answers-step");
const records = [];

const answerOf = (item) => (item ? cell(sanitize(item.answer), item.is_truncated ? el("small", {}, words.answer_truncated) : null) : cell("–"));

function draw() {
  const shown = [...new Set([records[0], records[select.selectedIndex]])];
  const prompts = shown.map((record) => record.answers).sort((one, other) => other.length - one.length)[0];
  const titles = [words.prompt, ...shown.map((record) => fill(words.answers_at, record))];
  patch(document.querySelector("#answers thead tr"), titles.map((title) => el("th", { scope: "col" }, title)));
  rows("answers", prompts.map(({ prompt }, index) => [cell(sanitize(prompt)), ...shown.map((record) => answerOf(record.answers[index]))]));
  patch(document.getElementById("answers-errors"), shown.filter((record) => record.error).map(({ step, error, error_parts }) =>
    el("p", { className: "caution" }, fill(words.answers_missing, { step, why: translateMessage(error, error_parts) }))));
  document.getElementById("answers").hidden = !prompts.length;
  document.getElementById("answered").hidden = false;
}

/** Add the new evaluations. The selection follows the latest one, unless the user has chosen another. */
export async function refreshAnswers(path) {
  const { items } = await request(`${path}/answers?after=${records.at(-1)?.step ?? -1}&limit=${PAGE}`);
  if (!items.length) return;
  const isAtEnd = select.selectedIndex === records.length - 1;
  records.push(...items);
  select.append(...items.map(({ step }) => el("option", {}, String(step))));
  if (isAtEnd) select.selectedIndex = records.length - 1;
  draw();
  if (items.length === PAGE) await refreshAnswers(path);
}

select.addEventListener("change", draw);
