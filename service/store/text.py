"""Cleaning of all text and JSON parameters of SQL statements, so that a database never refuses a value for its text.

Cleaning is deterministic and also applies to comparisons, so a lookup by the original text finds the stored row.
"""

import hashlib
import json
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Dialect

from workers.common.messages.characters import replace_invalid, replace_invalid_in

DIGEST_CHARACTERS = 8


def clean_text(text: Any, length: int | None = None) -> Any:
    """Return a text without invalid characters, and with at most `length` characters. Other values are unchanged.

    NUL and lone surrogates become U+FFFD, on SQLite too. PostgreSQL alone has a `length`, that of the column.
    A shortened text ends with a digest of the whole, so that different keys stay different.
    """
    if not isinstance(text, str):
        return text
    text = replace_invalid(text)
    if length is None or len(text) <= length:
        return text
    ending = "…" + hashlib.sha256(text.encode()).hexdigest()[:DIGEST_CHARACTERS]
    return (text[: max(0, length - len(ending))] + ending)[:length]


def to_json(value: Any) -> str:
    """Return a value as JSON for a column, without invalid characters. Numbers that are not finite become null."""
    try:
        text = json.dumps(value, allow_nan=False)
    except ValueError:
        text = json.dumps(json.loads(json.dumps(value), parse_constant=lambda _: None))
    may_be_invalid = "\\u0000" in text or "\\ud" in text
    return json.dumps(replace_invalid_in(json.loads(text))) if may_be_invalid else text


def build_cleaner(column_type: Any, dialect: Dialect) -> Callable[[Any], Any]:
    """Return the function that gives the stored form of a text column's value. SQLite does not limit its length."""
    return clean_text if dialect.name == "sqlite" else partial(clean_text, length=column_type.length)


def clean_text_parameters(dialect: Dialect) -> None:
    """Make an engine's dialect clean the parameters of every text type."""
    base: Any = dialect.colspecs.get(sa.String, sa.String)
    dialect.colspecs = {**dialect.colspecs, sa.String: _derive_text_type(base)}


@cache
def _derive_text_type(base: type[Any]) -> type[Any]:
    return type("CleanString", (base,), {"bind_processor": build_cleaner})
