"""Conversion of a fine-tuning request to an ordinary job spec, for the CLI, the SDK, the REST API and the web form.

The recipe owns all defaults: an omitted option is left out of the spec.
"""

from pathlib import PurePath
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field, create_model, field_validator

from api.finetune_options import FILE_OPTIONS, OPTIONS, PROGRAM_OPTIONS, SPEC_DEFAULTS, JobOptions, format_help
from workers.common.jobfolder.aliases import resolve_aliases
from workers.common.jobfolder.jobfile import changed
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import MAX_NAME_BYTES, Count, Name, PositiveInt, Timeout
from workers.common.spec.model import Priority, Section
from workers.recipes.finetune.options import Option

Json = dict[str, Any]
MAX_OVERRIDE_CHARACTERS = 8192
"""Of all overrides together, which are parsed as YAML."""


def _create_field(option: Option) -> Any:
    kinds: dict[type, Any] = {int: PositiveInt if option.minimum else Count, list: str | list[str]}
    return kinds.get(option.kind, option.kind) | None, Field(None, description=format_help(option))


if TYPE_CHECKING:
    Options = Section
else:
    Options = create_model("Options", __base__=Section, **{option.name: _create_field(option) for option in OPTIONS})


class FinetuneRequest(Options):
    """A fine-tuning job. The options and their defaults are those of `muster finetune`."""

    model: Annotated[str, Field(min_length=1, max_length=4096)]
    """A Hugging Face model id, or the absolute path of a model folder on every node."""
    data: Annotated[dict[str, str] | list[str], Field(min_length=1)]
    """The SHA-256 of each uploaded file by its name, or a list of absolute paths that exist on every node.
    The files that `validation_data` and `eval_prompts` name are not trained on."""
    team: Name | None = None
    priority: Priority | None = None
    max_runtime: Timeout | None = None
    overrides: list[str] = Field(default_factory=list)
    """KEY=VALUE changes to the resulting job spec, as with `--set`."""

    @field_validator("overrides")
    @classmethod
    def _check_override_size(cls, value: list[str]) -> list[str]:
        size = sum(map(len, value))
        if size > MAX_OVERRIDE_CHARACTERS:
            raise ValueError(Reason.of("overrides_too_long", size=size, most=MAX_OVERRIDE_CHARACTERS))
        return value


def build_spec(request: FinetuneRequest) -> Json:
    """Return the job spec without its bundle. Raises ValueError for an invalid option."""
    given = request.model_dump(exclude={"model", "data", "overrides"}, exclude_none=True)
    params = {option.name: given.pop(option.name) for option in PROGRAM_OPTIONS if option.name in given}
    ranks = given.pop("ranks", JobOptions.ranks)
    patience = given.pop("early_stopping", None)
    others = [params[name] for name in FILE_OPTIONS if name in params]
    spec = SPEC_DEFAULTS | {
        "name": _derive_name(request),
        "params": {"model": request.model, **params, "data": [name for name in request.data if name not in others]},
        "ranks": {"initial": ranks, "max": given.pop("max_ranks", ranks)},
        "data": _select_uploads(request, others),
        "early_stopping": patience and {"patience": patience},
        "keep_best": {"metric": "eval_loss"} if given.pop("keep_best", False) else None,
    }
    if "steps" in given:
        del spec["epochs"]
    spec = changed({name: value for name, value in (spec | given).items() if value is not None}, request.overrides)
    if not request.overrides:  # these may set any layout, which the spec's own validation checks
        _check_batch_size(given, resolve_aliases(spec))
    return spec


def _derive_name(request: FinetuneRequest) -> str:
    name = f"{PurePath(request.model).name}-{PurePath(next(iter(request.data))).stem}"
    return "".join(item if item.isalnum() or item in "._" else "-" for item in name)[: MAX_NAME_BYTES // 4]


def _select_uploads(request: FinetuneRequest, others: list[str]) -> dict[str, str] | None:
    uploads = request.data if isinstance(request.data, dict) else None
    for name in (*request.data, *others):
        is_available = name in (uploads or ()) or name.startswith("/")
        if name.endswith("/") or not is_available:
            raise ValueError(Reason.of("finetune_data_name", name=repr(name)))
    return uploads


def _check_batch_size(given: Json, spec: Json) -> None:
    """Refuse idle replicas. Raising the batch size instead would make the result depend on the rank count."""
    ranks = spec["ranks"]["max"]
    size = spec["shard_batch"]
    replicas = ranks // (given.get("tensor_parallel", 1) * given.get("pipeline_parallel", 1))
    if replicas > spec["shards"]:
        raise ValueError(Reason.of("finetune_batch", batch=spec["shards"] * size, count=ranks, least=replicas * size))
