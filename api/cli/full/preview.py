"""`muster finetune --dry-run` without the service: checks the model and the data on this machine."""

import os

from pydantic import ValidationError

from api.cli.shell import read_hub_variables
from api.finetune.preflight import run_preflight
from api.finetune.request import FinetuneRequest, Json, build_spec
from api.finetune_options import name_inputs
from workers.common.spec.errors import format_errors
from workers.common.spec.validation import PLACEHOLDERS, SpecDraft, convert_error
from workers.common.wire.hub_access import read_hub_access

DRY_RUN_RECORDS = 20_000


def preview_locally(options: Json) -> tuple[Json, Json]:
    """Return the job spec and the preflight report. Raises ValueError for an invalid option, model or data."""
    files, names = name_inputs(options["data"], options)
    data = {name: str(path) for name, path in files.items()}
    try:
        spec = build_spec(FinetuneRequest(**(options | names | {"data": data})))
    except ValidationError as error:
        raise ValueError(format_errors(map(convert_error, error.errors()))) from error
    draft = SpecDraft.of(spec | {"bundle": PLACEHOLDERS["bundle"], "data": None})
    if draft.errors:
        raise ValueError(format_errors(draft.errors))
    limit = None if spec["params"].get("skip_bad_records") else DRY_RUN_RECORDS  # to list every line that the job skips
    report = run_preflight(draft.fields, files, read_hub_access(os.environ | read_hub_variables()), limit)
    return spec, report.model_dump()
