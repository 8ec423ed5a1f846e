"""Field-level validation errors, shared by API responses and CLI output."""

from collections.abc import Iterable
from typing import Any

Json = dict[str, Any]
CROSS_FIELD = "(whole)"
"""The field name of an error that involves several fields."""


def field_error(field: str, value: Any, problem: str) -> Json:
    """Build an entry for a response's `errors` list."""
    return {"field": field, "value": value, "problem": problem}


def format_errors(mistakes: Iterable[Json], between: str = "; ") -> str:
    """Join field errors into one message."""
    return between.join(_format_error(**item) for item in mistakes)


def _format_error(field: str, value: Any, problem: str) -> str:
    if field == CROSS_FIELD:
        return problem
    return f"{field}: {problem}" if value is None else f"{field} is {value!r}: {problem}"
