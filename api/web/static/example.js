// One-click submission of the digits example, offered while there are no jobs.

import { words } from "./i18n.js";
import { el, once, request } from "./muster.js";

/** Render the example button in `container`. */
export function offerExample(container) {
  const button = el("button", { type: "button", className: "strong" }, words.example_train);
  const errorText = el("p", { className: "bad", role: "alert" });
  button.addEventListener("click", () => once(button, async () => {
    try {
      const made = await request("/v1/examples/digits", { method: "POST" });
      location.assign(`/jobs/${made.id}`);
    } catch (error) {
      errorText.textContent = error.message;
    }
  }));
  container.replaceChildren(el("p", {}, words.example_how), button, errorText);
  container.hidden = false;
}
