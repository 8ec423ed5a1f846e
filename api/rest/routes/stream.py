"""Job updates as server-sent events (HTML Living Standard, 9.2).

Event types: `job` for a status change, `event` for a history entry, `line` for a log line, and a final `end`. Clients
resume with Last-Event-ID.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, Any

from fastapi import APIRouter, Header, Query, Request
from fastapi.concurrency import run_in_threadpool
from fastapi.encoders import jsonable_encoder
from fastapi.responses import StreamingResponse

from api.rest.auth import reauthorize
from api.rest.backend import Back
from api.rest.problems import Problem, describe_response
from api.rest.schemas import JobView
from service.backend import Backend
from service.control.state.job import Phase
from service.errors import NotFound
from service.store.telemetry.logs import Wanted

router = APIRouter()
MAX_ROW_ID = 2**53
STREAM_POLL_SECONDS = 0.25
REAUTHORIZE_SECONDS = 2.0
"""Interval between checks that the caller still has access."""
KEEPALIVE_SECONDS = 15.0
"""Idle time after which a comment is sent, so that proxies keep the connection open."""
UNBUFFERED_HEADERS = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
"""Without these, nginx holds events back until it has a few kilobytes."""
DESCRIBED = describe_response("text/event-stream", "Server-sent events")


@dataclass(frozen=True, slots=True)
class Cursor:
    """The ids of the last event and log line that a client received."""

    event: int = 0
    line: int = 0

    def __str__(self) -> str:
        """Format the cursor as a Last-Event-ID."""
        return f"{self.event}.{self.line}"


def parse_cursor(text: str | None) -> Cursor:
    """Parse a Last-Event-ID. An invalid one restarts from the beginning."""
    event, _, line = (text or "").partition(".")
    is_valid = event.isdecimal() and line.isdecimal() and max(int(event), int(line)) < MAX_ROW_ID
    return Cursor(int(event), int(line)) if is_valid else Cursor()


@router.get("/v1/jobs/{job}/stream", response_class=StreamingResponse, responses=DESCRIBED)
async def stream(
    job: str,
    request: Request,
    back: Back,
    lines: Annotated[bool, Query(description="include log lines")] = False,
    last_event_id: Annotated[str | None, Header(max_length=60)] = None,
) -> StreamingResponse:
    """Stream the job's status, events and optionally logs as server-sent events, until the job ends."""
    await run_in_threadpool(back.queries.etag, job)  # respond with 404 before the stream starts
    messages = _stop_without_access(request, _generate_events(back, job, parse_cursor(last_event_id), has_lines=lines))
    return StreamingResponse(messages, media_type="text/event-stream", headers=UNBUFFERED_HEADERS)


async def _stop_without_access(request: Request, messages: AsyncIterator[str]) -> AsyncIterator[str]:
    """Forward messages until the caller loses access or the job is deleted. A reconnecting client gets the reason."""
    checked_at = time.monotonic()
    with suppress(Problem, NotFound):
        async for text in messages:
            if time.monotonic() - checked_at >= REAUTHORIZE_SECONDS:
                await reauthorize(request)
                checked_at = time.monotonic()
            if text:
                yield text


async def _generate_events(back: Backend, job: str, cursor: Cursor, *, has_lines: bool) -> AsyncIterator[str]:
    etag = ""
    idle_seconds = 0.0
    has_ended = False
    while True:
        current_etag = await run_in_threadpool(back.queries.etag, job)
        messages = []
        for row in await run_in_threadpool(back.queries.events, job, cursor.event, 1000):
            cursor = replace(cursor, event=row["id"])
            messages.append(_format_event("event", row, cursor))
        lines = await run_in_threadpool(_lines, back, job, cursor.line) if has_lines else []
        for row in lines:
            cursor = replace(cursor, line=row["id"])
            messages.append(_format_event("line", row, cursor))
        if has_ended and not messages:  # the backlog has been sent
            yield _format_event("end", {}, cursor)
            return
        if current_etag != etag:
            view = JobView(**await run_in_threadpool(back.queries.job, job))
            etag = current_etag
            has_ended = Phase(view.phase).is_terminal
            messages.append(_format_event("job", view, cursor))
        for text in messages or [""]:  # an idle stream also needs its access checks
            yield text
        idle_seconds = 0.0 if messages else idle_seconds + STREAM_POLL_SECONDS
        if idle_seconds >= KEEPALIVE_SECONDS:
            idle_seconds = 0.0
            yield ": still there\n\n"
        await asyncio.sleep(STREAM_POLL_SECONDS)


def _lines(back: Backend, job: str, after: int) -> list[dict[str, Any]]:
    return back.queries.lines(job, Wanted(after=after), None, None)


def _format_event(kind: str, body: Any, cursor: Cursor) -> str:
    return f"id: {cursor}\nevent: {kind}\ndata: {json.dumps(jsonable_encoder(body), allow_nan=False)}\n\n"
