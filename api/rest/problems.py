"""How does an error become an answer? RFC 9457 problem details, naming field, value and remedy where there is one."""

from collections.abc import Collection, Sequence
from math import isfinite
from typing import Any

import structlog
from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from pydantic import BaseModel, ValidationError
from starlette.exceptions import HTTPException

from api.rest.hints import FIELDS
from api.rest.mistakes import WHOLE, in_words, mistake
from service.errors import Conflict, NotFound, ServiceError, StoreAway
from workers.errors import StorageError
from workers.jobfolder.aliases import AliasError
from workers.jobfolder.bundle import BundleError
from workers.jobfolder.names import did_you_mean, unknown

log = structlog.get_logger()
MEDIA = "application/problem+json"
TITLES = {
    400: "The request cannot be understood",
    401: "No valid token",
    403: "Not allowed",
    404: "Not found",
    405: "This method is not for this path",
    409: "Conflict with the present state",
    411: "The length must be said first",
    413: "Too large",
    415: "Wrong media type",
    422: "The request is not acceptable",
    503: "Not ready",
}


DOCUMENT = {
    "type": "object",
    "required": ["type", "title", "status", "detail"],
    "properties": {
        "type": {"type": "string"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string"},
        "errors": {"type": "array", "items": {"type": "object"}},
    },
}
PROBLEMS: dict[int | str, dict[str, Any]] = {
    status: {"description": title, "content": {MEDIA: {"schema": DOCUMENT}}} for status, title in TITLES.items()
}
"""What any path may answer, for OpenAPI."""


def answers(media: str, description: str) -> dict[int | str, dict[str, Any]]:
    """Describe a path, for OpenAPI, that answers with something else than JSON."""
    return {200: {"description": description, "content": {media: {"schema": {"type": "string"}}}}}


class Problem(Exception):
    """An answer other than success, thrown where it is found."""

    def __init__(self, status: int, detail: str, errors: Sequence[dict[str, Any]] = ()) -> None:
        super().__init__(detail)
        self.status, self.detail, self.errors = status, detail, list(errors)


def unacceptable(*mistakes: dict[str, Any]) -> Problem:
    """Return the refusal of a request for its mistakes."""
    return Problem(422, in_words(mistakes), mistakes)


def answer(status: int, detail: str, errors: Sequence[dict[str, Any]] = ()) -> JSONResponse:
    """Return the problem document."""
    body: dict[str, Any] = {
        "type": "about:blank",
        "title": TITLES.get(status, "Error"),
        "status": status,
        "detail": detail,
    }
    if errors:
        body["errors"] = list(errors)
    headers = {"WWW-Authenticate": "Bearer"} if status == 401 else None
    return JSONResponse(body, status, headers, MEDIA)


def field_errors(
    error: ValidationError | RequestValidationError, there: Collection[str] | None = None
) -> list[dict[str, Any]]:
    """Return one {field, value, problem} per refused field. `there`: the fields there are, by default a job's."""
    found = []
    # A request's places begin with its part, as "body"; further in, "path" is a name that somebody gave a field.
    begin = 1 if isinstance(error, RequestValidationError) else 0
    for item in error.errors():
        if isinstance(cause := item.get("ctx", {}).get("error"), AliasError):
            found.append(mistake(cause.field, _shown(cause.value), cause.problem))
            continue
        place = [str(part) for part in item["loc"][begin:]]
        text = item["msg"].removeprefix("Value error, ")
        if item["type"] == "json_invalid":
            text = f"the body is not JSON: {item['ctx']['error']}, at character {place.pop()}"
        if item["type"] == "extra_forbidden":
            text = _unknown(place, there)
        found.append(mistake(".".join(place) or WHOLE, _shown(item.get("input")), text))
    return found


def _unknown(place: Sequence[str], there: Collection[str] | None) -> str:
    if there is not None:
        return f"there is no such field; {did_you_mean(place[-1], there)}there are {', '.join(there)}"
    text = unknown(place, FIELDS)
    return f"{text} /v1/schema/job has those there are" if text.endswith("?") else text


def _fields_of(request: Request) -> Collection[str] | None:
    """Return the fields that the request's path takes; None for those of a job."""
    body = getattr(request.scope.get("route"), "body_field", None)
    taken = None if body is None else body.field_info.annotation
    return taken.model_fields if isinstance(taken, type) and issubclass(taken, BaseModel) else None


def _shown(value: Any) -> str | int | float | None:
    """Return the value as JSON and UTF-8 can carry it: no NaN, no infinity, no lone surrogate."""
    match value:
        case float() if not isfinite(value):
            return str(value)
        case str():
            return value.encode("utf-8", "backslashreplace").decode()
        case bool() | int() | float() | None:
            return value
        case _:
            return None


def install_error_handlers(app: FastAPI) -> None:
    """Convert every expected exception to a problem details response."""
    for kind in (Problem, RequestValidationError, HTTPException, AliasError, BundleError, StorageError, ServiceError):
        app.add_exception_handler(kind, _handle_error)


async def _handle_error(request: Request, error: Exception) -> JSONResponse:
    match error:
        case Problem():
            return answer(error.status, error.detail, error.errors)
        case RequestValidationError():
            errors = field_errors(error, _fields_of(request))
            is_json = not any(item["type"] == "json_invalid" for item in error.errors())
            return answer(422 if is_json else 400, in_words(errors), errors)
        case HTTPException():
            return answer(error.status_code, str(error.detail))
        case AliasError():
            errors = [mistake(error.field, _shown(error.value), error.problem)]
            return answer(422, in_words(errors), errors)
        case BundleError():
            return answer(422, str(error), [mistake("bundle", None, str(error))])
        case StorageError():
            return answer(503, f"{error}; nothing was changed, try again")
        case NotFound():
            return answer(404, str(error))
        case Conflict():
            return answer(409, str(error))
        case StoreAway():
            log.warning("the database does not answer", why=str(error))  # host and user names stay out of the response
            return answer(503, "the database does not answer; nothing was changed, try again")
        case _:
            return answer(503, str(error))
