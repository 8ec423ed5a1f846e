"""Null fields of nested objects, which an Arrow table adds when it merges the objects of a column into one struct.

A null field of a message means that it is absent. In arguments, schemas and results it can be intended, so it is noted.
"""

from collections.abc import Collection, Iterator
from typing import Any

from workers.text.readers.record import Record


def omit_nulls(record: Record, item: dict[str, Any]) -> dict[str, Any]:
    """Return a message, a part or a tool call without its own null fields."""
    if record.is_legacy:
        return item
    return {name: value for name, value in item.items() if value is not None}


def note_nulls(record: Record, owner: str, value: Any, intended: Collection[str] = ()) -> None:
    """Add the null fields within a value that the model sees to the record, unless their names are `intended`."""
    note_removed_nulls(record, owner, value)
    names = (name for item in _list_objects(value) for name in item if item[name] is None and name not in intended)
    record.kept_nulls += [f"{owner}.{name}" for name in names]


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
