// Forms and buttons of the settings pages: each runs one API call at a time, and shows its error.

import { attempt, el, once } from "./muster.js";
import { stackedRows } from "./tables.js";

export async function runAction(button, act) {
  await once(button, () => attempt(act));
  if (!document.getElementById("notice").hidden) scrollTo(0, 0);
}

/** Handle a form. Its first button is disabled in the template, so that it cannot reload the page before this runs. */
export function onSubmit(form, act) {
  const button = form.querySelector("button");
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    runAction(button, act);
  });
  button.disabled = false;
}

/** Return a button that acts on the row of `subject`. */
export function rowButton(text, subject, act, className = null) {
  const button = el("button", { className, "aria-label": `${text}: ${subject}` }, text);
  button.addEventListener("click", () => runAction(button, act));
  return button;
}

export const actionsCell = (buttons) => el("td", { className: "full" }, buttons.length ? el("div", { className: "actions" }, buttons) : null);

/** Fill a table. A changed item gets a new row, because a reused row's buttons would act on the old item. */
export const showItems = (id, items, buildRow) => stackedRows(id, items.map(buildRow), items.map((item) => JSON.stringify(item)));
