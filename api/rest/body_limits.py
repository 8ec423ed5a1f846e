"""Structural limits of JSON bodies, checked in a thread before FastAPI parses and validates them on the event loop.

Validation costs time per value, per error and per character, so the size in bytes alone does not bound it.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from workers.common.messages.reason import Json, Reason
from workers.common.spec.coercion import MAX_NESTING, list_levels
from workers.common.spec.errors import describe_errors, field_error
from workers.common.spec.validation import MAX_LABELS

BODY_METHODS = ("POST", "PUT", "PATCH")
MAX_VALUES = 100_000
MAX_DIGITS = 1000
MAX_DEPTH = 100
"""Above MAX_NESTING, so that validation reports a field that is nested too deeply together with the other errors."""
MAX_FIELD_VALUES = 10_000
MAX_KEY_CHARACTERS = 1024
MAX_STRING_CHARACTERS = 1 << 16
"""This and the two limits above apply outside of `params`, whose values are stored without being interpreted."""
STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)
SURROGATE = re.compile("[\ud800-\udfff]")


class BodyRefused(HTTPException):
    """A body exceeds a limit. FastAPI turns any other exception from reading a body into a 400 without a cause."""

    def __init__(self, status: int, detail: Reason, *errors: Json) -> None:
        super().__init__(status, detail)
        self.status = status
        self.reason = detail
        self.errors = list(errors)


class BodyLimitMiddleware:
    """Checks a JSON body when a route reads it, which is after authentication and the check of its size."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward the request."""
        pieces: list[bytes] = []

        async def receive_and_check() -> Message:
            message = await receive()
            if message["type"] == "http.request":
                pieces.append(message.get("body", b""))
                if not message.get("more_body"):
                    await run_in_threadpool(check_body, b"".join(pieces))
            return message

        await self._app(scope, receive_and_check if _has_json_body(scope) else receive, send)


def _has_json_body(scope: Scope) -> bool:
    return scope.get("method") in BODY_METHODS and read_media_type(Headers(scope=scope)) == "application/json"


def read_media_type(headers: Headers) -> str:
    """Return the Content-Type without its parameters, in lowercase."""
    return headers.get("content-type", "").partition(";")[0].strip().lower()


def check_body(body: bytes) -> None:
    """Raise BodyRefused if a body exceeds a limit. A syntax error is left to the route."""
    try:
        text = body.decode(json.detect_encoding(body), "surrogatepass")
        _check_unparsed(text)
        fields = json.loads(text, parse_int=_parse_integer)
    except UnicodeDecodeError as error:
        raise BodyRefused(400, Reason.of("body_encoding", encoding=error.encoding, offset=error.start)) from error
    except RecursionError as error:
        raise BodyRefused(422, Reason.of("body_too_deep", most=MAX_NESTING)) from error
    except json.JSONDecodeError:
        return
    if excess := next(_find_excesses(fields), None):
        raise BodyRefused(422, describe_errors([excess]), excess)


def _check_unparsed(text: str) -> None:
    """Count the values without parsing, because the parser holds the GIL until it has built all of them."""
    structure = STRING.sub("0", text, 2 * MAX_VALUES + 1)  # a value and its key are at most two strings
    containers = structure.count("[") + structure.count("{")
    empty_containers = structure.count("[]") + structure.count("{}")
    # Each value follows a comma or the opening bracket of its container.
    if structure.count(",") + containers - empty_containers < MAX_VALUES:
        return
    start = structure[:MAX_VALUES]
    depth = start.count("[") + start.count("{") - start.count("]") - start.count("}")
    if depth > MAX_DEPTH:
        raise BodyRefused(422, Reason.of("body_too_deep", most=MAX_NESTING))
    raise BodyRefused(413, Reason.of("body_too_many_values", most=MAX_VALUES, labels=MAX_LABELS))


def _parse_integer(digits: str) -> int:
    if len(digits) > MAX_DIGITS:  # the conversion takes quadratic time
        raise BodyRefused(422, Reason.of("body_long_number", most=MAX_DIGITS))
    return int(digits)


def _find_excesses(body: Any) -> Iterator[Json]:
    """Yield an error for each limit that a parsed body exceeds."""
    fields = body if isinstance(body, dict) else {"body": body}
    if len(fields) > MAX_FIELD_VALUES:
        yield field_error("body", None, Reason.of("field_count", count=len(fields), most=MAX_FIELD_VALUES))
    yield from _check_texts("body", [dict.fromkeys(fields)])
    counts = {}
    for name, value in fields.items():
        levels = list_levels(value, MAX_DEPTH + 1)
        if len(levels) > MAX_DEPTH:
            yield field_error(name, None, Reason.of("field_too_deep", most=MAX_NESTING))
        if name != "params":
            counts[name] = sum(map(len, levels))
            yield from _check_texts(name, [item for level in levels for item in level])
    total = sum(counts.values())
    if total > MAX_FIELD_VALUES:
        problem = Reason.of("field_too_many_values", count=total, most=MAX_FIELD_VALUES, labels=MAX_LABELS)
        yield field_error(max(counts, key=counts.__getitem__), None, problem)


def _check_texts(field: str, values: list[Any]) -> Iterator[Json]:
    """Yield errors for long strings and unusable keys, without repeating them: they may be secrets."""
    for value in values:
        if isinstance(value, str) and len(value) > MAX_STRING_CHARACTERS:
            problem = Reason.of("field_long_string", size=len(value), most=MAX_STRING_CHARACTERS)
            yield field_error(field, None, problem)
        elif isinstance(value, dict):
            longest_key = max(map(len, value), default=0)
            if longest_key > MAX_KEY_CHARACTERS:
                yield field_error(field, None, Reason.of("field_long_key", size=longest_key, most=MAX_KEY_CHARACTERS))
            elif any(map(SURROGATE.search, value)):  # pydantic cannot name such a field
                yield field_error(field, None, Reason.of("field_key_encoding"))
