"""Endpoints for hyperparameter sweeps."""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Annotated, Literal

from fastapi import APIRouter, Depends, Query, Request

from api.finetune.report import explain_option_error
from api.finetune.request import find_objective
from api.finetune.resuming import find_omitted_split
from api.rest.access import Caller, resolve_team
from api.rest.audit_log import READ_METHODS, annotate_audit_log, skip_audit_log
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.response_types import derive_model
from api.rest.routes.cleanup import refuse_read_only_disks
from api.rest.routes.submit import IdempotencyKey, Submitter, Submitting, format_warnings, submit_draft
from api.rest.schemas import Items, Submitted
from api.rest.sweep_views import build_leaderboard, summarize_sweep
from api.sdk import sweeps as sdk
from service.admission.sweeps import SweepSpec, build_jobs, estimate_fraction, find_space_warnings, list_trials
from service.backend import Backend
from service.errors import Conflict, InvalidFields, JobKept, NotFound
from service.store.job_state.sweeps import NewRun, read_run
from workers.common.jobfolder import packing
from workers.common.messages.reason import Json, Reason
from workers.common.spec.errors import field_error
from workers.common.spec.model import JobSpec
from workers.common.spec.validation import SpecDraft
from workers.recipes.finetune import FOLDER
from workers.recipes.finetune.options import OptionError
from workers.recipes.finetune.parsing import read_params

router = APIRouter()
MAX_TRIAL_WARNINGS = 5
ADMITTED_FIELDS = {
    "program",
    "python",
    "data",
    "resources",
    "placement",
    "layout",
    "priority",
    "secrets",
    "track",
    "labels",
}
"""A trial repeats the admission checks, which read the bundle, only if it changes one of these or its minimum size."""


class SweepSubmitted(derive_model(sdk.SweepSubmission)):  # type: ignore[misc]
    """An accepted sweep. `id` is null for a dry run."""


class SweepSummary(derive_model(sdk.SweepSummary)):  # type: ignore[misc]
    """A sweep without its trials."""


class SweepView(derive_model(sdk.Sweep)):  # type: ignore[misc]
    """A sweep with its trials, the best first."""


class SweepList(Items[SweepSummary]):
    """Sweeps, newest first."""


def _load_sweep(sweep: str, back: Back, caller: Caller, request: Request) -> Json:
    """Return the sweep in the path, under the rules for jobs."""
    row = back.sweeps.get(sweep)
    annotate_audit_log(request, team=row["team"])
    if not caller.can_see(row["team"]):
        raise NotFound(Reason.of("sweep_not_found", name=sweep))
    if request.method not in READ_METHODS and not caller.can_change(row["owner"], row["team"]):
        raise Problem(403, Reason.of("job_owner_required", user=row["owner"], team=row["team"], job=sweep))
    return row


Stored = Annotated[Json, Depends(_load_sweep)]


@router.post("/v1/sweeps", status_code=201, responses={200: {"model": SweepSubmitted, "description": "A dry run"}})
def submit_sweep(
    sweep: SweepSpec, back: Back, by: Submitting, dry_run: bool = False, idempotency_key: IdempotencyKey = None
) -> SweepSubmitted:
    """Validate all trials of a sweep, and create it. With `dry_run`, only list them."""
    if dry_run:
        skip_audit_log(by.request)
    if not isinstance(sweep.job, dict):
        sweep.job = _read_spec(ascii(sweep.job)[:60].strip("'"), back, by)
    _choose_default_metric(sweep)
    trials = list_trials(sweep)
    base = submit_draft(SpecDraft.of(sweep.job), back, by, dry_run=True)
    # A retry derives the same id, and thus creates nothing.
    seed = f"{by.caller.name}\n{idempotency_key or back.new_id()}\n{sweep!r}"
    name = sdk.PREFIX + hashlib.sha256(seed.encode()).hexdigest()[:12]
    runs, trial_warnings = _admit_runs(name, sweep, base, trials, back, by)
    if not dry_run:
        _create(name, sweep, base.spec, runs, back, by)
    fraction = estimate_fraction(sweep.schedule, len(trials))
    steps, epochs = (fraction * sum(getattr(run.spec, unit) or 0 for run in runs) for unit in ("steps", "epochs"))
    warnings = format_warnings([*_read_warnings(base), *find_space_warnings(trials), *trial_warnings])
    return SweepSubmitted(
        id=None if dry_run else name, trials=trials, steps=round(steps), epochs=round(epochs, 2), **warnings
    )


def _choose_default_metric(sweep: SweepSpec) -> None:
    """Rank the trials by the metric of their objective, unless the sweep names another."""
    objective = find_objective(sweep.job)
    if "metric" not in sweep.model_fields_set:
        sweep.metric = objective.metric
    if sweep.metric == objective.metric:
        sweep.mode = sweep.mode or objective.mode


def _read_spec(job: str, back: Backend, by: Submitter) -> Json:
    source = back.queries.job(job)
    if not by.caller.can_see(source["team"]):
        raise NotFound(Reason.of("job_not_found", job=job))
    return {name: value for name, value in source["spec"].items() if value is not None} | {"team": source["team"]}


def _read_warnings(submitted: Submitted) -> list[Reason]:
    return [*map(Reason, submitted.warnings, submitted.warnings_parts)]


def _admit_runs(
    name: str, sweep: SweepSpec, base: Submitted, trials: Sequence[Json], back: Backend, by: Submitter
) -> tuple[list[NewRun], list[Reason]]:
    """Return the jobs to create, and the warnings that apply only to some trials, such as one that fits no node."""
    is_finetune = base.spec.bundle == packing.pack(FOLDER)[0]
    admitted: set[tuple[str, int]] = set()
    runs: list[NewRun] = []
    first_trials: dict[Reason, int] = {}
    for number, values in enumerate(trials):
        jobs = _build_trial(sweep, base.spec, number, values, is_finetune=is_finetune)
        key = jobs[0].model_dump_json(include=ADMITTED_FIELDS), jobs[0].min_ranks
        if key not in admitted:
            for warning in _read_warnings(submit_draft(SpecDraft(jobs[0]), back, by, dry_run=True)):
                first_trials.setdefault(warning, number)
            admitted.add(key)
        for repetition, spec in enumerate(jobs):
            labelled = spec.model_copy(update={"labels": spec.labels | {"sweep": name}})
            runs.append(NewRun(back.new_id(), number, repetition, values, labelled))
    own = [(number, why) for why, number in first_trials.items() if why not in base.warnings]
    return runs, [Reason.of("sweep_trial_warning", number=number, why=why) for number, why in own[:MAX_TRIAL_WARNINGS]]


def _build_trial(sweep: SweepSpec, base: JobSpec, number: int, values: Json, *, is_finetune: bool) -> list[JobSpec]:
    """Return a trial's jobs. Raises InvalidFields."""
    try:
        jobs = [*build_jobs(sweep, base, number, values)]
        if is_finetune:
            read_params(jobs[0].params)
    except OptionError as error:
        raise InvalidFields(field_error("space", values, explain_option_error(error))) from error
    except ValueError as error:
        raise InvalidFields(field_error("space", values, Reason.from_error(error))) from error
    if is_finetune and (omitted := find_omitted_split(base, jobs[0])):
        raise InvalidFields(field_error("space", values, omitted))
    return jobs


def _create(name: str, sweep: SweepSpec, base: JobSpec, runs: Sequence[NewRun], back: Backend, by: Submitter) -> None:
    for digest in {digest for run in runs for digest in run.spec.data.values()}:
        back.uploads.retain(digest)
    row = {"id": name, "name": base.name, "owner": by.caller.name, "team": resolve_team(by.caller, base.team)}
    options = sweep.model_dump(exclude={"job"}) | asdict(sweep.schedule)
    back.sweeps.create(row | {"created": back.now(), "options": options}, runs)
    annotate_audit_log(by.request, target=name)
    by.response.status_code = 201


@router.get("/v1/sweeps")
def list_sweeps(back: Back, caller: Caller, limit: Annotated[int, Query(ge=1, le=1000)] = 100) -> SweepList:
    """List the newest sweeps of the caller's teams."""
    rows = back.sweeps.list_latest(caller.visible_teams, limit)
    runs = back.sweeps.group_runs([row["id"] for row in rows])  # it lacks a sweep that was deleted meanwhile
    return SweepList(items=[SweepSummary(**summarize_sweep(row, runs[row["id"]])) for row in rows if row["id"] in runs])


@router.get("/v1/sweeps/{sweep}")
def get_sweep(row: Stored, back: Back) -> SweepView:
    """Get a sweep with its leaderboard."""
    rows = _list_runs(row, back)
    runs = [*map(read_run, rows)]
    values = {each["number"]: each["settings"] for each in rows}
    misspelled = back.sweeps.find_warnings(row["options"]["metric"], runs)
    warnings = format_warnings([*find_space_warnings([*values.values()]), *misspelled])
    return SweepView(**summarize_sweep(row, runs), trials=build_leaderboard(row, rows), **warnings)


def _list_runs(row: Json, back: Backend) -> list[Json]:
    """Return the rows of a sweep's jobs. Raises NotFound if it was deleted meanwhile."""
    rows = back.sweeps.list_runs(row["id"])
    if not rows:
        raise NotFound(Reason.of("sweep_not_found", name=row["id"]))
    return rows


@router.post("/v1/sweeps/{sweep}/{action}", status_code=202)
def control_sweep(row: Stored, action: Literal["pause", "resume", "cancel"], back: Back) -> SweepView:
    """Pause, resume or cancel a sweep with all of its jobs."""
    back.sweeps.request(row["id"], "run" if action == "resume" else action)
    return get_sweep(back.sweeps.get(row["id"]), back)


@router.delete("/v1/sweeps/{sweep}", status_code=202)
def delete_sweep(row: Stored, back: Back) -> SweepSummary:
    """Permanently delete a sweep that has ended, with its jobs except those labeled `keep`."""
    if not row["outcome"]:
        raise Conflict(Reason.of("sweep_not_ended", name=row["id"]))
    refuse_read_only_disks(back)
    runs = [*map(read_run, _list_runs(row, back))]
    for run in runs:
        with suppress(NotFound, JobKept):
            back.cleanup.delete_job(run.job, back.now(), spares_kept=True)
    back.sweeps.delete(row["id"])
    return SweepSummary(**summarize_sweep(row, runs))
