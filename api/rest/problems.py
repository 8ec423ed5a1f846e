"""Error responses as RFC 9457 problem details, with the field, value and remedy of each validation error."""

from collections.abc import Collection, Sequence
from typing import Any

import structlog
from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from pydantic import BaseModel
from starlette.exceptions import HTTPException

from api.rest.body_limits import BodyRefused
from service.errors import Conflict, InvalidFields, NotFound, ServiceError, StoreUnavailable
from workers.common.errors import StorageError
from workers.common.jobfolder.aliases import AliasError
from workers.common.jobfolder.bundle import BundleError
from workers.common.spec.errors import MAX_ERRORS, field_error, format_errors, limit_errors, shorten, to_json_scalar
from workers.common.spec.validation import convert_error

log = structlog.get_logger()
MEDIA = "application/problem+json"
MAX_DETAIL_CHARACTERS = 8000
TITLES = {
    400: "Bad request",
    401: "No valid token",
    403: "Not allowed",
    404: "Not found",
    405: "Method not allowed",
    409: "Conflict with the current state",
    411: "Content-Length required",
    413: "Too large",
    415: "Wrong media type",
    422: "Validation failed",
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
"""OpenAPI error responses common to all endpoints."""


def describe_response(media: str, description: str) -> dict[int | str, dict[str, Any]]:
    """Describe a non-JSON response for OpenAPI."""
    return {200: {"description": description, "content": {media: {"schema": {"type": "string"}}}}}


class Problem(Exception):
    """An exception that becomes an HTTP error response."""

    def __init__(self, status: int, detail: str, errors: Sequence[dict[str, Any]] = ()) -> None:
        super().__init__(detail)
        self.status, self.detail, self.errors = status, detail, list(errors)


def problem_response(status: int, detail: str, errors: Sequence[dict[str, Any]] = ()) -> JSONResponse:
    """Build a problem details response of bounded size."""
    body: dict[str, Any] = {
        "type": "about:blank",
        "title": TITLES.get(status, "Error"),
        "status": status,
        "detail": shorten(detail, MAX_DETAIL_CHARACTERS),
    }
    if errors:
        body["errors"] = limit_errors(errors)
    headers = {"WWW-Authenticate": "Bearer"} if status == 401 else None
    return JSONResponse(body, status, headers, MEDIA)


def _body_fields(request: Request) -> Collection[str] | None:
    """Return the field names of the route's request body, or None for a job spec."""
    body = getattr(request.scope.get("route"), "body_field", None)
    taken = None if body is None else body.field_info.annotation
    return taken.model_fields if isinstance(taken, type) and issubclass(taken, BaseModel) else None


def install_error_handlers(app: FastAPI) -> None:
    """Answer every expected exception with a problem details response."""
    for kind in (Problem, RequestValidationError, HTTPException, AliasError, BundleError, StorageError, ServiceError):
        app.add_exception_handler(kind, handle_error)


async def handle_error(request: Request, error: Exception) -> JSONResponse:
    """Convert an expected exception to a problem details response."""
    match error:
        case Problem() | BodyRefused():
            return problem_response(error.status, error.detail, error.errors)
        case InvalidFields():
            return problem_response(422, str(error), error.errors)
        case RequestValidationError():
            # The first element of a location is "body", "query" or "path", and not a field name.
            items: list[Any] = [item | {"loc": item["loc"][1:]} for item in error.errors()[: MAX_ERRORS + 1]]
            errors = [convert_error(item, _body_fields(request)) for item in items]
            is_json = not any(item["type"] == "json_invalid" for item in items)
            return problem_response(422 if is_json else 400, format_errors(errors), errors)
        case HTTPException():
            return problem_response(error.status_code, str(error.detail))
        case AliasError():
            errors = [field_error(error.field, to_json_scalar(error.value), error.problem)]
            return problem_response(422, format_errors(errors), errors)
        case BundleError():
            return problem_response(422, str(error), [field_error("bundle", None, str(error))])
        case StorageError():
            return problem_response(503, f"{error}; nothing was changed, try again")
        case NotFound() | Conflict():
            return problem_response(404 if isinstance(error, NotFound) else 409, str(error))
        case StoreUnavailable():
            log.warning("the database is unavailable", why=str(error))  # host and user names stay out of the response
            return problem_response(503, "the database is unavailable; nothing was changed, try again")
        case _:
            return problem_response(503, str(error))
