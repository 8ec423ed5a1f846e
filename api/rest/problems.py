"""Error responses as RFC 9457 problem details, with a stable code for the error and for each invalid field."""

from collections.abc import Collection, Sequence
from typing import Any, get_args

import structlog
from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse
from starlette.exceptions import HTTPException

from api.rest.body_limits import BodyRefused
from service.errors import Conflict, InvalidFields, NotFound, ServiceError, StoreUnavailable, StoreUnwritable
from service.store.access.secrets import NotSecretOwner
from workers.common.errors import StorageError
from workers.common.jobfolder.aliases import AliasError
from workers.common.jobfolder.bundle import BundleError
from workers.common.messages.reason import Reason, map_arguments, parts_of
from workers.common.spec.errors import (
    MAX_ERRORS,
    MAX_PROBLEM_CHARACTERS,
    describe_errors,
    field_error,
    limit_errors,
    shorten,
    to_json_scalar,
)
from workers.common.spec.validation import convert_error
from workers.common.storage.artifacts.uploads import UploadRejected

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
STATUSES: dict[type, int] = {NotSecretOwner: 403, NotFound: 404, Conflict: 409, UploadRejected: 422}
"""The exceptions whose message is the response's detail."""
ROUTING_ERRORS = {404: Reason.of("route_not_found"), 405: Reason.of("method_not_allowed")}

PROBLEM_SCHEMA = {
    "type": "object",
    "description": "An error, as RFC 9457 problem details.",
    "required": ["type", "title", "status", "detail", "detail_parts"],
    "properties": {
        "type": {"type": "string"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string"},
        "detail_parts": {"type": "object", "description": "The error's code (`kind`) and arguments (`values`)."},
        "errors": {"type": "array", "items": {"type": "object"}},
        "errors_parts": {"type": "array", "items": {"type": "object"}, "description": "The same for each of `errors`."},
    },
}
PROBLEMS: dict[int | str, dict[str, Any]] = {
    status: {"description": title, "content": {MEDIA: {"schema": {"$ref": "#/components/schemas/Problem"}}}}
    for status, title in TITLES.items()
}
"""OpenAPI error responses common to all endpoints."""


def describe_response(media: str, description: str) -> dict[int | str, dict[str, Any]]:
    """Describe a non-JSON response for OpenAPI."""
    is_text = "text" in media
    schema = {"type": "string"} if is_text else {"type": "string", "format": "binary"}
    return {200: {"description": description, "content": {media: {"schema": schema}}}}


class Problem(Exception):
    """An exception that becomes an HTTP error response."""

    def __init__(self, status: int, detail: Reason, errors: Sequence[dict[str, Any]] = ()) -> None:
        super().__init__(detail)
        self.status = status
        self.reason = detail
        self.errors = list(errors)


def problem_response(status: int, detail: Reason, errors: Sequence[dict[str, Any]] = ()) -> JSONResponse:
    """Build a problem details response of bounded size. A library's text gets a generic code."""
    body: dict[str, Any] = {
        "type": "about:blank",
        "title": TITLES.get(status, "Error"),
        "status": status,
        "detail": shorten(detail, MAX_DETAIL_CHARACTERS),
        "detail_parts": _shorten_arguments(parts_of(detail) or Reason.of("request_failed", why=detail).parts),
    }
    if errors:
        body["errors"] = limit_errors(errors)
        # Not within the entries, because released clients fail on an entry with an unknown key.
        body["errors_parts"] = [_shorten_arguments(item["problem"].parts) for item in body["errors"]]
    headers = {"WWW-Authenticate": "Bearer"} if status == 401 else None
    return JSONResponse(body, status, headers, MEDIA)


def _shorten_arguments(parts: dict[str, Any] | None) -> Any:
    return map_arguments(parts, lambda value: shorten(value, MAX_PROBLEM_CHARACTERS) if type(value) is str else value)


def _body_fields(request: Request, place: Sequence[str]) -> Collection[str] | None:
    """Return the field names at an error's place in the route's request body, or None for a job spec."""
    body = getattr(request.scope.get("route"), "body_field", None)
    body_type = None if body is None else body.field_info.annotation
    fields = _find_fields(body_type)
    for name in place[:-1]:
        if fields and name in fields:
            fields = _find_fields(fields[name].annotation) or fields
    return fields


def _find_fields(annotation: Any) -> dict[str, Any] | None:
    """Return the fields of a model, which may be optional or a list's item."""
    for candidate in (annotation, *get_args(annotation)):
        if hasattr(candidate, "model_fields"):
            fields: dict[str, Any] = candidate.model_fields
            return fields
    return None


def install_error_handlers(app: FastAPI) -> None:
    """Answer every exception with a problem details response."""
    expected = Problem, RequestValidationError, HTTPException, AliasError, BundleError, StorageError, ServiceError
    for kind in (*expected, *STATUSES):
        app.add_exception_handler(kind, handle_error)
    # Starlette raises the exception again after this response, so the server still logs it.
    app.add_exception_handler(Exception, lambda *_: problem_response(500, Reason.of("internal_error")))


def _describe_outage(error: StoreUnavailable) -> Reason:
    if isinstance(error, StoreUnwritable):
        return Reason.of("database_unwritable", why=error)
    return Reason.of("database_unavailable")  # the driver's host and user names stay out of the response


async def handle_error(request: Request, error: Exception) -> JSONResponse:
    """Convert an expected exception to a problem details response."""
    match error:
        case Problem() | BodyRefused():
            return problem_response(error.status, error.reason, error.errors)
        case InvalidFields():
            return problem_response(422, describe_errors(error.errors), error.errors)
        case RequestValidationError():
            # The first element of a location is "body", "query" or "path", and not a field name.
            items: list[Any] = [item | {"loc": item["loc"][1:]} for item in error.errors()[: MAX_ERRORS + 1]]
            errors = [convert_error(item, _body_fields(request, item["loc"])) for item in items]
            is_json = not any(item["type"] == "json_invalid" for item in items)
            return problem_response(422 if is_json else 400, describe_errors(errors), errors)
        case HTTPException():
            return problem_response(error.status_code, ROUTING_ERRORS.get(error.status_code, Reason(error.detail)))
        case AliasError():
            errors = [field_error(error.field, to_json_scalar(error.value), error.problem)]
            return problem_response(422, describe_errors(errors), errors)
        case BundleError():
            reason = Reason.from_error(error)
            return problem_response(422, reason, [field_error("bundle", None, reason)])
        case StorageError():
            return problem_response(503, Reason.of("storage_unavailable", why=error))
        case StoreUnavailable():
            log.warning("the database is unavailable", why=str(error))
            return problem_response(503, _describe_outage(error))
        case _:
            status = next((status for kind, status in STATUSES.items() if isinstance(error, kind)), 503)
            return problem_response(status, Reason.from_error(error))
