"""Endpoints for health checks, job status and job control.

A control request records the desired state in one transaction. While it waits, a long poll reads only the job's
version, which identifies a change of status.
"""

import asyncio
import time
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Annotated, Literal

from fastapi import APIRouter, Path, Query, Request, Response
from fastapi.concurrency import run_in_threadpool
from pydantic import ValidationError

from api.rest.access import Caller
from api.rest.auth import OPERATORS, reauthorize
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.schemas import JobEdit, JobList, JobView, ListedJob, Scale, Status, SweepGroup
from api.rest.sweep_views import summarize_group
from service.admission.sizing import check_layout_request, check_scale_request
from service.admission.teams import check_user_pin
from service.control.state.job import Phase
from service.errors import InvalidFields
from service.store.job_state.job_columns import MAX_CHARACTERS, is_column, suggest_columns
from service.store.job_state.listing import SORT_FIELDS, Listing
from workers.common.messages.legacy import LEGACY_TEMPLATES
from workers.common.messages.reason import MESSAGES, Reason
from workers.common.spec.errors import field_error, format_errors
from workers.common.spec.model import JobSpec, Layout
from workers.common.spec.validation import convert_error

HEARTBEAT_TIMEOUT = timedelta(seconds=6)
JOB_POLL_SECONDS = 0.1
"""Interval between database reads during a long poll."""

router = APIRouter()


@router.get("/healthz")
async def healthz() -> Status:
    """Liveness check: the API process responds."""
    return Status(status="ok")


@router.get("/readyz")
def readyz(back: Back) -> Status:
    """Readiness check: the database accepts writes and a controller has sent a recent heartbeat."""
    back.queries.require_writable()
    term = back.queries.term()
    heartbeat = back.queries.heartbeat()
    if term["term"] == 0:
        raise Problem(503, Reason.of("controller_not_started"))
    if heartbeat is None or back.now() - heartbeat > HEARTBEAT_TIMEOUT:
        raise Problem(503, Reason.of("controller_inactive", then=heartbeat or "never"))
    return Status(status="ready", term=term["term"])


@router.get("/v1/sentences")
def sentences() -> dict[str, list[str]]:
    """Get the English and Chinese message templates, by message code.

    Each message field `x` has a sibling `x_parts` with its code (`kind`) and arguments (`values`). Arguments can be
    nested messages. Templates use the syntax of Python's `str.format`.
    """
    # Older rows hold some messages as bare text, which clients translate by its English wording.
    legacy = {f"legacy_{code}": [text, MESSAGES[code][1]] for code, text in LEGACY_TEMPLATES.items() if "{" not in text}
    return legacy | {code: list(texts) for code, texts in MESSAGES.items()}


@router.get("/v1/jobs")
def jobs(
    back: Back,
    caller: Caller,
    phase: Annotated[list[Phase] | None, Query(description="match any of these phases")] = None,
    label: Annotated[list[str] | None, Query(description="NAME or NAME=VALUE; all labels must match")] = None,
    name: str = "",
    team: str = "",
    owner: str = "",
    sweep: Annotated[str, Query(description="only the jobs of the sweep with this id")] = "",
    group: Annotated[
        Literal["sweep"] | None, Query(description="of each sweep, list only the first matching job in the sort order")
    ] = None,
    text: Annotated[str, Query(max_length=200, description="substring of the name, id, reason or note")] = "",
    column: Annotated[
        list[str] | None, Query(max_length=50, description="metrics.NAME, params.NAME, labels.NAME or spec.FIELD")
    ] = None,
    sort: Annotated[
        str, Query(description=f"{', '.join(SORT_FIELDS)} or a column; the prefix - means descending")
    ] = "-created",
    cursor: Annotated[str, Query(max_length=8000, description="`next` from the previous page")] = "",
    limit: Annotated[int, Query(ge=1, le=1000)] = 100,
) -> JobList:
    """List the jobs of the caller's teams, newest first by default. `params` is omitted because it can be large.

    A sort by a column puts numbers before text, and NaN and missing values last, in both directions.
    """
    labels = tuple(_parse_label(item) for item in label or ())
    teams = frozenset(filter(caller.can_see, [team])) if team else caller.visible_teams
    listing = Listing(tuple(phase or ()), labels, name, text, sort, cursor, limit, teams, owner, tuple(column or ()))
    listing = replace(listing, sweep=sweep, groups_sweeps=group == "sweep")
    _check_columns(listing)
    try:
        rows, next_cursor = back.queries.jobs(listing)
    except ValueError as error:
        raise InvalidFields(field_error("cursor", cursor, Reason.from_error(error))) from error
    suggested = suggest_columns(rows)
    for row in rows:
        row["spec"].pop("params", None)
    groups = {row["trial"]["sweep"]: row["group"] for row in rows if "group" in row}
    runs = back.sweeps.group_runs(groups) if groups else {}
    sweeps = {sweep: SweepGroup(**summarize_group(each, runs.get(sweep, ()))) for sweep, each in groups.items()}
    return JobList(
        jobs=[ListedJob(**row) for row in rows], next=next_cursor, suggested_columns=suggested, sweeps=sweeps
    )


@router.get("/v1/jobs/{job}", response_model=JobView, responses={304: {"description": "Nothing changed"}})
async def job(
    job: str,
    request: Request,
    back: Back,
    wait: Annotated[float, Query(ge=0, le=60)] = 0,
    until: Annotated[
        Phase | Literal["end"] | None,
        Query(description="with `wait`: respond only when the job reaches this phase or ends"),
    ] = None,
) -> Response | JobView:
    """Get a job. Returns 304 if If-None-Match is current; `wait` long-polls for up to that many seconds."""
    seen_etag = "" if until is not None else request.headers.get("if-none-match", "").strip('"')
    deadline = time.monotonic() + wait
    while True:
        has_changed = not seen_etag or seen_etag != await run_in_threadpool(back.queries.etag, job)
        is_wait_over = time.monotonic() >= deadline or await request.is_disconnected()
        must_respond = is_wait_over and until is not None  # `until` never gets a 304
        if has_changed or must_respond:
            view = JobView(**await run_in_threadpool(back.queries.job, job))
            has_reached = until in (None, view.phase) or Phase(view.phase).is_terminal
            if is_wait_over or has_reached:
                if wait:
                    await reauthorize(request)
                headers = {"ETag": f'"{view.etag}"'}
                return Response(view.model_dump_json(), media_type="application/json", headers=headers)
            seen_etag = view.etag
        elif is_wait_over:
            return Response(status_code=304, headers={"ETag": f'"{seen_etag}"'})
        await asyncio.sleep(JOB_POLL_SECONDS)


@router.patch("/v1/jobs/{job}")
def edit_job(job: str, body: JobEdit, back: Back) -> JobView:
    """Change a job's labels or note, in any phase. The label `keep` exempts it from retention."""
    back.requests.edit(job, body.labels, body.note)
    return JobView(**back.queries.job(job))


@router.post("/v1/jobs/{job}/scale", status_code=202)
def scale(job: str, body: Scale, back: Back, caller: Caller) -> JobView:
    """Pin the number of ranks, or return to autoscaling.

    Only an operator can exceed the team's quota or limit, or change a count that an operator has pinned.
    """
    ranks = None if body.ranks == "auto" else body.ranks
    check = None
    if ranks is not None:
        view = JobView(**back.queries.job(job))
        spec = _effective_spec(view)
        if problem := check_scale_request(job, spec, ranks):
            raise InvalidFields(field_error("ranks", ranks, problem))
        check = None if caller.is_operator else partial(check_user_pin, spec, ranks)
    back.requests.scale(job, ranks, back.now(), None if caller.is_operator else caller.name, check)
    return JobView(**back.queries.job(job))


@router.post("/v1/jobs/{job}/layout", status_code=202, dependencies=OPERATORS)
def layout(job: str, body: Layout, back: Back) -> JobView:
    """Change a running job's parallelism. Omitted degrees are 1. The final weights are unaffected."""
    view = JobView(**back.queries.job(job))
    if problem := check_layout_request(job, _effective_spec(view), body, view.desired_ranks):
        raise InvalidFields(field_error("layout", body.model_dump(exclude_defaults=True), problem))
    back.requests.set_layout(job, body, back.now())
    return JobView(**back.queries.job(job))


@router.post("/v1/jobs/{job}/ranks/{rank}/leave", status_code=202, dependencies=OPERATORS)
def leave(job: str, rank: Annotated[int, Path(ge=0, lt=1 << 31)], back: Back) -> JobView:
    """Stop one rank gracefully and start a replacement."""
    back.requests.leave(job, rank)
    return JobView(**back.queries.job(job))


@router.post("/v1/jobs/{job}/pause", status_code=202)
def pause(job: str, back: Back) -> JobView:
    """Pause a job: save a checkpoint and release its resources."""
    back.requests.pause(job, True, back.now())
    return JobView(**back.queries.job(job))


@router.post("/v1/jobs/{job}/resume", status_code=202)
def resume(job: str, back: Back) -> JobView:
    """Resume a paused job as soon as capacity is available."""
    back.requests.pause(job, False, back.now())
    return JobView(**back.queries.job(job))


@router.post("/v1/jobs/{job}/checkpoint", status_code=202)
def checkpoint(
    job: str,
    back: Back,
    drill: Annotated[int | None, Query(description="The fire drill that needs the checkpoint.")] = None,
) -> JobView:
    """Request a checkpoint at the current or a later step. GET .../checkpoints lists it once it is saved."""
    if drill is not None and all(item.id != drill for item in back.drills.of(job)[0]):
        raise Problem(404, Reason.of("drill_not_found", job=job, drill=drill))
    back.requests.save(job, back.now(), drill)
    return JobView(**back.queries.job(job))


@router.post("/v1/jobs/{job}/cancel", status_code=202)
def cancel(job: str, back: Back, caller: Caller) -> JobView:
    """Cancel a job. The request is idempotent."""
    back.requests.cancel(job, back.now(), caller.name)
    return JobView(**back.queries.job(job))


def _check_columns(listing: Listing) -> None:
    for name in listing.columns:
        if not is_column(name):
            raise InvalidFields(field_error("column", name, Reason.of("job_column_invalid", most=MAX_CHARACTERS)))
    if listing.sort_column not in SORT_FIELDS and not is_column(listing.sort_column):
        problem = Reason.of("job_sort_invalid", names=", ".join(SORT_FIELDS))
        raise InvalidFields(field_error("sort", listing.sort, problem))


def _parse_label(text: str) -> tuple[str, str | None]:
    name, separator, value = text.partition("=")
    if not name or '"' in name:  # SQLAlchemy does not escape the name in the JSON path
        problem = Reason.of("label_filter_invalid")
        raise InvalidFields(field_error("label", text, problem))
    return name, value if separator else None


def _effective_spec(view: JobView) -> JobSpec:
    """Return the spec with the requested or current layout. An automatic layout is reset to its defaults."""
    layout = view.desired_layout or view.spec.get("layout") or {}
    if layout.get("choice") == "auto":
        layout = {"choice": "auto"}
    try:
        return JobSpec.model_validate(view.spec | {"layout": layout})
    except ValidationError as error:
        text = format_errors(map(convert_error, error.errors()))
        raise Problem(409, Reason.of("job_spec_outdated", why=text)) from error
