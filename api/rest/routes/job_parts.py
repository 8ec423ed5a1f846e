"""What is there to see of one job beside itself: its story, its numbers, what its ranks wrote?

Each path is one read of the store; long lists go on after a cursor. It must not change anything.
"""

from typing import Annotated

from fastapi import APIRouter, Depends, Query

from api.rest.backend import Back
from api.rest.problems import PROBLEMS
from api.rest.request_limits import known_parameters
from api.rest.schemas import Rows, finite
from service.control.spec.coercion import MAX_NUMBER
from service.planning.advice import advice as advise
from service.store.logs import Wanted
from service.store.metrics import Series

router = APIRouter(dependencies=[Depends(known_parameters)], responses=PROBLEMS)
After = Annotated[int, Query(ge=0, lt=1 << 53, description="only what has a higher id")]
Step = Annotated[int | None, Query(ge=0, lt=MAX_NUMBER)]
Number = Annotated[int | None, Query(ge=0, lt=MAX_NUMBER)]
FLOATS = ("value", "min", "max", "mean")


@router.get("/v1/jobs/{job}/generations")
def generations(job: str, back: Back) -> Rows:
    """Who trained when, why it began and why it ended."""
    return Rows(items=back.queries.generations(job))


@router.get("/v1/jobs/{job}/ranks")
def ranks(job: str, back: Back) -> Rows:
    """The ranks of the open generation."""
    return Rows(items=back.queries.ranks(job))


@router.get("/v1/jobs/{job}/advice")
def advice(job: str, back: Back) -> Rows:
    """What would make its steps faster, by what its ranks spend them on."""
    found = advise(back.queries.ranks(job), back.queries.balance(job))
    return Rows(items=[{"text": str(text), "text_parts": text.parts} for text in found])


@router.get("/v1/jobs/{job}/newcomers")
def newcomers(job: str, back: Back) -> Rows:
    """Ranks that start while the others train, and what each is at; they join once they are ready."""
    return Rows(items=back.queries.newcomers(job))


@router.get("/v1/jobs/{job}/events")
def events(job: str, back: Back, after: After = 0, limit: Annotated[int, Query(ge=1, le=10000)] = 1000) -> Rows:
    """The job's story, oldest first, after an event's id."""
    return Rows(items=back.queries.events(job, after, limit))


@router.get("/v1/jobs/{job}/metrics")
def metrics(
    job: str,
    back: Back,
    name: str | None = None,
    after: Annotated[int, Query(ge=-1, lt=MAX_NUMBER, description="only above this step")] = -1,
    until: Step = None,
    limit: Annotated[int, Query(ge=1, le=100000)] = 10000,
    buckets: Annotated[
        int | None, Query(ge=1, le=10000, description="least, most and mean of so many stretches")
    ] = None,
) -> Rows:
    """Metric points, one by one; or, with `buckets`, as few as a chart needs."""
    rows = back.queries.metrics(job, Series(name, after, until, limit, buckets))
    return Rows(items=[row | {key: finite(row[key]) for key in FLOATS if key in row} for row in rows])


@router.get("/v1/jobs/{job}/logs")
def logs(
    job: str,
    back: Back,
    rank: Number = None,
    generation: Number = None,
    search: Annotated[str, Query(max_length=200, description="a text within the line, in any case")] = "",
    after: After = 0,
    before: Annotated[int | None, Query(ge=0, lt=1 << 53)] = None,
    tail: Annotated[bool, Query(description="the last lines that fit, not the first")] = False,
    limit: Annotated[int, Query(ge=1, le=10000)] = 1000,
) -> Rows:
    """What the job's ranks wrote, oldest first; kept when a rank, its host or its node is gone."""
    wanted = Wanted(after=after, before=before, search=search, is_newest=tail, limit=limit)
    return Rows(items=back.queries.lines(job, wanted, rank, generation))


@router.get("/v1/jobs/{job}/checkpoints")
def checkpoints(job: str, back: Back) -> Rows:
    """The job's published checkpoints."""
    return Rows(items=back.queries.checkpoints(job))


@router.get("/v1/jobs/{job}/epochs")
def epochs(job: str, back: Back) -> Rows:
    """The ledger of each finished epoch: the digest of the samples really fed."""
    return Rows(items=back.queries.epochs(job))
