"""Read-only endpoints for a job's ranks, generations, events, metrics, logs, checkpoints and other lists."""

import math
from typing import Annotated, Any

from fastapi import APIRouter, Query

from api import responses
from api.rest.access import Caller
from api.rest.backend import Back
from api.rest.response_types import rows_of
from api.rest.schemas import Rows
from service.planning.advice import advice as advise
from service.planning.advice import advise_on_host
from service.store.telemetry.logs import Wanted
from service.store.telemetry.metrics import Series, split_non_finite
from workers.common.messages.reason import reword_for_script
from workers.common.spec.coercion import MAX_NUMBER
from workers.common.storage.artifacts.completions import list_completions
from workers.common.storage.artifacts.rollouts import STEP_METRIC, list_shown_groups

router = APIRouter()
After = Annotated[int, Query(ge=0, lt=1 << 53, description="return rows after this id")]
Step = Annotated[int | None, Query(ge=0, lt=MAX_NUMBER)]
Number = Annotated[int | None, Query(ge=0, lt=MAX_NUMBER)]
Search = Annotated[str, Query(max_length=200, description="case-insensitive substring")]
FLOATS = ("value", "min", "max", "mean")


@router.get("/v1/jobs/{job}/generations")
def generations(job: str, back: Back) -> Annotated[Rows, rows_of(responses.Generation)]:
    """List the job's generations: their ranks, timing, and why each began and ended."""
    return Rows(items=back.queries.generations(job))


@router.get("/v1/jobs/{job}/ranks")
def ranks(job: str, back: Back) -> Annotated[Rows, rows_of(responses.Rank)]:
    """List the ranks of the current generation."""
    return Rows(items=back.queries.ranks(job))


@router.get("/v1/jobs/{job}/advice")
def advice(job: str, back: Back) -> Annotated[Rows, rows_of(responses.Advice)]:
    """List suggestions for improving throughput, based on the ranks' step time breakdown."""
    live_ranks = back.queries.ranks(job)
    suggestions = advise(live_ranks, back.queries.balance(job))
    if live_ranks:  # the metrics outlast the training
        status = back.queries.job(job)
        suggestions += advise_on_host(status["metrics"])
        if status["spec"].get("elastic"):
            suggestions = [*map(reword_for_script, suggestions)]
    return Rows(items=[{"text": str(text), "text_parts": text.parts} for text in suggestions])


@router.get("/v1/jobs/{job}/newcomers")
def newcomers(job: str, back: Back) -> Annotated[Rows, rows_of(responses.Newcomer)]:
    """List the ranks that are starting up to join the running job."""
    return Rows(items=back.queries.newcomers(job))


@router.get("/v1/jobs/{job}/events")
def events(
    job: str,
    back: Back,
    after: After = 0,
    limit: Annotated[int, Query(ge=1, le=10000)] = 1000,
    kind: Annotated[str | None, Query(pattern="^[A-Z_]{1,40}$", description="only this kind, such as ANOMALY")] = None,
) -> Annotated[Rows, rows_of(responses.Event)]:
    """List the job's events, oldest first."""
    return Rows(items=back.queries.events(job, after, limit, kind))


@router.get("/v1/jobs/{job}/metrics")
def metrics(
    job: str,
    back: Back,
    name: str | None = None,
    after: Annotated[int, Query(ge=-1, lt=MAX_NUMBER, description="return values after this step")] = -1,
    until: Step = None,
    limit: Annotated[int, Query(ge=1, le=100000)] = 10000,
    buckets: Annotated[
        int | None, Query(ge=1, le=10000, description="number of step ranges, each reduced to min, max and mean")
    ] = None,
    source: Annotated[
        list[str] | None, Query(description="omit the metrics of a mixture's other sources; empty omits them all")
    ] = None,
) -> Annotated[Rows, rows_of(responses.Point, responses.Stretch)]:
    """List metric values per step, or downsampled with `buckets`.

    A value that is not finite is null, and the row's `non_finite` maps its field to "inf", "-inf" or "nan".
    """
    rows = back.queries.metrics(job, Series(name, after, until, limit, buckets), source)
    return Rows(items=[_encode_floats(row) for row in rows])


def _encode_floats(row: dict[str, Any]) -> dict[str, Any]:
    values = {key: row[key] for key in FLOATS if key in row}
    numbers, texts = ({}, {}) if all(map(math.isfinite, values.values())) else split_non_finite(values)
    return row | numbers | {"non_finite": texts}


@router.get("/v1/jobs/{job}/sources")
def sources(job: str, back: Back) -> Annotated[Rows, rows_of(responses.Source)]:
    """List the sources of the job's mixture, largest first, with their share, tokens, epochs and latest evaluation."""
    return Rows(items=back.queries.sources(job))


@router.get("/v1/jobs/{job}/relatives")
def relatives(job: str, back: Back, caller: Caller) -> Annotated[Rows, rows_of(responses.Relative)]:
    """List the job's ancestors by `start_from`, from its parent upwards, and then its branches.

    Jobs of teams that the caller cannot see are left out, and so are the ancestors beyond a hidden or deleted one.
    """
    return Rows(items=back.queries.relatives(job, caller.can_see))


@router.get("/v1/jobs/{job}/logs")
def logs(
    job: str,
    back: Back,
    rank: Number = None,
    generation: Number = None,
    search: Search = "",
    after: After = 0,
    before: Annotated[int | None, Query(ge=0, lt=1 << 53)] = None,
    tail: Annotated[bool, Query(description="return the last matching lines")] = False,
    limit: Annotated[int, Query(ge=1, le=10000)] = 1000,
) -> Annotated[Rows, rows_of(responses.Line)]:
    """List the ranks' log lines, oldest first. Logs outlive their rank and node."""
    wanted = Wanted(after=after, before=before, search=search, is_newest=tail, limit=limit)
    return Rows(items=back.queries.lines(job, wanted, rank, generation))


@router.get("/v1/jobs/{job}/checkpoints")
def checkpoints(
    job: str, back: Back, deleted: Annotated[bool, Query(description="false omits the deleted ones")] = True
) -> Annotated[Rows, rows_of(responses.Checkpoint)]:
    """List the job's published checkpoints."""
    return Rows(items=back.queries.checkpoints(job, includes_deleted=deleted))


@router.get("/v1/jobs/{job}/epochs")
def epochs(job: str, back: Back) -> Annotated[Rows, rows_of(responses.Epoch)]:
    """List completed epochs, each with the digest of the samples it consumed."""
    return Rows(items=back.queries.epochs(job))


@router.get("/v1/jobs/{job}/answers")
def answers(
    job: str,
    back: Back,
    after: Annotated[int, Query(ge=-1, lt=MAX_NUMBER, description="return evaluations after this step")] = -1,
    limit: Annotated[int, Query(ge=1, le=1000)] = 100,
) -> Annotated[Rows, rows_of(responses.Answers)]:
    """List the model's answers to the job's evaluation prompts, with one row per evaluation."""
    back.queries.etag(job)  # raises for an unknown job
    return Rows(items=list_completions(back.storage, job, after, limit))


@router.get("/v1/jobs/{job}/rollouts")
def rollouts(
    job: str,
    back: Back,
    after: Annotated[int, Query(ge=0, lt=MAX_NUMBER, description="return steps after this one")] = 0,
    tail: Annotated[bool, Query(description="return the last steps")] = False,
    limit: Annotated[int, Query(ge=1, le=100)] = 10,
) -> Annotated[Rows, rows_of(responses.Rollout)]:
    """List each committed step's first prompt, with its sampled completions and their rewards.

    A page of long completions may have fewer rows than `limit`. Only an empty page is the end.
    """
    # Unlike the job's step, its metrics are rewound after a failed audit.
    buckets = back.queries.metrics(job, Series(STEP_METRIC, after, buckets=1))
    steps = range(buckets[0]["first"], buckets[-1]["step"] + 1) if buckets else range(0)
    order = -1 if tail else 1
    return Rows(items=list_shown_groups(back.storage, job, steps[::order][:limit])[::order])
