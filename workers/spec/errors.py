"""Field-level validation errors, shared by API responses and CLI output."""

from collections.abc import Iterable
from math import isfinite
from typing import Any

Json = dict[str, Any]
CROSS_FIELD = "(whole)"
"""The field name of an error that involves several fields."""


def field_error(field: str, value: Any, problem: str) -> Json:
    """Build an entry for a response's `errors` list."""
    return {"field": field, "value": value, "problem": problem}


def to_json_scalar(value: Any) -> str | int | float | None:
    """Make a value safe for UTF-8 JSON, which has no NaN, infinity or lone surrogates."""
    match value:
        case float() if not isfinite(value):
            return str(value)
        case str():
            return value.encode("utf-8", "backslashreplace").decode()
        case bool() | int() | float() | None:
            return value
        case _:
            return None


def format_errors(errors: Iterable[Json], between: str = "; ") -> str:
    """Join field errors into one message."""
    return between.join(_format_error(**item) for item in errors)


def _format_error(field: str, value: Any, problem: str) -> str:
    if field == CROSS_FIELD:
        return problem
    return f"{field}: {problem}" if value is None else f"{field} is {value!r}: {problem}"
