"""What does Muster say of jobs and nodes, for readers of any language?

A reason is an English text: this text is stored, compared and printed. Beside it stand its parts, a kind and values,
from which the catalogs in `catalogs/` make the same sentence in another language. Worker messages arrive as text, and
are matched against `refusals.json` and the kinds that start with `heard_`.
"""

import json
import re
from collections.abc import Mapping, Sequence
from importlib.resources import files
from typing import Any, Final, Self

Json = dict[str, Any]
Value = str | int | Sequence[str]


def _read_catalogs() -> dict[str, dict[str, tuple[str, str]]]:
    """Return the English and Chinese message templates by catalog file name and message kind."""
    paths = sorted(files(__package__).joinpath("catalogs").iterdir(), key=lambda path: path.name)
    found = {path.name: json.loads(path.read_text(encoding="utf-8")) for path in paths if path.name.endswith(".json")}
    return {name: {kind: (en, zh) for kind, (en, zh) in catalog.items()} for name, catalog in found.items()}


CATALOGS: Final = _read_catalogs()
REFUSALS: Final[Mapping[str, tuple[str, str]]] = CATALOGS["refusals.json"]
SENTENCES: Final[Mapping[str, tuple[str, str]]] = {
    kind: templates
    for catalog in (CATALOGS["sentences.json"], *CATALOGS.values())  # wrappers of other messages must match first
    for kind, templates in catalog.items()
}
"""Each kind of sentence in English and in Chinese, with its values in braces."""
HEARD: Final[Mapping[str, re.Pattern[str]]] = {
    kind: re.compile(re.sub(r"\\{(\w+)\\}", r"(?P<\1>.+?)", re.escape(english)), re.DOTALL)
    for kind, (english, _) in SENTENCES.items() if kind.startswith("heard_") or kind in REFUSALS
}  # fmt: skip
"""Patterns of the sentences that ranks and hosts make: these arrive as text, without parts."""
CAUSED: Final = re.compile(r"(?P<what>.+?)(?P<cause> \(\w+: .+)", re.DOTALL)
"""How a rank's text ends when it names the error behind it."""


class Reason(str):
    """A text with its parts. A text without parts was written by a user or a library, and is shown as it is."""

    __slots__ = ("parts",)
    parts: Json | None

    def __new__(cls, text: str, parts: Json | None = None) -> Self:
        """Make a reason of a stored text and its parts, or of a text without any."""
        made = super().__new__(cls, text)
        made.parts = parts
        return made

    @classmethod
    def of(cls, kind: str, /, **values: Value) -> Self:
        """Make the sentence of a kind. Values are texts, whole numbers, reasons, and lists of them."""
        told = {name: value if isinstance(value, str | int) else "; ".join(value) for name, value in values.items()}
        parts = {name: _parts(value) for name, value in values.items()}
        return cls(SENTENCES[kind][0].format_map(told), {"kind": kind, "values": parts})

    @classmethod
    def heard(cls, text: str) -> Self:
        """Return what a rank or its host said, with its parts if it is one of the sentences that they make."""
        if isinstance(text, cls):
            return text
        for kind, form in HEARD.items():
            if found := form.fullmatch(text):
                return cls(
                    text, {"kind": kind, "values": {k: _parts(cls.heard(v)) for k, v in found.groupdict().items()}}
                )
        if (found := CAUSED.fullmatch(text)) and (parts := parts_of(cls.heard(found["what"]))):
            return cls(text, {"kind": "caused", "values": {"what": parts, "cause": found["cause"]}})
        return cls(text)

    @classmethod
    def all(cls, reasons: Sequence[str]) -> Self:
        """Join several reasons into one."""
        return cls.of("all", reasons=reasons) if len(reasons) != 1 else cls(reasons[0], parts_of(reasons[0]))


NOTHING: Final = Reason("")


def parts_of(text: str) -> Json | None:
    """Return the parts of a text, if it has some."""
    return text.parts if isinstance(text, Reason) else None


def kind_of(text: str) -> str:
    """Return the kind of a sentence, "" when it has none."""
    return str((parts_of(text) or {}).get("kind", ""))


def kinds_in(text: str) -> frozenset[str]:
    """Return the kinds of a sentence and of all within it."""
    found, left = set[str](), list[Any]([parts_of(text)])
    while left:
        match left.pop():
            case {"kind": kind, "values": values}:
                found.add(kind)
                left += values.values()
            case list(items):
                left += items
            case _:
                pass
    return frozenset(found)


def _parts(value: Value) -> Any:
    match value:
        case str():
            return parts_of(value) or str(value)
        case int():
            return value
        case _:
            return [_parts(item) for item in value]


def in_ranks(count: int) -> Reason:
    """Return a number of ranks in words."""
    return Reason.of("one_rank") if count == 1 else Reason.of("ranks", count=count)
