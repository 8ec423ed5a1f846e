// UI strings in the current language, and translation of API errors by matching their English text.

export const words = JSON.parse(document.getElementById("words").textContent);
export const fill = (text, values) => text.replace(/\{(\w+)\}/g, (_, name) => values[name]);

const PREFIX = "api: ";
const translations = Object.entries(words).filter(([key, template]) => key.startsWith(PREFIX) && template)
  .map(([key, template]) => [compilePattern(key.slice(PREFIX.length)), template]);

function compilePattern(template) {
  const source = template.replace(/[.*+?^$()|[\]\\]/g, "\\$&").replace(/\{(\w+)\}/g, "(?<$1>.+?)");
  return new RegExp(`^${source}$`, "s");
}

/** Return an API error message in the UI language, or unchanged if it has no translation. */
export function translateError(text) {
  for (const [pattern, template] of translations) {
    const match = text.match(pattern);
    // An argument may itself be a message.
    if (match) return fill(template, Object.fromEntries(Object.entries(match.groups ?? {}).map(([name, value]) => [name, translateError(value)])));
  }
  return text;
}

/** Format an API problem document as one string in the UI language. */
export function formatProblem({ detail, errors = [] }) {
  const items = errors.map(({ field, problem }) => ({ field, problem, text: translateError(problem) }));
  if (items.every(({ problem, text }) => problem === text)) return translateError(detail);
  return items.map(({ field, text }) => (field.startsWith("(") ? text : `${field}：${text}`)).join(" ");
}
