"""Audit logging of state-changing requests and sign-ins. Bodies, query strings and tokens are never recorded."""

import re
from dataclasses import asdict

import structlog
from fastapi import Request
from starlette.concurrency import run_in_threadpool
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from service.backend import Backend
from service.errors import StoreUnavailable
from service.store.access.audit_log import AuditLogEntry

log = structlog.get_logger()
READ_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
SECRET = re.compile(r"(?<=ms[tj]_[0-9a-f]{12}_)[0-9a-f]+")
"""The secret of a personal or join token that was pasted in place of an id or a name."""
MAX_NAME = 63
MAX_TEXT = 255


def annotate_audit_log(request: Request, **fields: str) -> None:
    """Set the `user`, `action`, `target` or `team` of the request's entry. With `action`, any request is recorded."""
    request.state.audit_log = getattr(request.state, "audit_log", {}) | fields


def skip_audit_log(request: Request) -> None:
    """Leave out a request that changes nothing, or that is one of many in a single operation."""
    request.state.skips_audit_log = True


class AuditLogMiddleware:
    """Records a request before its response starts, so that a client that has the response finds the entry."""

    def __init__(self, app: ASGIApp, backend: Backend) -> None:
        self._app = app
        self._backend = backend

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward the request and record its outcome."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        has_started = False

        async def record_and_send(message: Message) -> None:
            nonlocal has_started
            if message["type"] == "http.response.start":
                has_started = True
                await self._record(request, message["status"])
            await send(message)

        try:
            await self._app(scope, receive, record_and_send)
        except Exception:
            if not has_started:
                await self._record(request, 500)
            raise

    async def _record(self, request: Request, status: int) -> None:
        if not _is_logged(request):
            return
        entry = AuditLogEntry(self._backend.now(), status=status, **_describe_request(request))
        if status == 503:  # a second wait for an unavailable database would only delay the response
            log.warning("audit entry not stored", why="service unavailable", **asdict(entry))
            return
        try:
            await run_in_threadpool(self._backend.audit_log.record, entry)
        except StoreUnavailable as error:  # the request has taken effect, so the client must get its response
            log.warning("audit entry not stored", why=str(error), **asdict(entry))


def _is_logged(request: Request) -> bool:
    state = request.scope.get("state", {})
    is_change = request.method not in READ_METHODS and "caller" in state
    has_action = "action" in state.get("audit_log", ())
    return (is_change or has_action) and "skips_audit_log" not in state


def _describe_request(request: Request) -> dict[str, str]:
    caller = getattr(request.state, "caller", None)
    route = request.scope.get("route")
    fields = {
        "user": "" if caller is None else caller.name,
        "action": f"{request.method} {request.scope['path'] if route is None else route.path}",
        "target": "/".join(map(str, request.path_params.values())),
        "team": request.path_params.get("team", ""),
    } | getattr(request.state, "audit_log", {})
    limits = {"user": MAX_NAME, "team": MAX_NAME}
    return {name: _clean(text)[: limits.get(name, MAX_TEXT)] for name, text in fields.items()}


def _clean(text: str) -> str:
    """Redact tokens, and replace what a database cannot store."""
    return SECRET.sub("…", text).replace("\0", "�").encode(errors="replace").decode()
