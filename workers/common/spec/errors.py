"""Field-level validation errors, shared by API responses and CLI output."""

from collections.abc import Iterable, Sequence
from itertools import accumulate, islice
from math import isfinite
from typing import Any

from workers.common.messages.reason import Json, Reason

CROSS_FIELD = "(whole)"
"""The field name of an error that involves several fields."""
# Limits of the errors that are reported at once.
MAX_ERRORS = 25
MAX_LISTED_CHARACTERS = 16_000
MAX_QUOTED_CHARACTERS = 200
MAX_PROBLEM_CHARACTERS = 2000


def field_error(field: str, value: Any, problem: Reason) -> Json:
    """Build an entry for a response's `errors` list. Long parts are shortened. A library's text gets a generic code."""
    coded = problem if problem.parts else Reason.of("value_invalid", why=problem)
    if isinstance(value, str) or len(str(value)) > MAX_QUOTED_CHARACTERS:
        value = shorten(str(value))
    return {
        "field": shorten(field),
        "value": value,
        "problem": coded.with_text(shorten(problem, MAX_PROBLEM_CHARACTERS)),
    }


def shorten(text: str, limit: int = MAX_QUOTED_CHARACTERS) -> str:
    """Omit the middle of a long text, since a message ends with its remedy, and escape lone surrogates."""
    if len(text) > limit:
        text = f"{text[: limit // 2]}…{text[1 - limit // 2 :]}"
    return text if text.isascii() else text.encode("utf-8", "backslashreplace").decode()


def limit_errors(errors: Iterable[Json]) -> list[Json]:
    """Return the first errors, followed by a note if there are more."""
    first = list(islice(errors, MAX_ERRORS + 1))
    offsets = accumulate((len(str(item)) for item in first), initial=0)
    count = min(len(first), MAX_ERRORS, sum(offset < MAX_LISTED_CHARACTERS for offset in offsets))
    note = field_error(CROSS_FIELD, None, Reason.of("more_errors", count=count))
    return first if len(first) == count else [*first[:count], note]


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


def describe_errors(errors: Sequence[Json]) -> Reason:
    """Return the message of a response that lists field errors."""
    fields = ", ".join(dict.fromkeys(item["field"] for item in errors[:MAX_ERRORS]))
    return Reason.of("invalid_fields", fields=fields).with_text(format_errors(errors))


def format_errors(errors: Iterable[Json], between: str = "; ") -> str:
    """Join the first field errors into one message."""
    return between.join(_format_error(**item) for item in limit_errors(errors))


def _format_error(field: str, value: Any, problem: str) -> str:
    if field == CROSS_FIELD:
        return problem
    return f"{field}: {problem}" if value is None else f"{field} is {value!r}: {problem}"
