// The warnings below a job's model downloads. A browser does not show those in a download's headers.

import { words } from "./i18n.js";
import { translateMessage } from "./messages.js";
import { el, patch } from "./muster.js";

export function showExportWarnings(formats) {
  patch(document.getElementById("export-warnings"), formats.filter((item) => item.warning).map((item) => (
    el("p", {}, el("strong", {}, words[`download_${item.format}`]), " · ", translateMessage(item.warning, item.warning_parts))
  )));
}
