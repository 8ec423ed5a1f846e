"""Where do jobs stand, and what may be wished of one?

One request is one transaction (a waiting one polls the version only). It must not know SQL, Ray or files' layout.
"""

import asyncio
import time
from datetime import timedelta
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Depends, Path, Query, Request, Response
from fastapi.concurrency import run_in_threadpool
from pydantic import ValidationError

from api.rest.auth import operators_only
from api.rest.backend import Back
from api.rest.hints import beyond, no_room
from api.rest.mistakes import in_words, mistake
from api.rest.problems import PROBLEMS, Problem, field_errors, unacceptable
from api.rest.request_limits import known_parameters
from api.rest.schemas import JobList, JobView, Scale, Status, finite
from service.control.spec.model import JobSpec
from service.control.spec.sections import Layout
from service.control.state.phases import Phase
from service.store.listing import Listing, Sort
from workers.messages.reason import SENTENCES

BEAT = timedelta(seconds=6)
JOB_POLL_SECONDS = 0.05
"""Seconds between two looks of a waiting request."""

router = APIRouter(dependencies=[Depends(known_parameters)], responses=PROBLEMS)


@router.get("/healthz")
async def healthz() -> Status:
    """The process answers."""
    return Status(status="ok")


@router.get("/readyz")
def readyz(back: Back) -> Status:
    """The database answers and a controller leads: it shows the cluster's nodes every other second."""
    term, beat = back.queries.term(), back.queries.heartbeat()
    if term["term"] == 0:
        raise Problem(503, "no controller has led yet")
    if beat is None or back.now() - beat > BEAT:
        raise Problem(503, f"no controller leads: the cluster was last looked at {beat or 'never'}")
    return Status(status="ready", term=term["term"])


@router.get("/v1/sentences")
def sentences() -> dict[str, list[str]]:
    """What Muster says of jobs and nodes: each kind of sentence in English and in Chinese, with its values in braces.

    Beside each text `x` stands `x_parts`, its kind and its values, which may be sentences themselves.
    """
    return {kind: list(texts) for kind, texts in SENTENCES.items()}


@router.get("/v1/jobs")
def jobs(
    back: Back,
    phase: Annotated[list[Phase] | None, Query(description="one of these phases")] = None,
    label: Annotated[list[str] | None, Query(description="NAME=VALUE, all of them")] = None,
    name: str = "",
    text: Annotated[str, Query(max_length=200, description="within name, id or reason")] = "",
    sort: Sort = "-created",
    cursor: Annotated[str, Query(max_length=500, description="`next` of the page before")] = "",
    limit: Annotated[int, Query(ge=1, le=1000)] = 100,
) -> JobList:
    """A page of jobs, by default the newest; without their `params`, which may be large."""
    labels = tuple(_label(item) for item in label or ())
    listing = Listing(tuple(phase or ()), labels, name, text, sort, cursor, limit)
    try:
        rows, following = back.queries.jobs(listing)
    except ValueError as error:
        raise unacceptable(mistake("cursor", cursor, str(error))) from error
    for row in rows:
        row["spec"].pop("params", None)
    return JobList(jobs=[view(row) for row in rows], next=following)


@router.get("/v1/jobs/{job}", response_model=JobView, responses={304: {"description": "Nothing changed"}})
async def job(
    job: str,
    request: Request,
    back: Back,
    wait: Annotated[float, Query(ge=0, le=60)] = 0,
    until: Annotated[
        Phase | Literal["end"] | None,
        Query(description="with `wait`: answer in this phase or at the job's end, and not at each change"),
    ] = None,
) -> Response | JobView:
    """One job; with If-None-Match a 304 when nothing changed, with `wait` only after so many seconds without news."""
    known = "" if until is not None else request.headers.get("if-none-match", "").strip('"')
    deadline = time.monotonic() + wait
    while True:
        etag = await run_in_threadpool(back.queries.etag, job)
        is_late = time.monotonic() >= deadline or await request.is_disconnected()
        if etag != known or (is_late and until is not None):
            shown = view(await run_in_threadpool(back.queries.job, job))
            if is_late or until in (None, shown.phase) or Phase(shown.phase).is_terminal:
                headers = {"ETag": f'"{shown.etag}"'}
                return Response(shown.model_dump_json(), media_type="application/json", headers=headers)
            known = etag
        elif is_late:
            return Response(status_code=304, headers={"ETag": f'"{etag}"'})
        await asyncio.sleep(JOB_POLL_SECONDS)


@router.post("/v1/jobs/{job}/scale", status_code=202, dependencies=[Depends(operators_only)])
def scale(job: str, wish: Scale, back: Back) -> JobView:
    """Pin the number of ranks, or give it back to the spec."""
    ranks = None if wish.ranks == "auto" else wish.ranks
    if ranks is not None:
        spec = _spec_of(view(back.queries.job(job)))
        if problem := beyond(job, spec, ranks):
            raise unacceptable(mistake("ranks", ranks, problem))
    back.wishes.scale(job, ranks, back.now())
    return view(back.queries.job(job))


@router.post("/v1/jobs/{job}/layout", status_code=202, dependencies=[Depends(operators_only)])
def layout(job: str, wish: Layout, back: Back) -> JobView:
    """Spread the network otherwise over the job's ranks; what is left out is 1. The result is the same."""
    shown = view(back.queries.job(job))
    if problem := no_room(job, _spec_of(shown), wish, shown.desired_ranks):
        raise unacceptable(mistake("layout", wish.model_dump(exclude_defaults=True), problem))
    back.wishes.spread(job, wish, back.now())
    return view(back.queries.job(job))


@router.post("/v1/jobs/{job}/ranks/{rank}/leave", status_code=202, dependencies=[Depends(operators_only)])
def leave(job: str, rank: Annotated[int, Path(ge=0, lt=1 << 31)], back: Back) -> JobView:
    """Ask one rank to leave in order; another one starts in its stead. To have fewer ranks, scale."""
    back.wishes.leave(job, rank, back.now())
    return view(back.queries.job(job))


@router.post("/v1/jobs/{job}/pause", status_code=202)
def pause(job: str, back: Back) -> JobView:
    """Let the job save, give its room back, and wait until it is resumed."""
    back.wishes.pause(job, True, back.now())
    return view(back.queries.job(job))


@router.post("/v1/jobs/{job}/resume", status_code=202)
def resume(job: str, back: Back) -> JobView:
    """Let a paused job go on as soon as there is room."""
    back.wishes.pause(job, False, back.now())
    return view(back.queries.job(job))


@router.post("/v1/jobs/{job}/checkpoint", status_code=202)
def checkpoint(
    job: str,
    back: Back,
    drill: Annotated[int | None, Query(description="The fire drill that needs the checkpoint.")] = None,
) -> JobView:
    """Ask for a checkpoint of the present step or a later one; GET .../checkpoints shows it once it stands."""
    if drill is not None and all(item.id != drill for item in back.drills.of(job)[0]):
        raise Problem(404, f"job {job} has no fire drill {drill}; GET /v1/jobs/{job}/drills lists them")
    back.wishes.save(job, back.now(), drill)
    return view(back.queries.job(job))


@router.post("/v1/jobs/{job}/cancel", status_code=202)
def cancel(job: str, back: Back) -> JobView:
    """End the job; asking twice changes nothing."""
    back.wishes.cancel(job, back.now())
    return view(back.queries.job(job))


def view(row: dict[str, Any]) -> JobView:
    """Return a stored job as the API shows it."""
    return JobView.model_validate(row | {"metrics": {name: finite(value) for name, value in row["metrics"].items()}})


def _label(text: str) -> tuple[str, str]:
    name, separator, value = text.partition("=")
    if not separator or not name or '"' in name:  # SQLAlchemy puts the name into a path as it is
        problem = "must be NAME=VALUE, without quotes in the name"
        raise unacceptable(mistake("label", text, problem))
    return name, value


def _spec_of(shown: JobView) -> JobSpec:
    """Return the spec with the layout that the job has, or will have; the first one, if Muster chooses it."""
    layout = shown.desired_layout or shown.spec.get("layout") or {}
    wished = {"layout": {"choice": "auto"} if layout.get("choice") == "auto" else layout}
    try:
        return JobSpec.model_validate(shown.spec | wished)
    except ValidationError as error:
        text = in_words(field_errors(error))
        raise Problem(409, f"the job's spec was stored by another release and is not valid any more: {text}") from error
