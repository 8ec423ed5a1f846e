"""Fast path for conditional job polls (ETag and 304 Not Modified).

Most polls find no change, and FastAPI's request parsing would cost more than the ETag lookup.
"""

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from api.rest.batching import BatchedLookup
from service.errors import StoreUnavailable
from service.store.job_state.queries import JobHead

JOBS = "/v1/jobs/"


class NotModifiedMiddleware:
    """Responds to GET /v1/jobs/{job} with 304 if the client's ETag is current."""

    def __init__(self, app: ASGIApp, heads: BatchedLookup[JobHead]) -> None:
        self._app = app
        self._heads = heads

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond with 304 or forward the request."""
        job = _polled_job(scope)
        client_etag = Headers(scope=scope).get("if-none-match", "") if job else ""
        if client_etag and await self._find_etag(scope, job) == client_etag.strip('"'):
            await Response(status_code=304, headers={"ETag": client_etag})(scope, receive, send)
        else:
            await self._app(scope, receive, send)

    async def _find_etag(self, scope: Scope, job: str) -> str | None:
        """Return the job's ETag, or None to leave the error response to the route."""
        try:
            head = await self._heads.get(job)
        except StoreUnavailable:
            return None
        if head is None or not scope["state"]["caller"].can_see(head.team):
            return None
        return head.etag


def _polled_job(scope: Scope) -> str:
    """Return the job id of a poll without query parameters, or ""."""
    is_get = scope["type"] == "http" and scope["method"] == "GET"
    if not is_get or scope["query_string"]:
        return ""
    path: str = scope["path"]
    name = path.removeprefix(JOBS)
    is_job_path = path.startswith(JOBS) and "/" not in name
    return name if is_job_path else ""
