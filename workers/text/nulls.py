"""Null fields, floats and timestamps, which an Arrow table introduces when it merges a column's objects.

A null field of a message means that it is absent. In arguments, schemas and results, a null or a number such as 5.0
can be intended, so it is noted.
"""

from collections.abc import Iterator
from datetime import date
from typing import Any

from workers.text.readers.record import Record

EPOCH_MILLISECONDS = range(10**10, 10**13, 1000)
"""The whole seconds from 1970 to 2286, as `Dataset.to_json` and pandas write a timestamp."""


def omit_nulls(record: Record, item: dict[str, Any]) -> dict[str, Any]:
    """Return a message, a part or a tool call without its own null fields."""
    if record.is_legacy:
        return item
    return {name: value for name, value in item.items() if value is not None}


def note_merged_values(record: Record, owner: str, value: Any) -> None:
    """Add the null fields, whole floats and timestamps within a value that the model sees to the record."""
    note_removed_nulls(record, owner, value)
    for name, item in (field for each in _list_objects(value) for field in each.items()):
        items = item if isinstance(item, list) else [item]
        if item is None:
            record.kept_nulls.append(f"{owner}.{name}")
        elif any(isinstance(each, float) and each.is_integer() for each in items):
            record.whole_floats.append(f"{owner}.{name}")
        elif any(map(_is_timestamp, items)):
            record.converted_dates.append(f"{owner}.{name}")


def _is_timestamp(value: Any) -> bool:
    return isinstance(value, date) or (isinstance(value, int) and abs(value) in EPOCH_MILLISECONDS)


def note_removed_nulls(record: Record, owner: str, value: Any) -> None:
    """Add the fields that the Parquet reader has removed within a value to the record."""
    for item in _list_objects(value) if record.structs else ():
        _, names = record.structs.get(id(item), (item, []))
        record.removed_nulls += [f"{owner}.{name}" for name in names]


def _list_objects(value: Any) -> Iterator[dict[str, Any]]:
    """Yield the objects at any depth. Recursion could exceed Python's limit."""
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, dict):
            yield item
            pending += reversed(item.values())
        elif isinstance(item, list):
            pending += reversed(item)
