"""Conversion of a fine-tuning request to an ordinary job spec, for the CLI, the SDK, the REST API and the web form.

The example program owns all defaults: an omitted option is left out of the spec.
"""

import runpy
from functools import cache
from pathlib import PurePath
from types import SimpleNamespace
from typing import Annotated, Any

from pydantic import Field, field_validator

from service.settings import ROOT
from workers.common.jobfolder.aliases import resolve_aliases
from workers.common.jobfolder.jobfile import changed, read_spec
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import MAX_NAME_BYTES, Count, Name, PositiveInt, Shards, Timeout
from workers.common.spec.model import Priority, Section

Json = dict[str, Any]
PROGRAM = ROOT / "examples" / "finetune"
MAX_OVERRIDE_CHARACTERS = 8192
"""Of all overrides together, which are parsed as YAML."""
SPEC_FIELDS = {
    "name",
    "epochs",
    "steps",
    "global_batch_size",
    "micro_batch_size",
    "seed",
    "evaluate_every",
    "tensor_parallel",
    "pipeline_parallel",
    "team",
    "priority",
    "max_runtime",
}
"""Options that are job spec fields or their aliases."""


class ProgramOptions(Section):
    """Options that become the program's `params`."""

    model: Annotated[str, Field(min_length=1, max_length=4096)]
    """A Hugging Face model id, or the absolute path of a model folder on every node."""
    revision: str | None = None
    template: str | None = None
    length: PositiveInt | None = None
    pack: bool | None = None
    validation: float | None = None
    lora: Count | None = None
    lora_alpha: float | None = None
    lora_targets: str | list[str] | None = None
    learning_rate: float | None = None
    warmup: float | None = None
    schedule: str | None = None
    weight_decay: float | None = None
    clip_norm: float | None = None
    parts: PositiveInt | None = None


class FinetuneRequest(ProgramOptions):
    """A fine-tuning job. The options and their defaults are those of `muster finetune`."""

    data: Annotated[dict[str, str] | list[str], Field(min_length=1)]
    """The SHA-256 of each uploaded file by its name, or a list of absolute paths that exist on every node."""
    name: str | None = None
    epochs: PositiveInt | None = None
    steps: PositiveInt | None = None
    global_batch_size: PositiveInt | None = None
    micro_batch_size: PositiveInt | None = None
    seed: Count | None = None
    evaluate_every: Count | None = None
    early_stopping: PositiveInt | None = None
    """Number of evaluations without a lower validation loss after which training stops."""
    keep_best: bool = False
    ranks: Shards = 1
    max_ranks: Shards | None = None
    tensor_parallel: PositiveInt | None = None
    pipeline_parallel: PositiveInt | None = None
    team: Name | None = None
    priority: Priority | None = None
    max_runtime: Timeout | None = None
    overrides: list[str] = Field(default_factory=list)
    """KEY=VALUE changes to the resulting job spec, as with `--set`."""

    @field_validator("overrides")
    @classmethod
    def _check_override_size(cls, value: list[str]) -> list[str]:
        if (size := sum(map(len, value))) > MAX_OVERRIDE_CHARACTERS:
            raise ValueError(f"has {size} characters, above {MAX_OVERRIDE_CHARACTERS}; submit a job file instead")
        return value


@cache
def load_validators() -> SimpleNamespace:
    """Load the program's own settings module, which needs no MindSpore."""
    return SimpleNamespace(**runpy.run_path(str(PROGRAM / "settings.py")))


def read_defaults() -> Json:
    """Return the default of each option that has one."""
    return {"ranks": 1, **vars(load_validators().Params()), **read_spec(PROGRAM)[0]}


def build_spec(request: FinetuneRequest) -> Json:
    """Return the job spec without its bundle. Raises ValueError for an invalid option."""
    params = request.model_dump(include=set(ProgramOptions.model_fields), exclude_none=True)
    spec = read_spec(PROGRAM)[0] | {
        "name": _derive_name(request),
        "params": params | {"data": list(request.data)},
        "ranks": {"initial": request.ranks, "max": request.max_ranks or request.ranks},
        "data": _select_uploads(request),
        "early_stopping": request.early_stopping and {"patience": request.early_stopping},
        "keep_best": {"metric": "eval_loss"} if request.keep_best else None,
    }
    if request.steps:
        del spec["epochs"]
    spec |= request.model_dump(include=SPEC_FIELDS, exclude_none=True)
    spec = changed({name: value for name, value in spec.items() if value is not None}, request.overrides)
    if not request.overrides:  # these may set any layout, which the spec's own validation checks
        _check_batch_size(request, resolve_aliases(spec))
    return spec


def _derive_name(request: FinetuneRequest) -> str:
    name = f"{PurePath(request.model).name}-{PurePath(next(iter(request.data))).stem}"
    return "".join(item if item.isalnum() or item in "._" else "-" for item in name)[: MAX_NAME_BYTES // 4]


def _select_uploads(request: FinetuneRequest) -> dict[str, str] | None:
    uploads = request.data if isinstance(request.data, dict) else None
    for name in request.data:
        if name.endswith("/") or not (uploads or name.startswith("/")):
            raise ValueError(Reason.of("finetune_data_name", name=repr(name)))
    return uploads


def _check_batch_size(request: FinetuneRequest, spec: Json) -> None:
    """Refuse idle replicas. Raising the batch size instead would make the result depend on the rank count."""
    ranks, size = spec["ranks"]["max"], spec["shard_batch"]
    replicas = ranks // ((request.tensor_parallel or 1) * (request.pipeline_parallel or 1))
    if replicas > spec["shards"]:
        raise ValueError(Reason.of("finetune_batch", batch=spec["shards"] * size, count=ranks, least=replicas * size))
