"""Structured messages: English text with a stable code and arguments.

Decisions and translations use only the code and the arguments. They are serialized as `{"kind": code, "values":
arguments}`, where an argument is a string, an integer, another message or a list of these. Ranks import this module in
the user's Python, so it needs only the standard library.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING, Any, Final

from .characters import replace_invalid
from .legacy import parse_legacy
from .plurals import inflect_template

if TYPE_CHECKING:
    from typing_extensions import Self

Json = dict[str, Any]

CATALOGS: Final[Mapping[str, Mapping[str, tuple[str, str]]]] = {
    path.name: {code: (english, chinese) for code, (english, chinese) in json.loads(path.read_bytes()).items()}
    for path in sorted(Path(__file__).with_name("catalogs").glob("*.json"))
}
MESSAGES: Final = {code: templates for catalog in CATALOGS.values() for code, templates in catalog.items()}
"""English and Chinese templates by code."""
ERROR_CODES: Final = tuple(
    code for name, catalog in CATALOGS.items() if name not in ("events.json", "fragments.json") for code in catalog
)
"""Codes of errors and warnings, as opposed to routine events and sentence fragments."""
SCRIPT_SUFFIX: Final = "_in_script"
"""Ends the code of a message's variant for elastic scripts, whose users have no `ctx` and may set few fields."""
RUNS_SCRIPT: Final = Event()
"""Set in a process that runs an elastic script. `Reason.of` then prefers these variants."""


class Reason(str):
    """A message. `parts` holds its code and arguments, or None for free text from a user or a library.

    String operations return a plain `str` without the code: nest messages as arguments instead.
    """

    __slots__ = ("parts",)
    parts: Json | None

    def __new__(cls, text: str, parts: Json | None = None) -> Self:
        """Attach a serialized code and arguments to a text."""
        reason = super().__new__(cls, text)
        reason.parts = parts
        return reason

    @classmethod
    def of(cls, code: str, /, **arguments: object) -> Self:
        """Format a catalog message. Lists are joined with semicolons, and an exception contributes its message.

        Pass a member of `Code` if there is one. The message holds its plain value, which every release can unpickle.
        """
        code = select_script_code(code) if RUNS_SCRIPT.is_set() else code
        texts = {name: "; ".join(item) if isinstance(item, list | tuple) else item for name, item in arguments.items()}
        values = {name: _serialize(value) for name, value in arguments.items()}
        template = MESSAGES[code][0]
        if ones := tuple(name for name, value in values.items() if value in (1, "1")):
            template = inflect_template(template, ones)
        return cls(template.format_map(texts), {"kind": str(code), "values": values})

    @classmethod
    def from_error(cls, error: BaseException) -> Self:
        """Return an exception's message, with its code if it was raised with one."""
        return cls(str(error), parts_of(error.args[0]) if len(error.args) == 1 else None)

    @classmethod
    def recognize(cls, text: str) -> Self:
        """Return a reported or stored message, and recover its code if an older release wrote only the text."""
        return cls(text, parts_of(text) or parse_legacy(str(text)))

    @classmethod
    def all(cls, reasons: Sequence[str]) -> Self:
        """Join several messages into one."""
        return cls.of("all", reasons=list(reasons)) if len(reasons) != 1 else cls(reasons[0], parts_of(reasons[0]))

    def with_text(self, text: str) -> Self:
        """Return the same code and arguments with another English text."""
        return type(self)(text, self.parts)


NOTHING: Final = Reason("")


def select_script_code(code: str) -> str:
    """Return the code of a message's variant for elastic scripts, or else its own."""
    return code + SCRIPT_SUFFIX if code + SCRIPT_SUFFIX in MESSAGES else code


def reword_for_script(reason: Reason) -> Reason:
    """Return the variant for elastic scripts of a message that was made outside their ranks."""
    parts = reason.parts
    return Reason(*_deserialize(parts | {"kind": select_script_code(parts["kind"])})) if parts else reason


def parts_of(text: str) -> Json | None:
    """Return a message's serialized code and arguments, or None for free text."""
    return text.parts if isinstance(text, Reason) else None


def kind_of(text: str) -> str:
    """Return a message's code, or "" for free text."""
    return str((parts_of(text) or {}).get("kind", ""))


def get_argument(text: str, name: str) -> Reason:
    """Return a message that is an argument of another, or an empty message if there is none of this name."""
    return Reason(*_deserialize((parts_of(text) or {}).get("values", {}).get(name, "")))


def _deserialize(value: Any) -> tuple[str, Json | None]:
    if not isinstance(value, dict):
        return str(value), None
    if value["kind"] not in MESSAGES:  # from a host of a later release
        return value["kind"], None
    arguments = {name: Reason(*_deserialize(item)) for name, item in value["values"].items()}
    return str(Reason.of(value["kind"], **arguments)), value


def kinds_in(text: str) -> frozenset[str]:
    """Return the codes of a message and of all messages nested in it."""
    return frozenset(message["kind"] for message in walk(parts_of(text)))


def walk(value: Any) -> Iterator[Json]:
    """Yield a serialized message and all messages nested in it, each after its own arguments."""
    if isinstance(value, dict):
        yield from walk(list(value["values"].values()))
        yield value
    elif isinstance(value, list):
        for item in value:
            yield from walk(item)


def error_code(parts: Json | None) -> str:
    """Return the most specific error or warning code in a serialized message, or ""."""
    return next((message["kind"] for message in walk(parts) if message["kind"] in ERROR_CODES), "")


def map_arguments(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a serialized message with `convert` applied to each string and integer argument, at any depth."""
    if isinstance(value, dict):
        return value | {"values": {name: map_arguments(item, convert) for name, item in value["values"].items()}}
    if isinstance(value, list):
        return [map_arguments(item, convert) for item in value]
    return None if value is None else convert(value)


def identify(text: str, **overrides: object) -> object:
    """Return a message's code and arguments, comparable across releases and rewordings. Free text identifies itself."""
    parts = map_arguments(Reason.recognize(text).parts, lambda value: Reason.recognize(str(value)).parts or str(value))
    return (parts["kind"], parts["values"] | overrides) if parts else text


def is_repeat(text: str, earlier: str) -> bool:
    """Return whether two messages have the same code and arguments, or the same text: old rows have no code."""
    return text == earlier or replace_invalid(text) == earlier or identify(text) == identify(earlier)


def _serialize(value: object) -> Any:
    if isinstance(value, BaseException):
        value = Reason.from_error(value)
    if isinstance(value, list | tuple):
        return [_serialize(item) for item in value]
    if isinstance(value, str):
        return parts_of(value) or str(value)
    # JavaScript rounds larger integers, and MessagePack rejects those above 64 bits.
    return value if type(value) is int and abs(value) < 2**53 else format(value)


def in_ranks(count: int) -> Reason:
    """Return a rank count with its unit."""
    return Reason.of("one_rank") if count == 1 else Reason.of("ranks", count=count)


def abridge(names: Sequence[str], limit: int = 8) -> str:
    """Return the first `limit` names for a message, and the number of the others."""
    text = ", ".join(names[:limit])
    return Reason.of("and_more", names=text, count=len(names) - limit) if len(names) > limit else text
