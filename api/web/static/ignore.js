// gitignore(5) matching across nested ignore files, consistent with the CLI.

import { ignore } from "./vendor.min.js";

/** Compile an ignore file into a function that returns {ignored, unignored} for a path, regardless of its parents. */
export function compileRules(text) {
  const byDepth = [];
  return (path) => {
    // The library excludes everything below an excluded directory, but another ignore file may have re-included that
    // directory. isIgnored checks the parents itself, so re-include them here.
    const depth = path.split("/").filter(Boolean).length - 1;
    byDepth[depth] ??= ignore({ ignorecase: false, allowRelativePaths: true }).add(text)
      .add(Array.from({ length: depth }, (_, level) => `!/${"*/".repeat(level + 1)}`));
    return byDepth[depth].test(path);
  };
}

/** Return whether a file or one of its parents is excluded. `files` has {folder, rules} per ignore file, in order of precedence. */
export function isIgnored(path, files) {
  const names = path.split("/");
  return names.some((_, index) => {
    const prefix = names.slice(0, index + 1).join("/"), slash = index < names.length - 1 ? "/" : "";
    return files.filter(({ folder }) => prefix.startsWith(folder))
      .map(({ folder, rules }) => rules(prefix.slice(folder.length) + slash))
      .find(({ ignored, unignored }) => ignored || unignored)?.ignored;
  });
}
