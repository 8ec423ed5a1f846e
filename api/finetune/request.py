"""Conversion of a fine-tuning request to an ordinary job spec, for the CLI, the SDK, the REST API and the web form.

The recipe owns all defaults: an omitted option is left out of the spec.
"""

import math
from pathlib import PurePath
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, create_model, field_validator

from api.finetune_options import FILE_OPTIONS, OPTIONS, PROGRAM_OPTIONS, SPEC_DEFAULTS, JobOptions, format_help
from workers.common.jobfolder.aliases import GLOBAL_BATCH, rename_aliases
from workers.common.jobfolder.jobfile import changed
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import MAX_NAME_BYTES, Count, Name, PositiveInt, Timeout
from workers.common.spec.model import JobFields, Layout, Priority, Section
from workers.common.spec.validation import PLACEHOLDERS, SpecDraft
from workers.recipes.finetune.options import Option

Json = dict[str, Any]
MAX_OVERRIDE_CHARACTERS = 8192
"""Of all overrides together, which are parsed as YAML."""
SIZING_FIELDS = ("ranks", "layout", "redundancy", "shards", "shard_batch", "resources", "precision", "placement")
"""The fields from which the batch size and the device are chosen."""


def _create_field(option: Option) -> Any:
    kinds: dict[type, Any] = {int: PositiveInt if option.minimum else Count, list: str | list[str]}
    if option.choices and option not in PROGRAM_OPTIONS:  # the recipe checks its own
        kinds[str] = Literal[*option.choices]
    return kinds.get(option.kind, option.kind) | None, Field(None, description=format_help(option))


if TYPE_CHECKING:

    class Options(Section):
        """The generated fields that code reads by name."""

        global_batch_size: int | None = None
        device: str | None = None
        precision: str | None = None
        optimizer_sharding: int | None = None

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

    def has_override(self, *fields: str) -> bool:
        """Return whether an override sets one of these fields of the spec, a part of one, or its whole section."""
        keys = [f"{override.partition('=')[0].strip()}." for override in self.overrides]
        return any(key.startswith(f"{field}.") or f"{field}.".startswith(key) for key in keys for field in fields)

    @property
    def has_batch_size(self) -> bool:
        """Whether the request sets the global batch size."""
        return self.global_batch_size is not None or self.has_override(GLOBAL_BATCH, "shards")


def build_spec(request: FinetuneRequest) -> Json:
    """Return the job spec without its bundle and the choices of `auto`. Raises ValueError for an invalid option."""
    given = request.model_dump(exclude={"model", "data", "overrides"}, exclude_none=True)
    params = {option.name: given.pop(option.name) for option in PROGRAM_OPTIONS if option.name in given}
    ranks = given.pop("ranks", JobOptions.ranks)
    patience = given.pop("early_stopping", None)
    sharding = given.pop("optimizer_sharding", None)
    device = given.pop("device", JobOptions.device)
    precision = given.pop("precision", JobOptions.precision)
    others = [params[name] for name in FILE_OPTIONS if name in params]
    spec = SPEC_DEFAULTS | {
        "name": _derive_name(request),
        "params": {"model": request.model, **params, "data": [name for name in request.data if name not in others]},
        "ranks": {"initial": ranks, "max": given.pop("max_ranks", ranks)},
        "data": _select_uploads(request, others),
        "layout": sharding and {"optimizer": sharding},
        "early_stopping": patience and {"patience": patience},
        "keep_best": {"metric": "eval_loss"} if given.pop("keep_best", False) else None,
    }
    if "steps" in given:
        del spec["epochs"]
    spec = changed({name: value for name, value in (spec | given).items() if value is not None}, request.overrides)
    return _add_device_options(_fit_batch_size(request, spec), device, precision)


def explain_batch_size(request: FinetuneRequest, spec: Json) -> list[Reason]:
    """Return a note if `build_spec` has raised the default batch size."""
    default = SPEC_DEFAULTS[GLOBAL_BATCH]
    if request.has_batch_size or spec[GLOBAL_BATCH] == default:
        return []
    return [Reason.of("finetune_batch_raised", batch=spec[GLOBAL_BATCH], default=default)]


def read_fields(spec: Json) -> JobFields | None:
    """Return the valid fields of a spec, or None if one of SIZING_FIELDS is invalid, which submission then reports."""
    draft = SpecDraft.of(spec | {"bundle": PLACEHOLDERS["bundle"], "data": None, "params": None})
    return draft.fields if draft.knows(*SIZING_FIELDS) else None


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


def _add_device_options(spec: Json, device: str, precision: str) -> Json:
    """Add the options that name a device or a precision. Overrides may refine the device's share, but not its kind."""
    if precision != "auto" and isinstance(section := spec.get("precision") or {}, dict):
        spec = spec | {"precision": {"compute": precision} | section}
    if device in ("npu", "gpu") and isinstance(section := spec.get("resources") or {}, dict):
        spec = spec | {"resources": {device: 1} | section}
    fields = read_fields(spec)
    if fields is not None and device not in ("auto", fields.resources.device):
        raise ValueError(Reason.of("finetune_device_conflict", value=device, kind=fields.resources.device.upper()))
    return spec


def _fit_batch_size(request: FinetuneRequest, spec: Json) -> Json:
    """Give each rank a micro-batch. The batch size changes the result, so only a default that fails is raised."""
    size = rename_aliases(spec).get("shard_batch")
    if not request.has_batch_size and isinstance(size, int) and size > 0:
        spec = spec | {GLOBAL_BATCH: math.ceil(spec[GLOBAL_BATCH] / size) * size}
    fields = read_fields(spec)
    if fields is None:
        return spec
    if fields.layout.choice == "auto":  # it adapts to any rank count
        fields = fields.model_copy(update={"layout": Layout()})
    copies = fields.computing(fields.max_ranks) // fields.layout.model_parallel
    # The spec accepts copies that only hold a shard of the optimizer state, and so did an override of its layout.
    needs_micro_batches = request.optimizer_sharding is not None or fields.layout.weights > 1
    is_accepted = not needs_micro_batches and fields.busy_ranks >= fields.ranks.most
    if is_accepted or fields.micro_batch_count >= copies:
        return spec
    least = copies * fields.shard_batch
    if request.has_batch_size:
        batch = fields.micro_batch_count * fields.shard_batch
        raise ValueError(Reason.of("finetune_batch", batch=batch, count=fields.max_ranks, least=least))
    return spec | {GLOBAL_BATCH: least}
