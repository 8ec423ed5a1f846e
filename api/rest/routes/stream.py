"""How does a client hear of a job without asking again and again?

Server-sent events (HTML Living Standard, 9.2): `job` when it changed, `event` for each line of its story, `line` for
what its ranks write, `end` when nothing follows. A client that comes back says where it was. It must not change
anything.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Header, Query
from fastapi.concurrency import run_in_threadpool
from fastapi.encoders import jsonable_encoder
from fastapi.responses import StreamingResponse

from api.rest.backend import Back, Backend
from api.rest.problems import PROBLEMS, answers
from api.rest.request_limits import known_parameters
from api.rest.routes.jobs import view
from service.control.state.phases import Phase
from service.store.logs import Wanted

router = APIRouter(dependencies=[Depends(known_parameters)], responses=PROBLEMS)
LAST = 2**53
"""No database counts that far."""
STREAM_POLL_SECONDS = 0.25
BEAT = 15.0
"""Seconds after which a comment says that the stream lives, so that nobody between closes it."""
AT_ONCE = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
"""Nobody between keeps events back: nginx would, until it has a few kilobytes."""
DESCRIBED = answers("text/event-stream", "Events as they come")


@dataclass(frozen=True, slots=True)
class Place:
    """How far a client has heard: the newest event and the newest line."""

    event: int = 0
    line: int = 0

    def __str__(self) -> str:
        """As Last-Event-ID carries it."""
        return f"{self.event}.{self.line}"


def place_of(text: str | None) -> Place:
    """Return what a Last-Event-ID says; the beginning when it is not one of ours."""
    event, _, line = (text or "").partition(".")
    is_ours = event.isdecimal() and line.isdecimal() and max(int(event), int(line)) < LAST
    return Place(int(event), int(line)) if is_ours else Place()


@router.get("/v1/jobs/{job}/stream", response_class=StreamingResponse, responses=DESCRIBED)
async def stream(
    job: str,
    back: Back,
    lines: Annotated[bool, Query(description="also what the ranks write")] = False,
    last_event_id: Annotated[str | None, Header(max_length=60)] = None,
) -> StreamingResponse:
    """The job, its events and, if asked, its ranks' output, as they come; ends with the job."""
    await run_in_threadpool(back.queries.etag, job)  # a job that is not there is a 404, not a broken stream
    told = _tell(back, job, place_of(last_event_id), has_lines=lines)
    return StreamingResponse(told, media_type="text/event-stream", headers=AT_ONCE)


async def _tell(back: Backend, job: str, place: Place, *, has_lines: bool) -> AsyncIterator[str]:
    etag, quiet, is_over = "", 0.0, False
    while True:
        now = await run_in_threadpool(back.queries.etag, job)
        told = []
        for row in await run_in_threadpool(back.queries.events, job, place.event, 1000):
            place = replace(place, event=row["id"])
            told.append(_message("event", row, place))
        for row in await run_in_threadpool(_lines, back, job, place.line) if has_lines else ():
            place = replace(place, line=row["id"])
            told.append(_message("line", row, place))
        if is_over and not told:  # all that came before its end is told
            yield _message("end", {}, place)
            return
        if now != etag:
            shown, etag = view(await run_in_threadpool(back.queries.job, job)), now
            is_over = Phase(shown.phase).is_terminal
            told.append(_message("job", shown, place))
        for text in told:
            yield text
        quiet = 0.0 if told else quiet + STREAM_POLL_SECONDS
        if quiet >= BEAT:
            quiet = 0.0
            yield ": still there\n\n"
        await asyncio.sleep(STREAM_POLL_SECONDS)


def _lines(back: Backend, job: str, after: int) -> list[dict[str, Any]]:
    return back.queries.lines(job, Wanted(after=after), None, None)


def _message(kind: str, body: Any, place: Place) -> str:
    return f"id: {place}\nevent: {kind}\ndata: {json.dumps(jsonable_encoder(body), allow_nan=False)}\n\n"
