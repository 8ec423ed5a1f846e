"""Job submission endpoints: bundle upload, validation, cloning and idempotent job creation."""

import io
import json
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import Annotated, Any
from weakref import WeakValueDictionary

import yaml
from fastapi import APIRouter, Body, Depends, Header, Request, Response
from fastapi.concurrency import run_in_threadpool

from api.finetune.kept_checkpoints import explain_resumed_storage, update_kept_steps
from api.finetune.kernels import keep_kernels
from api.finetune.packs import keep_pack_params
from api.finetune.resuming import (
    explain_rate_rise,
    explain_resumed_schedule,
    find_exhausted_schedule,
    find_omitted_split,
    list_changed_options,
    list_unsupported_options,
)
from api.finetune.reward_checks import list_missing_rewards
from api.rest.access import Caller, Principal, resolve_team
from api.rest.audit_log import annotate_audit_log, skip_audit_log
from api.rest.backend import Back
from api.rest.body_limits import MAX_STRING_CHARACTERS
from api.rest.problems import Problem
from api.rest.request_limits import BINARY_BODY
from api.rest.schemas import Bundle, Submitted, Written
from service.admission.checkpoints import explain_earlier_start, explain_ignored_start
from service.admission.submission import check_steps_remain, check_submission, check_team, read_bundle
from service.admission.supply import Supply
from service.backend import Backend
from service.control.scheduling.placement import needs_of
from service.control.scheduling.shortage import describe_units
from service.errors import InvalidFields, StoreUnavailable
from workers.common.jobfolder import bundle
from workers.common.jobfolder.aliases import AliasError, drop_derived_batch_field, override_fields, resolve_aliases
from workers.common.jobfolder.jobfile import parse_job_file
from workers.common.messages.reason import Json, Reason
from workers.common.spec.coercion import MAX_NESTING, check_storable, find_param_warnings, list_levels
from workers.common.spec.errors import MAX_ERRORS, field_error
from workers.common.spec.model import DIGEST, JobSpec, is_recipe, uses_kernels
from workers.common.spec.quantities import MIN_MEMORY_BYTES
from workers.common.spec.validation import SentSpec, SpecDraft
from workers.common.storage.artifacts.workspace_versions import has_version, omit_version
from workers.common.storage.checkpoints.lineage import Checkpoint, abandon, branch, copy_datasets, copy_inputs

router = APIRouter()
IdempotencyKey = Annotated[str | None, Header(min_length=1, max_length=255)]
"""A client-chosen string. Retrying a submission with the same key creates no second job."""
NO_NEW_JOB: dict[int | str, dict[str, Any]] = {
    200: {"model": Submitted, "description": "No job was created: a dry run, or a repeated idempotency key"}
}
MAX_YAML_NODES = 5000
"""PyYAML needs up to 0.1 ms for each key and value. The CLI reads job files itself, without this limit."""
_attempt_locks: WeakValueDictionary[tuple[str, str], threading.RLock] = WeakValueDictionary()
_registry_lock = threading.Lock()


@dataclass(frozen=True, slots=True)
class Submitter:
    """The request that creates a job, with its caller and its response."""

    caller: Principal
    request: Request
    response: Response
    repeats: str | None = None
    """The job whose pinned inputs the new job must read, to be its baseline."""
    clones: str | None = None
    """The job whose hub datasets the new job must read."""


async def _get_submitter(caller: Caller, request: Request, response: Response) -> Submitter:
    return Submitter(caller, request, response)


Submitting = Annotated[Submitter, Depends(_get_submitter)]


@router.get("/v1/schema/job")
def schema() -> dict[str, Any]:
    """Get the JSON Schema of the job spec."""
    return JobSpec.model_json_schema()


@router.post("/v1/yaml")
def translate(text: Written, request: Request) -> Written:
    """Convert a job spec between YAML and JSON, resolving aliases in YAML. Nothing is validated or stored."""
    skip_audit_log(request)
    if (text.yaml is None) == (text.spec is None):
        raise Problem(422, Reason.of("yaml_or_spec"))
    try:
        fields = text.spec if text.spec is not None else parse_job_file(text.yaml or "", MAX_YAML_NODES)
        check_storable(fields)
    except ValueError as error:
        field = "yaml" if text.spec is None else "spec"
        raise Problem(422, Reason.of("yaml_invalid", field=field, why=error)) from error
    if text.spec is None:
        with suppress(AliasError):  # reported on submission; the web form has inputs for canonical names only
            fields = resolve_aliases(fields)
        return Written(yaml=text.yaml, spec=fields)
    return Written(yaml=_dump_yaml(fields), spec=fields)


def _dump_yaml(fields: dict[str, Any]) -> str:
    count = sum(map(len, list_levels(fields, MAX_NESTING + 1)))
    if count > MAX_YAML_NODES or len(json.dumps(fields, ensure_ascii=False)) > MAX_STRING_CHARACTERS:
        raise Problem(422, Reason.of("yaml_too_large", most=MAX_YAML_NODES, characters=MAX_STRING_CHARACTERS))
    return yaml.safe_dump(fields, allow_unicode=True, sort_keys=False)


@router.put("/v1/bundles/{digest}", status_code=201, openapi_extra={"requestBody": BINARY_BODY})
async def put_bundle(digest: str, request: Request, back: Back) -> Bundle:
    """Upload a zipped code folder under its SHA-256. The media type may also be application/zip."""
    if not DIGEST.fullmatch(digest):
        raise Problem(422, Reason.of("bundle_digest_invalid", value=digest))
    body = io.BytesIO()  # it grows in place, and `getvalue` does not copy
    async for piece in request.stream():
        body.write(piece)
        if body.tell() > bundle.MAX_ARCHIVE:
            raise Problem(413, Reason.of("bundle_upload_too_large", most=bundle.MAX_ARCHIVE))
    await run_in_threadpool(store_bundle, back, digest, body.getvalue())
    return Bundle(digest=digest, size=body.tell())


@router.post("/v1/jobs", status_code=201, responses=NO_NEW_JOB)
def submit(
    sent: Annotated[SentSpec, Body()],
    back: Back,
    by: Submitting,
    dry_run: bool = False,
    idempotency_key: IdempotencyKey = None,
) -> Submitted:
    """Validate a spec and create a job. With `dry_run`, only validate it.

    The aliases `tensor_parallel`, `pipeline_parallel`, `weight_sharding`, `micro_batch_size` and `global_batch_size`
    are accepted.
    """
    if dry_run:
        skip_audit_log(by.request)
    return submit_draft(SpecDraft.of(sent), back, by, dry_run, idempotency_key)


@router.post("/v1/jobs/{job}/clone", status_code=201, responses=NO_NEW_JOB)
def clone(
    job: str,
    changes: dict[str, Any],
    back: Back,
    by: Submitting,
    dry_run: bool = False,
    idempotency_key: IdempotencyKey = None,
) -> Submitted:
    """Resubmit a job's spec with the top-level fields in the body replaced. null resets a field.

    The caller owns the new job. It stays in the source job's team unless the body sets `team`.
    """
    if dry_run:
        skip_audit_log(by.request)
    source = back.queries.job(job)
    stored = {name: value for name, value in source["spec"].items() if name not in ("start_from", "replay_of")}
    first_attempt = find_first_attempt(back, by, idempotency_key, dry_run)
    if first_attempt:
        # The source's labels may have been edited since the first attempt.
        stored["labels"] = back.queries.job(first_attempt)["spec"].get("labels", {})
    if changes.get("on_anomaly") == "fail":  # it has no limits, and `muster pretrain` sets some by default
        changes = {"anomaly": None} | changes
    merged = drop_derived_batch_field(override_fields(stored, changes), changes)
    wanted = {name: value for name, value in merged.items() if value is not None}
    team = None if "team" in changes else source["team"]
    original = SpecDraft.of(stored).fields
    # New `params` may omit what submission has added.
    if uses_kernels(original) or original.params.get("stack_experts"):
        wanted = keep_kernels(wanted, stored)
    if is_recipe(original):
        wanted = keep_pack_params(wanted, stored)
    draft = SpecDraft.of(update_kept_steps(original, wanted))
    may_lack_files = is_recipe(original) and "params" in changes and draft.knows("params", "data")
    if may_lack_files and (omitted := find_omitted_split(original, draft.fields)):
        raise InvalidFields(field_error("params", None, omitted))
    may_lack_rewards = changes.keys() & {"params", "data"} and draft.knows("bundle", "params", "data")
    if may_lack_rewards and draft.fields.params.get("reward"):
        missing = list_missing_rewards(draft.fields, read_bundle(draft.fields.bundle, back) or b"")
        if missing:
            raise InvalidFields(*(field_error("params.reward", None, why) for why in missing))
    return submit_draft(draft, back, replace(by, clones=source["id"]), dry_run, idempotency_key, team)


def submit_draft(
    draft: SpecDraft,
    back: Backend,
    by: Submitter,
    dry_run: bool = False,
    key: str | None = None,
    default_team: str | None = None,
) -> Submitted:
    """Run the admission checks and create the job. `default_team` applies if the spec names no team."""
    with lock_attempts(by, key if draft.fields.start_from else None):
        return _admit_draft(draft, back, by, dry_run, key, default_team)


def lock_attempts(by: Submitter, key: str | None) -> AbstractContextManager[object]:
    """Return a lock that makes a retry wait for its first attempt, which may copy a checkpoint for minutes.

    It saves work within this process. Across processes, the store ensures that only one attempt creates a job.
    """
    if key is None:
        return nullcontext()
    with _registry_lock:
        return _attempt_locks.setdefault((by.caller.name, key), threading.RLock())


def _admit_draft(
    draft: SpecDraft, back: Backend, by: Submitter, dry_run: bool, key: str | None, default_team: str | None
) -> Submitted:
    spec = draft.fields
    if isinstance(spec, JobSpec):
        first_attempt = find_first_attempt(back, by, key, dry_run, spec)
        if first_attempt:  # a retry of an accepted submission skips the admission checks
            return _describe_job(first_attempt, spec, back, by, 200)
        back.cleanup.inputs.keep([spec.bundle, *spec.data.values()], back.now())
    team, team_errors = _choose_team(draft, by.caller, back, default_team)
    start, errors = check_submission(draft, by.caller.can_see, back)
    if spec.replay_of is not None:
        errors.append(field_error("replay_of", spec.replay_of, Reason.of("replay_field_reserved")))
    if start is not None:  # with other fine-tuning data, the step count would be wrong
        errors += [*_check_finetune_options(draft, start, back)] or check_steps_remain(draft, start)
    if team is not None:
        annotate_audit_log(by.request, team=team)
    errors += team_errors
    if errors or team is None or not isinstance(spec, JobSpec):
        raise InvalidFields(*errors)
    if dry_run:
        by.response.status_code = 200
        return _report_submission(None, spec, back, start)
    for digest in set(spec.data.values()):
        back.uploads.retain(digest)
    return _create_job(spec, back, by, key, start, team)


def find_first_attempt(
    back: Backend, by: Submitter, key: str | None, dry_run: bool, spec: JobSpec | None = None
) -> str | None:
    """Return the job that the caller has already created with this idempotency key, if any."""
    if dry_run or not key:
        return None
    return back.requests.submitted_with(key, by.caller.name, spec)


def _choose_team(
    draft: SpecDraft, caller: Principal, back: Backend, default: str | None
) -> tuple[str | None, list[Json]]:
    """Return the job's team, if it can be resolved, and the errors that depend on it."""
    if not draft.knows("team"):
        return None, []
    try:
        team = resolve_team(caller, draft.fields.team or default)
    except Problem as problem:
        return None, [field_error("team", draft.fields.team, problem.reason)]
    if team not in caller.teams and not back.identity.has_team(team):
        return None, [field_error("team", team, Reason.of("team_unknown"))]
    return team, check_team(draft, team, back)


def _check_finetune_options(draft: SpecDraft, start: Checkpoint, back: Backend) -> Iterator[Json]:
    code = read_bundle(draft.fields.bundle, back) if draft.knows("bundle", "params", "data") else None
    if not code:
        return
    job = start.manifest["job"]
    spec = draft.fields.model_dump(include={"params", "data", "steps"})
    source = back.queries.job(job)["spec"]
    text = Reason.of("resume_option_changed", job=job)
    for name in list_changed_options(source, spec, code):
        yield field_error(f"params.{name}", None, text)
    for name in list_unsupported_options(source, spec, code):
        yield field_error(f"params.{name}", spec["params"][name], Reason.of("resume_option_unsupported", job=job))
    if why := find_exhausted_schedule(source, spec, start, code):
        yield field_error("steps", spec["steps"], why)


def _create_job(
    spec: JobSpec, back: Backend, by: Submitter, key: str | None, start: Checkpoint | None, team: str
) -> Submitted:
    """Create the job, or return the existing job for this idempotency key."""
    job = back.new_id()
    stored_job = ""
    has_files = start is not None or by.repeats is not None or by.clones is not None
    try:
        if by.repeats is not None:
            copy_inputs(back.storage, by.repeats, job)
        elif by.clones is not None and start is None:
            copy_datasets(back.storage, by.clones, job)
        if start is not None:
            # Branch before inserting the row, or the controller could start the job from step 0.
            branch(back.storage, _select_carried(start, team, back), job)
        stored_job = back.requests.submit(job, spec, back.now(), key, owner=by.caller.name, team=team)
    except StoreUnavailable:
        stored_job = job  # the insert may have committed, so keep the checkpoint
        raise
    finally:
        if has_files and stored_job != job:
            abandon(back.storage, job)
    return _describe_job(stored_job, spec, back, by, 201 if stored_job == job else 200, start)


def _select_carried(start: Checkpoint, team: str, back: Backend) -> Checkpoint:
    """Keep a script's workspace within its team. The ranks unpickle its callbacks' state, with the team's secrets."""
    is_foreign = has_version(start) and back.queries.job(start.manifest["job"])["team"] != team
    return omit_version(start) if is_foreign else start


def _describe_job(
    job: str, spec: JobSpec, back: Backend, by: Submitter, status: int, start: Checkpoint | None = None
) -> Submitted:
    annotate_audit_log(by.request, target="/".join([*by.request.path_params.values(), job]))
    by.response.headers["Location"] = f"/v1/jobs/{job}"
    by.response.status_code = status
    return _report_submission(job, spec, back, start)


def _report_submission(job: str | None, spec: JobSpec, back: Backend, start: Checkpoint | None) -> Submitted:
    resumed = [*explain_resumed_schedule(spec, start), *explain_resumed_storage(spec, start)]
    if start is not None and back.queries.heads([source := start.manifest["job"]]):  # it may just have been deleted
        resumed += explain_rate_rise(back.queries.job(source)["spec"], spec, start)
        resumed += explain_earlier_start(spec.start_from, start, back.cleanup.checkpoints.load(source))
        resumed += explain_ignored_start(start)
    warnings = [*resumed, *_collect_warnings(spec, back)]
    return Submitted(id=job, spec=spec, **format_warnings(warnings))


def format_warnings(warnings: list[Reason]) -> dict[str, Any]:
    """Return the response fields with the warnings' English text and translatable parts."""
    return {"warnings": warnings, "warnings_parts": [each.parts for each in warnings]}


def _collect_warnings(spec: JobSpec, back: Backend) -> list[Reason]:
    """Return likely errors in the spec, and reasons why the job may stay queued."""
    warnings = list(islice(find_param_warnings(spec.params), MAX_ERRORS))
    memory = spec.resources.memory
    if 0 < memory < MIN_MEMORY_BYTES:
        warnings.append(Reason.of("warning_memory_unit", size=memory))
    device = spec.resources.device
    if device != "cpu":
        warnings.append(Reason.of("warning_device_untested", name=device.upper(), kind=device))
    return warnings + _capacity_warnings(spec, Supply.load(back))


def _capacity_warnings(spec: JobSpec, supply: Supply) -> list[Reason]:
    """Warn if the job exceeds the cluster's total capacity. This is not an error, because the cluster may grow."""
    fitting = supply.count_fitting(spec)
    if fitting >= spec.min_ranks:
        return []
    if supply.provider is not None:
        _, max_workers = supply.bounds.clamp(supply.provider)
        return [Reason.of("warning_workers_too_few", why=_describe_shortage(spec, fitting), most=max_workers)]
    if not supply.capacity.nodes:
        return []
    if not supply.list_matching(spec):
        return [Reason.of("warning_no_matching_node")]
    return [Reason.of("warning_cluster_too_small", why=_describe_shortage(spec, fitting))]


def _describe_shortage(spec: JobSpec, fitting: int) -> Reason:
    each = describe_units(dict(needs_of(spec.resources)))
    return Reason.of("capacity_short", count=spec.min_ranks, each=each, most=fitting)


def store_bundle(back: Backend, digest: str, data: bytes) -> None:
    """Verify and store a zipped code folder."""
    actual = bundle.digest_of(data)
    if actual != digest:
        raise Problem(422, Reason.of("bundle_digest_mismatch", value=actual, wanted=digest))
    bundle.check_archive(data)
    back.cleanup.inputs.keep([digest], back.now())
    back.storage.put(bundle.key(digest), data)
    back.requests.add_bundle(digest, len(data), back.now())
