"""Endpoints that check a fine-tuning or pretraining request and submit it as an ordinary job."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from fastapi import APIRouter

from api.finetune.accumulation import choose_accumulation, keep_accumulation
from api.finetune.devices import Choice, check_precision, choose_device, explain_rank_count, keep_device
from api.finetune.isolation import report_skipped, run_isolated
from api.finetune.kept_checkpoints import explain_planned_size
from api.finetune.kernels import choose_kernels, keep_kernels
from api.finetune.lora_targets import inherit_lora_targets
from api.finetune.memory import check_npu_memory, find_npu_memory
from api.finetune.micro_batch import choose_micro_batch, keep_micro_batch
from api.finetune.packs import can_choose_packs, choose_packs, choose_padding, keep_packs
from api.finetune.pretrain_request import PretrainRequest, build_pretraining_spec, explain_pretraining
from api.finetune.report import Refusal, Report
from api.finetune.request import (
    FinetuneRequest,
    RecipeRequest,
    build_spec,
    explain_batch_size,
    explain_reward_files,
    read_fields,
)
from api.rest.access import Principal, resolve_team
from api.rest.audit_log import skip_audit_log
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.routes.submit import (
    NO_NEW_JOB,
    IdempotencyKey,
    Submitter,
    Submitting,
    find_first_attempt,
    format_warnings,
    store_bundle,
    submit_draft,
)
from api.rest.schemas import Submitted
from service.admission.submission import read_bundle
from service.admission.supply import Supply
from service.backend import Backend
from workers.common.errors import CannotIsolate
from workers.common.jobfolder import packing
from workers.common.jobfolder.aliases import AliasError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason, kinds_in
from workers.common.spec.errors import CROSS_FIELD, field_error
from workers.common.spec.model import JobFields, JobSpec
from workers.common.spec.validation import SpecDraft
from workers.common.storage.checkpoints.corpora import read_catalogs
from workers.common.storage.checkpoints.lineage import Checkpoint, read_pins, read_summaries
from workers.isolation.sandbox import open_sandbox
from workers.numerics.numeric_class import has_legacy_text
from workers.recipes.finetune import FOLDER

NODE_DEPENDENT = frozenset(
    {Code.HUB_NO_FOLDER, Code.HUB_OFFLINE, Code.HUB_UNAVAILABLE, Code.HUB_GATED}
    | {Code.DATASET_OFFLINE, Code.DATASET_UNAVAILABLE, Code.DATASET_GATED}
)
"""Errors that the API's machine can have although the training nodes do not."""
TOKEN_DEPENDENT = frozenset({Code.HUB_GATED, Code.HUB_NO_MODEL, Code.DATASET_GATED, Code.DATASET_NOT_FOUND})
"""Errors that the job's HF_TOKEN secret may resolve. The API does not use it."""
MAX_DOWNLOAD_BYTES = 256 << 20
"""A larger file in an object store is checked only by the job, because the client is waiting."""

router = APIRouter()


class FinetuneSubmitted(Submitted):
    """The result of a fine-tuning or pretraining request. `id` is null for a dry run."""

    preview: Report


@dataclass(frozen=True, slots=True)
class Attempt:
    """Who sends a request, and how it is to be handled."""

    by: Submitter
    is_dry_run: bool
    has_preflight: bool
    key: str | None


RESPONSES: dict[int | str, Json] = {200: NO_NEW_JOB[200] | {"model": FinetuneSubmitted}}


@router.post("/v1/finetune", status_code=201, responses=RESPONSES)
def finetune(
    request: FinetuneRequest,
    back: Back,
    by: Submitting,
    dry_run: bool = False,
    preflight: bool = True,
    idempotency_key: IdempotencyKey = None,
) -> FinetuneSubmitted:
    """Check a pretrained model and its data, and create a fine-tuning job. With `dry_run`, only preview it.

    The first `warnings` name the device, the precision and the batch size that were chosen. With `preflight=false`,
    the model and the data are not checked, `preview` is empty, and the default micro-batch size is always 1.
    The service never runs reward functions.
    """
    if dry_run:
        skip_audit_log(by.request)
    with refusing_options():
        spec = build_spec(request)
    attempt = Attempt(by, dry_run, preflight, idempotency_key)
    notes = [*explain_batch_size(request, spec), *explain_reward_files(spec)]
    return _submit_request(request, spec, notes, back, attempt)


@router.post("/v1/pretrain", status_code=201, responses=RESPONSES)
def pretrain(
    request: PretrainRequest,
    back: Back,
    by: Submitting,
    dry_run: bool = False,
    preflight: bool = True,
    idempotency_key: IdempotencyKey = None,
) -> FinetuneSubmitted:
    """Check a model and its token datasets, and create a pretraining job. With `dry_run`, only preview it.

    `preview.plan` has each source's size, share and repetitions. The service opens no `s3://` source, because only
    jobs get the team's secrets. `warnings` and `preflight` are as for `POST /v1/finetune`.
    """
    if dry_run:
        skip_audit_log(by.request)
    with refusing_options():
        spec = build_pretraining_spec(request)
    attempt = Attempt(by, dry_run, preflight, idempotency_key)
    return _submit_request(request, spec, explain_pretraining(request, spec), back, attempt)


@contextmanager
def refusing_options() -> Iterator[None]:
    """Turn the ValueError of an invalid option into a response."""
    try:
        yield
    except AliasError:
        raise
    except Refusal as error:
        raise _create_problem(error.field, error.reason) from error
    except ValueError as error:
        raise _create_problem(CROSS_FIELD, Reason.from_error(error)) from error


def _submit_request(
    request: RecipeRequest, spec: Json, notes: list[Reason], back: Backend, attempt: Attempt
) -> FinetuneSubmitted:
    """Choose the device of a request's spec, run the checks, and submit it. `notes` explain the spec's defaults."""
    by = attempt.by
    first_attempt = find_first_attempt(back, by, attempt.key, attempt.is_dry_run)
    with refusing_options():
        choice = _complete_spec(request, spec, back, by.caller, first_attempt)
        check_precision(request, choice)
    digest, bundle = packing.pack(FOLDER)
    store_bundle(back, digest, bundle)
    draft = SpecDraft.of(choice.spec | {"bundle": digest})
    if first_attempt or not attempt.has_preflight:
        report = Report()
    else:
        sized, report = _choose_batch(request, choice.spec | {"bundle": digest}, back, by)
        sized = choose_accumulation(sized, report, find_npu_memory(back.queries.nodes()))
        draft = SpecDraft.of(sized.spec | {"bundle": digest})
        notes = [*notes, *sized.notes]
    memory_notes = _check_memory(draft.fields, report, back)
    submitted = submit_draft(draft, back, by, attempt.is_dry_run, attempt.key)
    sizes = [
        *notes,
        *explain_planned_size(draft.fields, report.plan),
        *explain_rank_count(choice.spec, Supply.load(back)),
    ]
    chosen = format_warnings([*choice.notes, *sizes, *memory_notes])
    unchecked = [] if report.sample else report.notes
    return FinetuneSubmitted(
        id=submitted.id,
        spec=submitted.spec,
        preview=report,
        warnings=[*chosen["warnings"], *submitted.warnings, *(note.text for note in unchecked)],
        warnings_parts=[*chosen["warnings_parts"], *submitted.warnings_parts, *(note.parts for note in unchecked)],
    )


def _choose_batch(request: RecipeRequest, spec: Json, back: Backend, by: Submitter) -> tuple[Choice, Report]:
    """Check a job, and return its spec with the default batch, and the report on that spec."""

    def check(checked: Json) -> Report:
        return check_job(submit_draft(SpecDraft.of(checked), back, by, dry_run=True).spec, back, by.caller)

    report = check(spec)
    if not can_choose_packs(request, spec):
        return choose_micro_batch(request, spec, report), report
    packed = choose_packs(spec, report, find_npu_memory(back.queries.nodes()))
    has_other_samples = report.counts and packed.spec != spec
    return packed, check(packed.spec) if has_other_samples else report


def _complete_spec(
    request: RecipeRequest, spec: Json, back: Backend, caller: Principal, first_attempt: str | None
) -> Choice:
    """Choose the device and the kernels. A retried request and a resumed job keep the earlier choices."""
    fields = read_fields(spec)
    if fields is None:
        return Choice(spec)
    if first_attempt:
        return _keep_choices(request, spec, first_attempt, back)
    if fields.start_from is not None:
        job = fields.start_from.job
        source = back.queries.heads([job]).get(job)
        if source is None or not caller.can_see(source.team):  # admission reports it
            return Choice(spec)
        return _keep_choices(request, spec, job, back)
    with suppress(Problem):  # admission reports it with the other errors
        choice = choose_device(request, spec, Supply.load(back), resolve_team(caller, fields.team))
        releases = back.queries.node_releases()
        return choose_padding(choose_kernels(choice, releases), releases)
    return Choice(spec)


def _keep_choices(request: RecipeRequest, spec: Json, job: str, back: Backend) -> Choice:
    earlier = back.queries.job(job)["spec"]
    spec = inherit_lora_targets(spec, earlier, read_bundle(earlier["bundle"], back))
    spec = keep_packs(request, keep_kernels(spec, earlier), earlier)
    spec = keep_micro_batch(request, spec, earlier)
    return keep_device(request, keep_accumulation(spec, earlier), job, earlier)


def _check_memory(spec: JobFields, report: Report, back: Backend) -> list[Reason]:
    """Refuse a job that no NPU can hold. If the NPUs' size is unknown, or larger ones may be added, only warn."""
    npu_bytes = find_npu_memory(back.queries.nodes())
    excess = check_npu_memory(spec, report, npu_bytes)
    if excess and npu_bytes and Supply.load(back).provider is None:
        raise _create_problem(*excess)
    return [excess[1]] if excess else []


def check_job(spec: JobSpec, back: Backend, caller: Principal) -> Report:
    """Check the options, model and data of a job of the recipe, as its team. Raises Problem."""
    with TemporaryDirectory(prefix="muster-data-") as folder:
        files = {}
        for name, digest in spec.data.items():
            if name.endswith("/"):
                continue
            path = back.uploads.fetch(digest, Path(folder), MAX_DOWNLOAD_BYTES)
            if path is None:
                return report_skipped(Reason.of("s3_not_downloaded", name=name, limit=MAX_DOWNLOAD_BYTES >> 20))
            files[name] = path
        return _check_files(spec, files, back, resolve_team(caller, spec.team))


def _check_files(spec: JobSpec, files: dict[str, Path], back: Backend, team: str) -> Report:
    try:
        box = open_sandbox(back.isolation, team) if back.isolation else None
        source = spec.start_from.job if spec.start_from else None
        inherited = read_catalogs(back.storage, source) | read_pins(back.storage, source) if source else {}
        return run_isolated(spec, files, back.hub, box, back.is_one_machine, inherited, _has_legacy_source(spec, back))
    except CannotIsolate as error:
        return report_skipped(Reason.from_error(error))
    except Refusal as error:
        kinds = kinds_in(error.reason)
        needs_secret = "HF_TOKEN" in spec.secrets and kinds & TOKEN_DEPENDENT
        depends_on_node = not back.is_one_machine and kinds & NODE_DEPENDENT
        if needs_secret or depends_on_node:
            return report_skipped(error.reason)
        raise _create_problem(error.field, error.reason) from error


def _has_legacy_source(spec: JobSpec, back: Backend) -> bool:
    """Return whether the job continues one of release 0.6.0 or earlier, whose reading of text its ranks keep."""
    entries = read_summaries(back.storage, spec.start_from.job) if spec.start_from else ()
    heads = [entry.manifest["head"] for entry in entries if isinstance(entry, Checkpoint)]
    return bool(heads) and has_legacy_text(heads[-1].get("class", {}))


def _create_problem(field: str, reason: Reason) -> Problem:
    return Problem(422, reason, [field_error(field, None, reason) | {"parts": reason.parts}])
