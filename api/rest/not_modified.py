"""Fast path for conditional job polls (ETag and 304 Not Modified).

Most polls find no change, and FastAPI's request parsing would cost more than the ETag lookup.
"""

import asyncio

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from service.store.queries import Queries

JOBS = "/v1/jobs/"


class NotModifiedMiddleware:
    """Responds to GET /v1/jobs/{job} with 304 if the client's ETag is current."""

    def __init__(self, app: ASGIApp, queries: Queries) -> None:
        self._app, self._batcher = app, _EtagBatcher(queries)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond with 304 or forward the request."""
        job = _polled_job(scope)
        known = Headers(scope=scope).get("if-none-match", "") if job else ""
        if known and await self._batcher.etag(job) == known.strip('"'):
            await Response(status_code=304, headers={"ETag": known})(scope, receive, send)
        else:
            await self._app(scope, receive, send)


class _EtagBatcher:
    """Batches ETag lookups. Requests that arrive during a query are served by the next query."""

    def __init__(self, queries: Queries) -> None:
        self._queries = queries
        self._pending: dict[str, asyncio.Future[str | None]] = {}
        self._task: asyncio.Task[None] | None = None

    async def etag(self, job: str) -> str | None:
        """Return the job's ETag, read after this call began, or None if it is unavailable."""
        answer = self._pending.setdefault(job, asyncio.get_running_loop().create_future())
        if self._task is None:
            self._task = asyncio.create_task(self._run_queries())
        return await asyncio.shield(answer)  # a disconnect must not cancel the shared future

    async def _run_queries(self) -> None:
        while self._pending:
            pending, self._pending = self._pending, {}
            # After an error the request falls through to the route, which reports it.
            (etags,) = await asyncio.gather(
                run_in_threadpool(self._queries.etags, list(pending)), return_exceptions=True
            )
            for job, answer in pending.items():
                answer.set_result(etags.get(job) if isinstance(etags, dict) else None)
        self._task = None


def _polled_job(scope: Scope) -> str:
    """Return the job id of a poll without query parameters, or ""."""
    if scope["type"] != "http" or scope["method"] != "GET" or scope["query_string"]:
        return ""
    path: str = scope["path"]
    name = path.removeprefix(JOBS)
    return name if path.startswith(JOBS) and "/" not in name else ""
