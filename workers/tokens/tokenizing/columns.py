"""Resolution of `--column` to a field of a record, which may be nested in JSON objects or Parquet structs."""

import re
import reprlib
from collections.abc import Iterator, Mapping
from functools import reduce
from itertools import islice
from operator import getitem
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.libraries import import_library
from workers.text.readers.decoding import CHUNK_BYTES, INVALID, MARK_INVALID, has_control_bytes
from workers.text.readers.files import JSON_TYPE
from workers.text.readers.record import Record, is_missing

MAX_LISTED_FIELDS = 12
MAX_LISTED_DEPTH = 4
TOKEN_COLUMN = re.compile(r"(.*[._])?(ids|tokens|labels)", re.IGNORECASE)
PRINTED_INTEGERS = re.compile(r"\s*\[\s*-?\d[-\d\s,.]*\]\s*")
"""A list as JSON, Python or NumPy prints it, which is how a table stores one."""


def get_text(record: Record, column: str) -> str:
    """Return a record's text, which is empty if it is null."""
    if record.error:
        raise record.error
    value = record[column] if column in record else _get_nested(record, column)
    if isinstance(value, bytes) and not has_control_bytes(value[:CHUNK_BYTES]):
        value = value.decode("utf-8", MARK_INVALID)  # Parquet writers may omit a string column's annotation
    if TOKEN_COLUMN.fullmatch(column) and PRINTED_INTEGERS.fullmatch(str(value)):
        raise record.reject(column, value, Reason.of("text_expects_untokenized"))
    if isinstance(value, str):
        if INVALID in value:
            raise ProgramError(Reason.of("text_encoding", where=record.location, encoding="UTF-8"))
    elif isinstance(value, dict) and value:
        raise record.reject(column, value, Reason.of("text_expects_nested", found=_list_fields({column: value})))
    return "" if is_missing(value) else record.convert_text(column, value)


def _get_nested(record: Record, column: str) -> Any:
    if not (path := find_path(record, column)):
        raise _reject_column(record.location, record, column)
    return reduce(getitem, path, record)


def find_parquet_path(schema: Any, column: str, file: str) -> list[str]:
    """Return the names that lead to a column of an Arrow schema. Raise ProgramError if there is none."""
    fields = _describe_fields(schema)
    if not (path := find_path(fields, column)):
        raise _reject_column(file, fields, column)
    return path


def _describe_fields(fields: Any) -> dict[str, Any]:
    return {field.name: _describe_type(field.type) for field in fields}


def _describe_type(kind: Any) -> dict[str, Any] | str | None:
    """A path ends early at the JSON type, as at a null, because the schema does not have its keys."""
    if import_library("pyarrow").types.is_struct(kind):
        return _describe_fields(kind)
    return None if str(kind) == JSON_TYPE else ""


def find_path(fields: Mapping[str, Any], column: str) -> list[str]:
    """Return the keys that lead to a field, or none. The path ends early at a null.

    A key may contain dots, and the longest one takes precedence. Keys may differ in case or padding.
    """
    if (name := _find_key(fields, column)) is not None:
        return [name]
    dots = [index for index, character in enumerate(column) if character == "."]
    for index in reversed(dots):
        if (name := _find_key(fields, column[:index])) is None:
            continue
        if is_missing(fields[name]):
            return [name]
        if isinstance(fields[name], dict) and (rest := find_path(fields[name], column[index + 1 :])):
            return [name, *rest]
    return []


def _find_key(fields: Mapping[str, Any], key: str) -> str | None:
    return key if key in fields else next((name for name in fields if name.strip().lower() == key.lower()), None)


def _reject_column(where: str, fields: Mapping[str, Any], column: str) -> ProgramError:
    return ProgramError(Reason.of("tokenize_no_field", where=where, field=column, found=_list_fields(fields)))


def _list_fields(fields: Mapping[str, Any]) -> str:
    """Return the first values that `--column` could have, for messages."""
    return f"[{', '.join(map(reprlib.repr, islice(_list_paths(fields, MAX_LISTED_DEPTH), MAX_LISTED_FIELDS)))}]"


def _list_paths(fields: Mapping[str, Any], depth: int) -> Iterator[str]:
    """Yield the plain fields, and then the nested ones."""
    nested = {name: value for name, value in fields.items() if isinstance(value, dict) and value and depth > 1}
    yield from (name for name in fields if name not in nested)
    for name, value in nested.items():
        yield from (f"{name}.{path}" for path in _list_paths(value, depth - 1))
