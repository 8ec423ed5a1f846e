"""Transport of message codes in reports.

Text fields stay plain strings on the wire, as older releases expect. A report's `message_parts` field maps each of its
texts to the code and arguments, so a `Reason` in any nested field survives encoding.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict, astuple, replace

from workers.common.messages.reason import Json, Reason


def pack_codes(report: Any) -> Any:
    """Return the report with the codes of its messages in `message_parts`."""
    return replace(report, message_parts={str(text): text.parts for text in _find_messages(report)})


def unpack_codes(report: Any) -> Any:
    """Return the report that `pack_codes` was given."""
    return _restore(replace(report, message_parts={}), report.message_parts)


def encode_text(value: object) -> str:
    """Encode a `Reason` as its text; msgspec does not accept subclasses of `str`."""
    if not isinstance(value, Reason):
        raise TypeError(f"cannot encode an object of type {type(value).__name__}")
    return str(value)


def _find_messages(value: object) -> Iterator[Reason]:
    if isinstance(value, Reason) and value.parts:
        yield value
    elif isinstance(value, Struct | tuple):
        items = astuple(value) if isinstance(value, Struct) else value
        for item in items:
            yield from _find_messages(item)


def _restore(value: Any, parts: Mapping[str, Json]) -> Any:
    if isinstance(value, Struct):
        return replace(value, **{name: _restore(item, parts) for name, item in asdict(value).items()})
    if isinstance(value, tuple):
        return tuple(_restore(item, parts) for item in value)
    return Reason(value, parts[value]) if isinstance(value, str) and value in parts else value
