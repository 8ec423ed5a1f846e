// Helpers shared by all pages: API requests, DOM updates, formatting, polling, dialogs and the theme.

import { fill, words } from "./i18n.js";
import { translateProblem } from "./messages.js";
import { signInAgain, siteUrl } from "./urls.js";

export const role = document.body.dataset.role;
export const TERMINAL = ["SUCCEEDED", "FAILED", "CANCELLED"];
const GATEWAY_STATUSES = [502, 503, 504];

/** An error that is not a bug in the page. Its message is in the UI language. */
export class ExpectedError extends Error {}

/** An error response, or with status 0, the lack of a response from the API. */
export class ApiError extends ExpectedError {
  constructor(problem) {
    const { message, errors } = translateProblem(problem);
    super(message);
    this.status = problem.status;
    this.errors = errors;
  }
}

let clockOffset = 0;

/** Return the server time in milliseconds. The browser's clock may be wrong. */
export const now = () => Date.now() + clockOffset;

/** Return the error for a response that is not JSON, such as a proxy's error page. */
function describeForeignResponse(status) {
  if (status === 413) return new ApiError({ status, detail: words.proxy_too_large });
  return new ApiError({ status: 0, detail: GATEWAY_STATUSES.includes(status) ? words.offline : fill(words.bad_response, { status }) });
}

/** @returns {never} */
function throwOffline() {
  throw new ApiError({ status: 0, detail: words.offline });
}

/** Call `fetch` and return the parsed response, or null for 204 and 304. Throws ApiError. */
export async function fetchJson(path, options, parse = JSON.parse) {
  const response = await fetch(siteUrl(path), options).catch(throwOffline);
  clockOffset = (Date.parse(response.headers.get("Date")) || Date.now()) - Date.now();
  if ([204, 304].includes(response.status)) return null;
  if (response.status === 401) signInAgain();
  if (!response.headers.get("Content-Type")?.includes("json")) throw describeForeignResponse(response.status);
  const found = parse(await response.text().catch(throwOffline));
  if (!response.ok) throw new ApiError(found);
  return found;
}

/** Send an API request, with `body` as JSON unless it is bytes. Returns and throws as `fetchJson` does. */
export function request(path, { method = "GET", body = undefined, headers = {} } = {}) {
  if (body === undefined || body instanceof Uint8Array) return fetchJson(path, { method, headers, body });
  return fetchJson(path, { method, headers: { "Content-Type": "application/json", ...headers }, body: JSON.stringify(body) });
}

const describeBug = (error) => fill(words.page_error, { error });

/** Return the text to show for a caught error. A bug also reaches the console, as an uncaught exception does. */
export function explainError(error) {
  if (error instanceof ExpectedError) return error.message;
  reportError(error);
  return describeBug(error);
}

/** Return a new Idempotency-Key header. crypto.randomUUID is unavailable over plain HTTP. */
export const idempotencyHeader = () => ({ "Idempotency-Key": crypto.getRandomValues(new Uint8Array(16)).join("-") });

/** Make an element. `properties` become attributes where the element has no such property; children are text or elements. */
export function el(name, properties = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(properties)) {
    if (value === null || value === undefined || value === false) continue;
    if (key in made && typeof value !== "string") made[key] = value;
    else made.setAttribute(key === "className" ? "class" : key, value === true ? "" : value);
  }
  made.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return made;
}

/** Return the status to display. The API reports paused and suspended jobs as WAITING, and stalled ones as RUNNING. */
export function statusOf(job) {
  if (job.is_stalled) return "STALLED";
  if (job.phase !== "WAITING") return job.phase;
  return job.desired_paused ? "PAUSED" : job.is_suspended ? "SUSPENDED" : "WAITING";
}

export const statusBadge = (job) => el("span", { className: `pill ${statusOf(job)}` }, words[statusOf(job)]);
export const percent = (share) => (share === null ? "–" : `${(100 * share).toFixed(1)} %`);
/** Format an integer in full, and any other number with four significant digits. */
export function formatNumber(value) {
  if (value === null || value === undefined) return "–";
  if (Number.isSafeInteger(value)) return `${value}`;
  const rounded = Number(value.toPrecision(4));
  return Math.abs(rounded) < 1e-4 ? rounded.toExponential() : `${rounded}`;
}

const compact = new Intl.NumberFormat(document.documentElement.lang, { notation: "compact", maximumSignificantDigits: 4 });
/** Format a large count in the UI language, such as "12.35B". */
export const formatCount = (count) => compact.format(count);
/** Format a job's latest value of a metric, which may be inf, -inf or nan. */
export function formatMetric(job, name) {
  if (Object.hasOwn(job.non_finite_metrics, name)) return job.non_finite_metrics[name];
  return formatNumber(new Map(Object.entries(job.result?.evaluation ?? {})).get(name) ?? job.metrics[name]);
}

/** Return whether a metric measures the model's quality, rather than the training process. */
export const isResultMetric = (name) => ["reward", "loss"].includes(name) || name.startsWith("eval_");
const rankMetric = (name) => [name === "reward", name === "eval_reward", name === "loss", name === "eval_loss", isResultMetric(name), name === "gradient_norm", true].indexOf(true);

/** Order metric names: the rewards, the losses, the evaluation results, the gradient norm, and the others. */
export const compareMetrics = (one, other) => rankMetric(one) - rankMetric(other) || (one < other ? -1 : 1);

/** Return the names of a job's metrics in order. The final evaluation may be only in its result. */
export const listMetrics = (job) => Object.keys({ ...job.metrics, ...job.result?.evaluation }).sort(compareMetrics);

/** Format a job's goodput. It says nothing about a job that failed or was cancelled, whose shutdown counts as a stall. */
export const formatGoodput = (job) => percent(["FAILED", "CANCELLED"].includes(job.phase) ? null : job.goodput);

const clock = new Intl.DateTimeFormat(document.documentElement.lang, { dateStyle: "short", timeStyle: "medium" });
export const timestamp = (text) => el("time", { datetime: text }, clock.format(new Date(text)));

/** @type {[unit: string, seconds: number, from: number][]} */
const UNITS = [["day", 86400, 172800], ["hour", 3600, 5400], ["minute", 60, 90], ["second", 1, 0]];

/** Format a duration in the UI language: "40 sec", "12 min", "3 hr 20 min". */
export function formatDuration(seconds) {
  const index = UNITS.findIndex(([, , from]) => seconds >= from);
  const format = (unit, amount) => new Intl.NumberFormat(document.documentElement.lang, { style: "unit", unit, unitDisplay: "short" }).format(amount);
  const [unit, size] = UNITS[Math.max(0, index)], [less, smaller] = UNITS[index + 1] ?? [];
  if (index > 1 || !less) return format(unit, Math.round(seconds / size));
  const rest = Math.floor((seconds % size) / smaller);
  return format(unit, Math.floor(seconds / size)) + (rest ? ` ${format(less, rest)}` : "");
}

export const formatTrainingTime = ({ training_seconds: seconds }) => (seconds === null ? "–" : formatDuration(seconds));

export function progressBar(job) {
  const text = job.steps_total ? `${job.step} / ${job.steps_total}` : `${job.step || "–"}`;
  const share = job.steps_total ? job.step / job.steps_total : Number(job.phase === "SUCCEEDED");
  const line = el("progress", { max: 1, value: share, "aria-label": text });
  return [el("span", { className: "number" }, text), line];
}

/** Update a container's children in place, preserving focus and selection.
 * Children with `data-key` are matched by key. Reused nodes keep their existing listeners. */
export function patch(container, made) {
  const wanted = made.filter((child) => child !== null && child !== undefined)
    .map((child) => (child instanceof Node ? child : document.createTextNode(child)));
  const known = new Map([...container.children].map((child) => [child.dataset.key, child]));
  wanted.forEach((child, index) => {
    const before = container.childNodes[index] ?? null, key = child.dataset?.key;
    const old = key ? known.get(key) : before;
    if (!old) return container.insertBefore(child, before);
    if (old !== before) container.insertBefore(old, before);
    return patchNode(old, child);
  });
  while (container.childNodes.length > wanted.length) container.lastChild.remove();
}

function patchNode(old, child) {
  if (old.isEqualNode(child)) return;
  if (old.nodeName !== child.nodeName || old.nodeType !== Node.ELEMENT_NODE) {
    old.replaceWith(child);
    return;
  }
  old.getAttributeNames().filter((name) => !child.hasAttribute(name)).forEach((name) => old.removeAttribute(name));
  child.getAttributeNames().forEach((name) => old.setAttribute(name, child.getAttribute(name)));
  patch(old, [...child.childNodes]);
}

/** Fill a table body. `keys` identify rows that may be reordered. */
export function rows(id, cells, keys = []) {
  patch(document.querySelector(`#${id} tbody`), cells.map((row, index) => el("tr", { "data-key": keys[index] }, ...row)));
}

export const cell = (...children) => el("td", {}, ...children);
export const number = (value) => el("td", { className: "number" }, String(value));

export function notice(text) {
  const container = document.getElementById("notice");
  container.hidden = !text;
  container.textContent = text ?? "";
}

/** Run an API call and show its error, if any. */
export async function attempt(act) {
  try {
    await act();
    notice(null);
  } catch (error) {
    notice(explainError(error));
  }
}

/** Read a selected file. The browser refuses one that has changed on disk since it was selected. */
export async function readBytes(file, start = 0, end = file.size) {
  try {
    return new Uint8Array(await file.slice(start, end).arrayBuffer());
  } catch (error) {
    throw error instanceof DOMException ? new ExpectedError(fill(words.file_unreadable, { file: file.name ?? "" }), { cause: error }) : error;
  }
}

/** Copy an element's text. Only secure pages may write to the clipboard; on others it is selected for Ctrl+C. */
export async function copyText(source, button) {
  getSelection().selectAllChildren(source);
  await navigator.clipboard?.writeText(source.textContent);
  button.textContent = navigator.clipboard ? words.copied : words.selected;
}

let staleNotice = null;

/** Warn if the controller has not updated the job recently. Clears only its own notice. */
export function warnIfStale(job) {
  const age = (now() - Date.parse(job.as_of)) / 1000;
  const text = age > 10 && !TERMINAL.includes(job.phase) ? fill(words.stale, { age: formatDuration(age) }) : null;
  if (text || (staleNotice && document.getElementById("notice").textContent === staleNotice)) notice(text);
  staleNotice = text;
}

/** Call `act` periodically while the page is visible, until it returns "done". Errors are shown until a call succeeds. */
export async function poll(act, seconds) {
  let lastError = null;
  for (;;) {
    if (!document.hidden) {
      try {
        const outcome = await act();
        if (lastError !== null && document.getElementById("notice").textContent === lastError) notice(null);
        lastError = null;
        if (outcome === "done") return;
      } catch (error) {
        lastError = explainError(error);
        notice(lastError);
      }
    }
    await new Promise((resolve) => setTimeout(resolve, 1000 * seconds));
  }
}

/** Disable a button while its handler runs, to prevent double submission. */
export async function once(button, act) {
  button.disabled = true;
  try {
    await act();
  } finally {
    button.disabled = false;
  }
}

/** Show a modal dialog. Resolves to null if dismissed; otherwise to the input's value, {isTicked} for a checkbox, or true. */
export function confirm(text, input, tick) {
  const dialog = document.getElementById("ask");
  dialog.querySelector("#ask-text").textContent = text;
  const container = dialog.querySelector("#ask-input"), field = container.querySelector("input"), ticked = dialog.querySelector("#ask-tick");
  container.hidden = !input;
  // A hidden field is disabled, so that an invalid value from an earlier dialog cannot block this one.
  Object.assign(field, { type: "number", min: "", max: "", disabled: !input, ...input });
  field.required = field.type === "number";
  ticked.hidden = !tick;
  ticked.lastElementChild.textContent = tick ?? "";
  dialog.returnValue = "no";
  dialog.querySelector("button").onclick = () => dialog.close("no");
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      const result = tick ? { isTicked: ticked.querySelector("input").checked } : input ? (field.type === "number" ? field.valueAsNumber : field.value) : true;
      resolve(dialog.returnValue === "yes" ? result : null);
    }, { once: true });
  });
}

/** Show a modal dialog with a select of `options`. Resolves to the chosen value, or null if dismissed. */
export async function choose(text, options) {
  const container = document.getElementById("ask-choice"), select = container.querySelector("select");
  select.replaceChildren(...options);
  container.hidden = false;
  const isConfirmed = await confirm(text);
  container.hidden = true;
  return isConfirmed ? select.value : null;
}

const showUncaught = (error) => notice(error instanceof ExpectedError ? error.message : describeBug(error));

/** Close the open dropdown menus on a choice, on Escape, and on a click elsewhere. */
function closeMenus(event) {
  if (event.type === "keydown" && event.key !== "Escape") return;
  for (const menu of document.querySelectorAll(".dropdown[open]")) {
    const summary = menu.querySelector("summary");
    if (event.type === "click" && summary.contains(event.target)) continue;  // the browser toggles it
    menu.open = false;
    if (menu.contains(event.target)) summary.focus();
  }
}
// Before an item's own listener, so that its dialog returns the focus to the visible summary.
for (const kind of ["click", "keydown"]) document.addEventListener(kind, closeMenus, true);

function applyTheme() {
  const isDark = matchMedia("(prefers-color-scheme: dark)").matches;
  document.documentElement.dataset.theme = localStorage.theme ?? (isDark ? "dark" : "light");
  document.dispatchEvent(new Event("theme"));
}
// The browser itself logs these. An event without an error is only a warning, such as a ResizeObserver's.
addEventListener("error", ({ error }) => error && showUncaught(error));
addEventListener("unhandledrejection", ({ reason }) => showUncaught(reason));
applyTheme();
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", applyTheme);
document.getElementById("theme").addEventListener("click", () => {
  localStorage.theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  applyTheme();
});
document.getElementById("language").addEventListener("click", () => {
  const other = document.documentElement.lang === "en" ? "zh" : "en";
  // biome-ignore lint/suspicious/noDocumentCookie: the Cookie Store API needs HTTPS
  document.cookie = `lang=${other}; path=${siteUrl("/")}; max-age=31536000; samesite=strict`;
  // Chromium stores a cookie asynchronously. Reading it waits for that, so the reload cannot overtake it.
  if (document.cookie.includes(`lang=${other}`)) location.reload();
});
// A click before this script has run would be lost.
for (const id of ["theme", "language"]) document.getElementById(id).disabled = false;
// Carry the URL fragment (the chart options) through sign-in, since the server never sees it.
const returnTo = document.querySelector("input[name=to]");
if (returnTo) returnTo.value += location.hash;
