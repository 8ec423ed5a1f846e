"""`muster finetune --dry-run` on this machine. Only the choice of the device needs the service."""

import os

from pydantic import ValidationError

from api.cli.shell import connect, read_hub_variables
from api.client import MusterError, NotReachable
from api.finetune.devices import CHOSEN_FIELDS, check_precision, choose_device
from api.finetune.memory import check_npu_memory
from api.finetune.preflight import run_preflight
from api.finetune.request import FinetuneRequest, Json, build_spec, explain_batch_size
from api.finetune_options import FILE_OPTIONS, name_inputs
from service.admission.supply import Supply
from workers.common.messages.reason import Reason
from workers.common.spec.errors import format_errors
from workers.common.spec.model import JobFields
from workers.common.spec.validation import PLACEHOLDERS, SpecDraft, convert_error
from workers.common.wire.hub_access import read_hub_access

DRY_RUN_RECORDS = 20_000


def preview_locally(options: Json) -> Json:
    """Return the job's `spec`, `preview` and `warnings`. Raises ValueError for an invalid option, model or data."""
    files, names = name_inputs(options["data"], options)
    data = {name: str(path) for name, path in files.items()}
    try:
        request = FinetuneRequest(**(options | names | {"data": data}))
    except ValidationError as error:
        raise ValueError(format_errors(map(convert_error, error.errors()))) from error
    spec, warnings = _complete_spec(request, build_spec(request))
    draft = SpecDraft.of(spec | {"bundle": PLACEHOLDERS["bundle"], "data": None})
    if draft.errors:
        raise ValueError(format_errors(draft.errors))
    limit = None if spec["params"].get("skip_bad_records") else DRY_RUN_RECORDS  # to list every line that the job skips
    report = run_preflight(draft.fields, files, read_hub_access(os.environ | read_hub_variables()), limit)
    if why := check_npu_memory(draft.fields, report, None):
        warnings.append(why)
    return {"spec": spec, "preview": report.model_dump(), "warnings": warnings}


def _complete_spec(request: FinetuneRequest, spec: Json) -> tuple[Json, list[str]]:
    """Return the spec with the device that the service would choose, and the warnings."""
    options = request.model_dump(exclude_none=True, exclude={"data", *FILE_OPTIONS})
    try:
        answer = connect().resolve_finetune(**options)
    except (MusterError, NotReachable, OSError, ValueError) as error:
        choice = choose_device(request, spec, Supply(), "")
        check_precision(request, choice)
        return choice.spec, [*choice.notes, *explain_batch_size(request, spec), _explain_no_answer(error)]
    fields = JobFields.model_validate({name: answer["spec"][name] for name in (*PLACEHOLDERS, *CHOSEN_FIELDS)})
    return spec | fields.model_dump(include=set(CHOSEN_FIELDS), exclude_defaults=True), answer["warnings"]


def _explain_no_answer(error: Exception) -> Reason:
    is_old_service = isinstance(error, MusterError) and any(each["field"] == "preflight" for each in error.errors)
    return Reason.of("finetune_service_old") if is_old_service else Reason.of("finetune_cluster_unknown", why=error)
