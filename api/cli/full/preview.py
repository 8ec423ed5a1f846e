"""The dry runs of `muster finetune` and `muster pretrain` on this machine. Only the device needs the service."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from pydantic import ValidationError

from api.cli.shell import connect, read_hub_variables
from api.client import Client, MusterError, NotReachable, locate_pretraining
from api.finetune.accumulation import choose_accumulation, keep_accumulation
from api.finetune.devices import CHOSEN_FIELDS, check_precision, choose_device
from api.finetune.kept_checkpoints import explain_planned_size
from api.finetune.kernels import choose_kernels, keep_kernels
from api.finetune.memory import check_npu_memory
from api.finetune.micro_batch import choose_micro_batch, keep_micro_batch
from api.finetune.packs import can_choose_packs, choose_packs, choose_padding, keep_packs
from api.finetune.preflight import run_preflight
from api.finetune.pretrain_request import PretrainRequest, build_pretraining_spec, explain_pretraining
from api.finetune.report import MAX_RECORDS, Refusal, Report
from api.finetune.request import FinetuneRequest, RecipeRequest, build_spec, explain_batch_size
from api.finetune.source_checks import PATH_DEPENDENT, SourceAccess
from api.finetune_options import FILE_OPTIONS, name_inputs, select_inputs
from api.reward_files import try_rewards
from service.admission.supply import Supply
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason, kinds_in
from workers.common.spec.errors import format_errors
from workers.common.spec.model import JobFields
from workers.common.spec.validation import PLACEHOLDERS, SpecDraft, convert_error
from workers.common.wire.hub_access import read_hub_access

Request = TypeVar("Request", bound=RecipeRequest)
DRY_RUN_RECORDS = 20_000


@dataclass(frozen=True, slots=True)
class ResolvedSpec:
    """A job spec with its device, and the warnings about it."""

    spec: Json
    warnings: list[str]
    is_from_service: bool


def preview_locally(options: Json) -> Json:
    """Return the job's `spec`, `preview` and `warnings`. Raises ValueError for an invalid option, model or data."""
    inputs = select_inputs(options["data"], options)
    files = inputs.paths
    data = inputs.format_data({name: str(path) for name, path in files.items()})
    request = _validate(FinetuneRequest, options | inputs.options | {"data": data})
    spec = build_spec(request)
    choice = _complete_spec(request, spec, explain_batch_size(request, spec), Client.resolve_finetune)
    choice.warnings.extend(inputs.notes)
    limit = None if spec["params"].get("skip_bad_records") else DRY_RUN_RECORDS  # to list every line that the job skips
    return try_rewards(_check_spec(request, choice, files, limit), files)


def preview_pretraining_locally(model: str, sources: list[str] | None, options: Json) -> Json | None:
    """Return a pretraining job's preview, or None if a path is missing here and the service may see it."""
    body = locate_pretraining(model, sources, options)
    files, names = name_inputs([], body)
    request = _validate(PretrainRequest, body | names | {"data": {name: str(path) for name, path in files.items()}})
    spec = build_pretraining_spec(request)
    choice = _complete_spec(request, spec, explain_pretraining(request, spec), Client.resolve_pretrain)
    try:
        return _check_spec(request, choice, files, None)
    except Refusal as error:
        if choice.is_from_service and kinds_in(error.reason) & {*PATH_DEPENDENT, Code.HUB_NO_FOLDER}:
            return None
        raise


def _validate(kind: type[Request], fields: Json) -> Request:
    try:
        return kind(**fields)
    except ValidationError as error:
        known = list(kind.model_fields)
        raise ValueError(format_errors(convert_error(item, known) for item in error.errors())) from error


def _complete_spec(
    request: RecipeRequest, spec: Json, notes: list[Reason], resolve: Callable[..., Json]
) -> ResolvedSpec:
    """Add the device and kernels that the service would choose. `notes` explain the spec's defaults."""
    options = request.model_dump(exclude_none=True, exclude={"data", *FILE_OPTIONS})
    try:
        answer = resolve(connect(), **options)
    except (MusterError, NotReachable, OSError, ValueError) as error:
        choice = choose_device(request, spec, Supply(), "")
        choice = choice if _is_old_service(error) else choose_padding(choose_kernels(choice))
        check_precision(request, choice)
        return ResolvedSpec(choice.spec, [*choice.notes, *notes, _explain_no_answer(error)], is_from_service=False)
    fields = JobFields.model_validate({name: answer["spec"][name] for name in (*PLACEHOLDERS, *CHOSEN_FIELDS)})
    chosen = fields.model_dump(include=set(CHOSEN_FIELDS), exclude_defaults=True)
    kept = keep_packs(request, keep_kernels(spec, answer["spec"]), answer["spec"])
    kept = keep_micro_batch(request, kept, answer["spec"])
    return ResolvedSpec(keep_accumulation(kept, answer["spec"]) | chosen, answer["warnings"], is_from_service=True)


def _check_spec(
    request: RecipeRequest, resolved: ResolvedSpec, files: dict[str, Path], max_records: int | None
) -> Json:
    packed = None
    if can_choose_packs(request, resolved.spec):  # from the records that the service reads
        packed = choose_packs(resolved.spec, _run_checks(resolved.spec, files, MAX_RECORDS)[1], None)
    fields, report = _run_checks(packed.spec if packed else resolved.spec, files, max_records)
    excess = check_npu_memory(fields, report, None)
    sized = choose_accumulation(packed or choose_micro_batch(request, resolved.spec, report), report, None)
    notes = [*sized.notes, *explain_planned_size(fields, report.plan), *([excess[1]] if excess else [])]
    return {"spec": sized.spec, "preview": report.model_dump(), "warnings": [*resolved.warnings, *notes]}


def _run_checks(spec: Json, files: dict[str, Path], max_records: int | None) -> tuple[JobFields, Report]:
    draft = SpecDraft.of(spec | {"bundle": PLACEHOLDERS["bundle"], "data": None})
    if draft.errors:
        raise ValueError(format_errors(draft.errors))
    hub = read_hub_access(os.environ | read_hub_variables())
    return draft.fields, run_preflight(draft.fields, files, hub, max_records, SourceAccess(variables=os.environ))


def _is_old_service(error: Exception) -> bool:
    return isinstance(error, MusterError) and any(each["field"] == "preflight" for each in error.errors)


def _explain_no_answer(error: Exception) -> Reason:
    if _is_old_service(error):
        return Reason.of("finetune_service_old")
    return Reason.of("finetune_cluster_unknown", why=error)
