"""Admission checks for a submitted job: its team, spec, code bundle, uploaded data, devices and source checkpoint.

The checks report all errors together. They change nothing, except to mark a damaged checkpoint.
"""

from collections.abc import Callable, Iterator
from functools import cache, partial

from service.admission.checkpoints import find_start
from service.admission.sizing import check_replica_size, check_script_devices, find_device_conflicts
from service.admission.teams import check_minimum_size, check_priority
from service.backend import Backend
from workers.common.errors import ProgramError
from workers.common.jobfolder import bundle
from workers.common.jobfolder.names import did_you_mean
from workers.common.messages.reason import Json, Reason
from workers.common.spec.errors import field_error, limit_errors
from workers.common.spec.model import StartFrom
from workers.common.spec.secret_names import check_clashes
from workers.common.spec.validation import SpecDraft, check_labels, check_resources
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.numerics.sampling import Sampling


def check_team(draft: SpecDraft, team: str, back: Backend) -> list[Json]:
    """Return errors for a priority, a size or a secret that the team may not use. The team must exist."""
    entitlement = back.teams.get(team)
    errors = check_priority(draft.fields.priority, entitlement) if draft.knows("priority") else []
    if draft.knows("ranks", "layout", "resources", "goal"):
        errors += check_minimum_size(draft.fields, entitlement)
    return [*errors, *_check_secrets(draft, team, back)]


def check_submission(
    draft: SpecDraft, can_see: Callable[[str], bool], back: Backend
) -> tuple[Checkpoint | None, list[Json]]:
    """Return the checkpoint to resume from, if any, and the errors. `can_see` tests access to a team's jobs."""
    errors = [*draft.errors, *_check_bundle(draft, back), *limit_errors(_check_data(draft, back))]
    errors += [*_check_devices(draft), *check_labels(draft.fields.labels)]
    if problem := check_replica_size(draft.fields.layout):
        errors.append(field_error("layout", draft.fields.layout.cli_syntax, problem))
    if "mlflow" in draft.fields.track and not back.has_mlflow:
        text = Reason.of("mlflow_not_configured")
        errors.append(field_error("track", draft.fields.track, text))
    if draft.fields.start_from is None:
        return None, errors
    checkpoint = _find_source_checkpoint(draft.fields.start_from, can_see, back)
    if not isinstance(checkpoint, Checkpoint):
        return None, [*errors, checkpoint]
    if checkpoint.manifest["head"].get("fast_forward"):
        source = draft.fields.start_from.job
        text = Reason.of("resume_from_own_loop", job=source, step=checkpoint.step)
        return None, [*errors, field_error("start_from.job", source, text)]
    return checkpoint, [*errors, *_check_sampling_matches(draft, checkpoint)]


def _check_bundle(draft: SpecDraft, back: Backend) -> Iterator[Json]:
    if not draft.knows("bundle"):
        return
    digest = draft.fields.bundle
    if (data := read_bundle(digest, back)) is None:
        yield field_error("bundle", digest, Reason.of("bundle_not_uploaded", digest=digest))
    else:
        yield from _check_bundle_files(draft, data)


def read_bundle(digest: str, back: Backend) -> bytes | None:
    """Return an uploaded bundle, or None."""
    return back.storage.read(bundle.key(digest)) if back.requests.has_bundle(digest) else None


def _check_bundle_files(draft: SpecDraft, data: bytes) -> Iterator[Json]:
    """Yield errors for a missing or invalid entry point or requirements file."""
    program = draft.fields.program
    python = draft.fields.python
    if script := draft.fields.script:
        try:
            bundle.check_script(data, script)
        except bundle.BundleError as error:
            yield field_error("script", script[0 if script[0].endswith(".py") else 1], Reason.from_error(error))
    elif draft.knows("program", "script"):
        try:
            bundle.check_program(data, program)
        except bundle.BundleError as error:
            yield field_error("program", program, Reason.from_error(error))
    is_uploaded = python in draft.fields.data
    if python is not None and python.endswith(".txt") and not (is_uploaded or bundle.has_file(data, python)):
        yield field_error("python", python, Reason.of("python_file_missing"))


def _check_data(draft: SpecDraft, back: Backend) -> Iterator[Json]:
    is_complete = cache(back.uploads.is_complete)
    for name, digest in draft.fields.data.items():
        try:
            if name != "./":
                bundle.check_name(name)
        except bundle.BundleError as error:
            yield field_error("data", name, Reason.from_error(error))
        if not is_complete(digest):
            yield field_error(f"data.{name}", digest, Reason.of("data_not_uploaded", digest=digest))


def _check_devices(draft: SpecDraft) -> Iterator[Json]:
    asked = draft.fields.resources
    layout = draft.fields.layout
    yield from check_resources(asked)
    for field, ranks in (("ranks.initial", draft.fields.ranks.initial), ("ranks.max", draft.fields.ranks.max or 1)):
        if problem := check_script_devices(draft.fields, ranks):
            yield field_error(field, ranks, problem)
    yield from (field_error(*conflict) for conflict in find_device_conflicts(draft.fields, layout))


def _find_source_checkpoint(start: StartFrom, can_see: Callable[[str], bool], back: Backend) -> Checkpoint | Json:
    """Return the checkpoint that `start_from` names, or a field error."""
    source = back.queries.heads([start.job]).get(start.job)
    if source is None or not can_see(source.team):
        return field_error("start_from.job", start.job, Reason.of("resume_job_unknown"))
    checkpoint = find_start(back.storage, start, partial(back.cleanup.checkpoints.mark, start.job))
    text = Reason.of("resume_no_checkpoint", job=start.job)
    if start.step == "best":
        text = Reason.of("resume_no_best", job=start.job)
    return checkpoint or field_error("start_from.step", start.step, text)


def _check_sampling_matches(draft: SpecDraft, start: Checkpoint) -> Iterator[Json]:
    """Yield errors for fields that must match the source job."""
    spec = draft.fields
    source_sampling = start.manifest["head"].get("sampling")
    if draft.knows("elastic") and (source_sampling is None) != spec.is_plain_script:
        text = Reason.of("resume_from_script") if source_sampling is None else Reason.of("resume_from_program")
        yield field_error("start_from.job", spec.start_from and spec.start_from.job, text)
    if source_sampling is None or spec.is_plain_script:
        return
    own_sampling = {
        "shards": spec.micro_batch_count,
        "shard_batch": spec.shard_batch,
        "seed": spec.seed,
        "shuffle": spec.shuffle,
    }
    if spec.elastic:  # the script sets these, and its ranks compare them
        del own_sampling["shard_batch"], own_sampling["shuffle"]
    source_sampling = {"shuffle": True} | source_sampling  # checkpoints omit the default
    for field, value in own_sampling.items():
        # The default of shards depends on ranks.
        is_known = draft.knows(field, "ranks") if field == "shards" else draft.knows(field)
        if is_known and source_sampling[field] != value:
            text = Reason.of("resume_sampling_changed", wanted=source_sampling[field])
            yield field_error(field, value, text)


def check_steps_remain(draft: SpecDraft, start: Checkpoint) -> Iterator[Json]:
    """Yield an error if no steps remain after the checkpoint."""
    spec = draft.fields
    if (spec.steps is None) == (spec.epochs is None) or not draft.knows("steps", "epochs", "start_from"):
        return
    field = "steps" if spec.steps is not None else "epochs"
    try:
        sampling = Sampling(**start.manifest["head"]["sampling"])
        total = sampling.steps_total(spec.steps, spec.epochs)
    except ProgramError:
        yield field_error(field, getattr(spec, field), Reason.of("resume_too_many_steps"))
        return
    if total <= start.step:
        text = Reason.of("resume_no_steps_left", total=total, step=start.step)
        if field == "epochs" and sampling.is_stream:  # a new source may make an epoch longer
            text = Reason.of("resume_stream_epochs", total=total, step=start.step)
        elif field == "epochs":
            text = Reason.of("resume_no_epochs_left", total=total, step=start.step)
        yield field_error(field, getattr(spec, field), text)


def _check_secrets(draft: SpecDraft, team: str, back: Backend) -> list[Json]:
    """Return a field error for each secret that the team does not have, or that the job could not use."""
    names = draft.fields.secrets
    if not names:
        return []
    errors = list(check_clashes(names, draft.fields.environment))
    known = {secret.name: secret for secret in back.secrets.describe(team)}
    for name in names:
        if name not in known:
            text = Reason.of("secret_unknown", team=team, hint=did_you_mean(name, known), name=name)
            errors.append(field_error("secrets", name, text))
        elif not known[name].is_usable:
            errors.append(field_error("secrets", name, Reason.of("secret_undecryptable", name=name)))
    return errors
