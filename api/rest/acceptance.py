"""Admission checks for a submitted job: its team, spec, code bundle, uploaded data, devices and source checkpoint.

The checks are read-only and report all errors together.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any

from api.finetune.resuming import list_changed_options
from api.rest.access import Principal, resolve_team
from api.rest.admission import check_team_limits
from api.rest.backend import Backend
from api.rest.hints import check_script_devices, find_device_conflicts
from api.rest.problems import Problem
from api.rest.secret_checks import check_secrets
from workers.common.errors import ProgramError
from workers.common.jobfolder import bundle
from workers.common.spec.errors import field_error, limit_errors
from workers.common.spec.model import StartFrom
from workers.common.spec.validation import Draft, check_labels, check_resources
from workers.common.storage.lineage import Checkpoint
from workers.common.storage.verifying import find
from workers.numerics.sampling import Sampling

Json = dict[str, Any]


def check_team(draft: Draft, caller: Principal, back: Backend, default: str | None) -> tuple[str | None, list[Json]]:
    """Return the job's team, if it can be resolved, and the errors that depend on it."""
    if not draft.knows("team"):
        return None, []
    try:
        team = resolve_team(caller, draft.fields.team or default)
    except Problem as problem:
        return None, [field_error("team", draft.fields.team, problem.detail)]
    if team not in caller.teams and not back.identity.has_team(team):
        return None, [field_error("team", team, "there is no such team; `muster team list` shows the teams")]
    return team, [*check_team_limits(draft, team, back), *check_secrets(draft, team, back)]


def check_submission(draft: Draft, caller: Principal, back: Backend) -> tuple[Checkpoint | None, list[Json]]:
    """Return the checkpoint to resume from, if any, and all validation errors."""
    errors = [*draft.errors, *_check_bundle(draft, back), *limit_errors(_check_data(draft, back))]
    errors += [*_check_devices(draft), *check_labels(draft.fields.labels)]
    if "mlflow" in draft.fields.track and not back.has_mlflow:
        text = "no MLflow server is configured; set one with `muster up --mlflow URL`"
        errors.append(field_error("track", draft.fields.track, text))
    if draft.fields.start_from is None:
        return None, errors
    checkpoint = _find_source_checkpoint(draft.fields.start_from, caller, back)
    if not isinstance(checkpoint, Checkpoint):
        return None, [*errors, checkpoint]
    fixed = [*_check_finetune_options(draft, checkpoint, back)]  # with other data, the step count would be wrong
    steps = fixed or _check_steps_remain(draft, checkpoint)
    return checkpoint, [*errors, *_check_sampling_matches(draft, checkpoint), *steps]


def _check_bundle(draft: Draft, back: Backend) -> Iterator[Json]:
    if not draft.knows("bundle"):
        return
    digest = draft.fields.bundle
    if (data := _read_bundle(digest, back)) is None:
        yield field_error("bundle", digest, f"was not uploaded; PUT it to /v1/bundles/{digest} first")
    else:
        yield from _check_bundle_files(draft, data)


def _read_bundle(digest: str, back: Backend) -> bytes | None:
    return back.storage.read(bundle.key(digest)) if back.requests.has_bundle(digest) else None


def _check_bundle_files(draft: Draft, data: bytes) -> Iterator[Json]:
    """Yield errors for a missing or invalid entry point or requirements file."""
    program, python = draft.fields.program, draft.fields.python
    if script := draft.fields.script:
        try:
            bundle.check_script(data, script)
        except bundle.BundleError as error:
            yield field_error("script", script[0 if script[0].endswith(".py") else 1], str(error))
    elif draft.knows("program", "script"):
        try:
            bundle.check_program(data, program)
        except bundle.BundleError as error:
            yield field_error("program", program, str(error))
    if python is not None and python.endswith(".txt") and not bundle.has_file(data, python):
        yield field_error("python", python, "is not in the code folder, or is excluded by .musterignore")


def _check_data(draft: Draft, back: Backend) -> Iterator[Json]:
    is_complete = cache(back.uploads.is_complete)
    for name, digest in draft.fields.data.items():
        try:
            if name != "./":
                bundle.check_name(name)
        except bundle.BundleError as error:
            yield field_error("data", name, str(error))
        if not is_complete(digest):
            yield field_error(f"data.{name}", digest, f"was not uploaded, or has expired; PUT it to /v1/data/{digest}")


def _check_devices(draft: Draft) -> Iterator[Json]:
    asked, layout = draft.fields.resources, draft.fields.layout
    yield from check_resources(asked)
    for field, ranks in (("ranks.initial", draft.fields.ranks.initial), ("ranks.max", draft.fields.ranks.max or 1)):
        if problem := check_script_devices(draft.fields, ranks):
            yield field_error(field, ranks, problem)
    yield from (field_error(*conflict) for conflict in find_device_conflicts(draft.fields, layout))


def _find_source_checkpoint(start: StartFrom, caller: Principal, back: Backend) -> Checkpoint | Json:
    """Return the checkpoint that `start_from` names, or a field error."""
    source = back.queries.heads([start.job]).get(start.job)
    if source is None or not caller.can_see(source.team):
        return field_error("start_from.job", start.job, "there is no such job")
    checkpoint = find(back.storage, start.job, start.step)
    there = "`muster checkpoints` lists the available steps"
    if start.step == "best":
        there = f"a best checkpoint needs keep_best or early_stopping, and a finite evaluation. {there}"
    text = f"job {start.job} has no matching valid checkpoint; {there}"
    return checkpoint or field_error("start_from.step", start.step, text)


def _check_sampling_matches(draft: Draft, start: Checkpoint) -> Iterator[Json]:
    """Yield errors for fields that must match the source job."""
    spec, terms = draft.fields, start.manifest["head"].get("sampling")
    if (terms is None) != bool(spec.script):
        text = "its checkpoints are from a script" if terms is None else "its checkpoints are from a program"
        yield field_error("start_from.job", spec.start_from and spec.start_from.job, f"{text}, but this job is not one")
    if terms is None or spec.script:
        return
    mine = {"shards": spec.shard_count, "shard_batch": spec.shard_batch, "seed": spec.seed}
    for field, value in mine.items():
        # The default of shards depends on ranks.
        is_known = draft.knows(field, "ranks") if field == "shards" else draft.knows(field)
        if is_known and terms[field] != value:
            text = f"must be {terms[field]} to match the source job, because it determines the sample order"
            yield field_error(field, value, text)


def _check_finetune_options(draft: Draft, start: Checkpoint, back: Backend) -> Iterator[Json]:
    if draft.knows("bundle", "params", "data") and (code := _read_bundle(draft.fields.bundle, back)):
        job, spec = start.manifest["job"], draft.fields.model_dump(include={"params", "data"})
        text = f"must match the source job; to change it, run `muster export {job} DIR --format hf` and fine-tune DIR"
        for name in list_changed_options(back.queries.job(job)["spec"], spec, code):
            yield field_error(f"params.{name}", None, text)


def _check_steps_remain(draft: Draft, start: Checkpoint) -> Iterator[Json]:
    """Yield an error if no steps remain after the checkpoint."""
    spec = draft.fields
    if (spec.steps is None) == (spec.epochs is None) or not draft.knows("steps", "epochs", "start_from"):
        return
    field = "steps" if spec.steps is not None else "epochs"
    try:
        total = Sampling(**start.manifest["head"]["sampling"]).steps_total(spec.steps, spec.epochs)
    except ProgramError:
        yield field_error(field, getattr(spec, field), "exceeds the maximum number of steps; lower it")
        return
    if total <= start.step:
        text = f"gives {total} steps in total, but the checkpoint is already at step {start.step}; raise it"
        if field == "epochs":
            text = (
                f"gives {total} steps on the source job's data, but the checkpoint is at step {start.step}; raise it. "
                "To train on a dataset of another size, start from an export instead"
            )
        yield field_error(field, getattr(spec, field), text)
