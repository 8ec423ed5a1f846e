"""Matching of gitignore(5) patterns during a top-down directory walk.

A pattern matches only the path itself and not its descendants, because the caller skips ignored directories.
docs/decisions/dependencies.md explains why pathspec is not used.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass

PARTS = re.compile(
    r"(?P<deep>(?<![^/])\*\*/)|(?P<rest>(?<![^/])\*\*$)|(?P<many>\*+)|(?P<one>\?)"
    r"|\[(?P<not>[!^]?)(?P<set>\]?[^\]]*)\]|\\?(?P<plain>.)"
)
WILDCARDS: dict[str | None, str] = {"deep": "(.*/)?", "rest": ".+", "many": "[^/]*", "one": "[^/]"}
"""The regular expression for each wildcard group of PARTS."""


@dataclass(frozen=True, slots=True)
class Pattern:
    """One line of an ignore file."""

    places: re.Pattern[str]
    """The paths that it matches."""
    is_for_folders: bool
    """Whether it matches folders only."""
    ignores: bool
    """False for a negated pattern (`!`)."""


def parse_patterns(lines: Iterable[str]) -> tuple[Pattern, ...]:
    """Parse an ignore file. Invalid patterns are skipped, as in git."""
    found = []
    for line in lines:
        text = re.sub(r"(?<!\\) +$", "", line)
        if not text or text.startswith("#"):
            continue
        ignores = not text.startswith("!")
        text = text.removeprefix("!")
        name = text.removesuffix("/")
        # With a slash before its end a pattern starts at the ignore file's folder, otherwise it matches at any depth.
        begin = "" if "/" in name else "(.*/)?"
        try:
            places = re.compile(begin + "".join(map(_expression, PARTS.finditer(name.removeprefix("/")))), re.DOTALL)
        except re.error:
            continue
        found.append(Pattern(places, text.endswith("/"), ignores))
    return tuple(found)


def _expression(part: re.Match[str]) -> str:
    if part.lastgroup == "set":
        return f"(?!/)[{'^' * bool(part['not'])}{part['set']}]"
    return WILDCARDS.get(part.lastgroup) or re.escape(part["plain"])


def is_ignored(rules: tuple[Pattern, ...], path: str, *, is_folder: bool) -> bool | None:
    """Return whether the last matching pattern ignores the path, or None if no pattern matches."""
    for rule in reversed(rules):
        applies = is_folder or not rule.is_for_folders
        if applies and rule.places.fullmatch(path):
            return rule.ignores
    return None
