"""Conversion of a fine-tuning request to an ordinary job spec, for the CLI, the SDK, the REST API and the web form.

The recipe owns all defaults: an omitted option is left out of the spec. Pretraining requests share `RecipeRequest`
and the steps of `build_spec`.
"""

import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import PurePath
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, Field, create_model, model_validator

from api.finetune_options import (
    COMMAND_OPTIONS,
    DURATION_OPTIONS,
    FILE_OPTIONS,
    PARAM_NAMES,
    SPEC_DEFAULTS,
    JobOptions,
    explain_foreign_field,
    format_help,
    list_foreign_fields,
)
from api.reward_files import REWARD_FOLDER
from workers.common.jobfolder.aliases import GLOBAL_BATCH, MICRO_BATCH, rename_aliases
from workers.common.jobfolder.dataset_layout import is_dataset_id
from workers.common.jobfolder.jobfile import changed
from workers.common.messages.reason import Json, Reason
from workers.common.spec.coercion import MAX_NAME_BYTES, Count, Name, PositiveInt, Timeout
from workers.common.spec.model import JobFields, Layout, Priority, Section
from workers.common.spec.validation import PLACEHOLDERS, SpecDraft
from workers.recipes.finetune.objectives import OBJECTIVES
from workers.recipes.finetune.objectives.objective import Objective
from workers.recipes.finetune.options import FINETUNE, PRETRAIN, Option, drop_nulls
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.settings import Params, split_reward

MAX_OVERRIDE_CHARACTERS = 8192
"""Of all overrides together, which are parsed as YAML."""
SIZING_FIELDS = ("ranks", "layout", "redundancy", "shards", "shard_batch", "resources", "precision", "placement")
"""The fields from which the batch size and the device are chosen."""
ON_POLICY_BATCH = 32
"""Completions per step by default, rounded up to whole groups."""
ModelName = Annotated[str, Field(min_length=1, max_length=4096)]


def _check_override_size(overrides: list[str]) -> list[str]:
    size = sum(map(len, overrides))
    if size > MAX_OVERRIDE_CHARACTERS:
        raise ValueError(Reason.of("overrides_too_long", size=size, most=MAX_OVERRIDE_CHARACTERS))
    return overrides


Overrides = Annotated[list[str], AfterValidator(_check_override_size)]


class RecipeRequest(Section):
    """The fields of fine-tuning and pretraining requests that are not generated from options."""

    command: ClassVar[str]
    if TYPE_CHECKING:  # the generated fields that code reads by name
        global_batch_size: int | None = None
        micro_batch_size: int | None = None
        device: str | None = None
        precision: str | None = None
        optimizer_sharding: int | None = None
    team: Name | None = None
    priority: Priority | None = None
    max_runtime: Timeout | None = None
    overrides: Overrides = Field(default_factory=list)
    """KEY=VALUE changes to the resulting job spec, as with `--set`."""

    @model_validator(mode="before")
    @classmethod
    def _refuse_foreign_fields(cls, value: Any) -> Any:
        for name in list_foreign_fields(cls.command) if isinstance(value, dict) else ():
            if value.get(name) is not None:
                raise ValueError(explain_foreign_field(cls.command, name))
        return value

    def select_params(self) -> Json:
        """Return the given options that are keys of the spec's `params`."""
        options = {option.name: option for option in COMMAND_OPTIONS[self.command] if option.name in PARAM_NAMES}
        params = self.model_dump(include=set(options), exclude_none=True)
        for name, value in params.items():
            if options[name].kind is dict:  # an override can then set one key
                with suppress(ValueError):  # the preflight reports it
                    params[name] = options[name].read(value)
        return params

    def has_override(self, *fields: str) -> bool:
        """Return whether an override sets one of these fields of the spec, a part of one, or its whole section."""
        keys = [f"{override.partition('=')[0].strip()}." for override in self.overrides]
        return any(key.startswith(f"{field}.") or f"{field}.".startswith(key) for key in keys for field in fields)

    @property
    def has_batch_size(self) -> bool:
        """Whether the request sets the global batch size."""
        return self.global_batch_size is not None or self.has_override(GLOBAL_BATCH, "shards")

    @property
    def has_micro_batch_size(self) -> bool:
        """Whether the request sets the micro-batch size, or the number of micro-batches."""
        return self.micro_batch_size is not None or self.has_override(MICRO_BATCH, "shard_batch", "shards")


def create_options_model(command: str) -> Any:
    """Return a subclass of RecipeRequest with a field for each of a command's options."""
    fields = {option.name: _create_field(option) for option in COMMAND_OPTIONS[command]}
    return create_model("Options", __base__=RecipeRequest, **fields)


def _create_field(option: Option) -> Any:
    kinds: dict[type, Any] = {int: PositiveInt if option.minimum else Count, list: str | list[str], dict: Json | str}
    if option.choices and option.name not in PARAM_NAMES:  # the recipe checks its own
        kinds[str] = Literal[*option.choices]
    if option.name in ("tokens", *DURATION_OPTIONS):
        kinds[str] = int | float | str
    if option.name == "reward_weights":
        kinds[list] = float | str | list[float | str]
    return kinds.get(option.kind, option.kind) | None, Field(None, description=format_help(option))


if TYPE_CHECKING:
    Options = RecipeRequest
else:
    Options = create_options_model(FINETUNE)


class FinetuneRequest(Options):
    """A fine-tuning job. The options and their defaults are those of `muster finetune`."""

    command: ClassVar[str] = FINETUNE
    model: ModelName
    """A Hugging Face model id, or the absolute path of a model folder on every node."""
    data: Annotated[dict[str, str | None] | list[str], Field(min_length=1)]
    """The SHA-256 of each uploaded file by its name, or a list of hub ids and absolute paths that exist on every node.
    A name with null is a hub id, or the folder of the uploads whose names begin with it and a slash.
    The files that `validation_data` and `eval_prompts` name are not trained on. Neither are those whose names start
    with `reward-code`: the files that `reward` names, as in reward-code/rewards.py:correct, and what they need."""


def build_spec(request: FinetuneRequest) -> Json:
    """Return the job spec without its bundle and the choices of `auto`. Raises ValueError for an invalid option."""
    params = request.select_params()
    others = [params[name] for name in FILE_OPTIONS if name in params]
    others += [name for name in request.data if name.startswith(REWARD_FOLDER) and "reward" in params]
    datasets = list_datasets(request.data)
    folders = tuple(f"{name}/" for name in (*datasets, *others))
    training = [name for name in request.data if name in datasets or not (name in others or name.startswith(folders))]
    fields = {
        "name": derive_name(PurePath(request.model).name, PurePath([*training, *others][0]).stem),
        "params": {"model": request.model, **params, "data": training},
        "data": select_uploads(request.data, others),
    }
    spec = apply_options(request, SPEC_DEFAULTS | fields)
    if isinstance(spec.get("params"), dict) and spec["params"].get("objective") == PRETRAIN:
        raise ValueError(explain_foreign_field(FINETUNE, f"objective {PRETRAIN}"))
    return fit_to_ranks(request, _add_on_policy_defaults(request, spec))


def read_on_policy(spec: Json) -> Params | None:
    """Return the params of a job that trains on its own completions. The preflight reports invalid ones."""
    with suppress(ValueError):
        params = read_params(spec["params"]) if isinstance(spec.get("params"), dict) else None
        return params if params and params.is_on_policy else None
    return None


def find_objective(spec: Json) -> type[Objective]:
    """Return the objective whose default metric judges a job. Other programs than the recipe get the base class."""
    with suppress(ValueError):
        if isinstance(spec.get("params"), dict):
            return OBJECTIVES.get(read_params(spec["params"]).objective, Objective)
    return Objective


def _choose_default_batch(spec: Json) -> int:
    params = read_on_policy(spec)
    return _round_up(ON_POLICY_BATCH, params.group_size) if params else int(SPEC_DEFAULTS[GLOBAL_BATCH])


def _add_on_policy_defaults(request: RecipeRequest, spec: Json) -> Json:
    """Give a step whole groups, and monitor the objective's metric."""
    if read_on_policy(spec) is None:
        return spec
    defaults: Json = {} if request.has_batch_size else {GLOBAL_BATCH: _choose_default_batch(spec)}
    is_monitored = spec.get("keep_best") or spec.get("early_stopping")
    if is_monitored and not request.has_override("keep_best"):
        objective = find_objective(spec)
        defaults["keep_best"] = drop_nulls({"metric": objective.metric, "mode": objective.mode})
    return spec | defaults


def _round_up(value: int, multiple: int) -> int:
    return math.ceil(value / multiple) * multiple


def explain_reward_files(spec: Json) -> list[Reason]:
    """Return a note on the uploads that came with the rewards' own files."""
    params = read_on_policy(spec)
    named = {split_reward(each)[0] for each in params.reward} if params else set()
    uploads = spec.get("data") if named and isinstance(spec.get("data"), dict) else None
    others = [name for name in uploads or () if name.startswith(REWARD_FOLDER) and name not in named]
    return [Reason.of("reward_files_added", count=len(others), names=", ".join(others[:20]))] if others else []


def apply_options(request: RecipeRequest, spec: Json, converted: Iterable[str] = ()) -> Json:
    """Return the spec with the options that set its fields, except those already `converted`, and the overrides."""
    names = {*vars(JobOptions()), "team", "priority", "max_runtime"} - {"device", "precision", *converted}
    given = request.model_dump(include=names, exclude_none=True)
    ranks = given.pop("ranks", JobOptions.ranks)
    patience = given.pop("early_stopping", None)
    sharding = given.pop("optimizer_sharding", None)
    spec = spec | {
        "ranks": {"initial": ranks, "max": given.pop("max_ranks", ranks)},
        "layout": sharding and {"optimizer": sharding},
        "early_stopping": patience and {"patience": patience},
        "keep_best": {"metric": Objective.metric} if given.pop("keep_best", False) else None,
    }
    if "steps" in given:
        spec["epochs"] = None
    return changed({name: value for name, value in (spec | given).items() if value is not None}, request.overrides)


def fit_to_ranks(request: RecipeRequest, spec: Json) -> Json:
    """Return the spec with a batch size that suits its ranks, and with the device and precision that were named."""
    device = request.device or JobOptions.device
    return _add_device_options(_fit_batch_size(request, spec), device, request.precision or JobOptions.precision)


def explain_batch_size(request: RecipeRequest, spec: Json, default: int | None = None) -> list[Reason]:
    """Return a note if `fit_to_ranks` has raised the default batch size."""
    default = default or _choose_default_batch(spec)
    if request.has_batch_size or spec[GLOBAL_BATCH] == default:
        return []
    return [Reason.of("finetune_batch_raised", batch=spec[GLOBAL_BATCH], default=default)]


def read_fields(spec: Json) -> JobFields | None:
    """Return the valid fields of a spec, or None if one of SIZING_FIELDS is invalid, which submission then reports."""
    draft = SpecDraft.of(spec | {"bundle": PLACEHOLDERS["bundle"], "data": None, "params": None})
    return draft.fields if draft.knows(*SIZING_FIELDS) else None


def derive_name(*parts: str) -> str:
    """Return a job name that joins the parts."""
    return "".join(item if item.isalnum() or item in "._" else "-" for item in "-".join(parts))[: MAX_NAME_BYTES // 4]


def list_datasets(data: Mapping[str, str | None] | list[str]) -> list[str]:
    """Return the hub ids and the uploaded folders that a request trains on."""
    return [name for name in data if (data[name] is None if isinstance(data, Mapping) else is_dataset_id(name))]


def select_uploads(data: Mapping[str, str | None] | list[str], others: list[str]) -> dict[str, str] | None:
    """Return the spec's `data`. Raises ValueError for a name that is no upload, hub id or absolute path."""
    uploads = (
        {name: digest for name, digest in data.items() if digest is not None} if isinstance(data, Mapping) else None
    )
    folders = {str(parent) for name in uploads or () for parent in PurePath(name).parents}
    for name in (*data, *others):
        is_dataset = is_dataset_id(name) or name in folders - {"."}
        is_available = name in (uploads or ()) or name.startswith("/") or is_dataset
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


def count_model_copies(fields: JobFields) -> int:
    """Return the data-parallel model copies at the job's maximum size, each of which needs a micro-batch."""
    fields = _drop_automatic_layout(fields)
    return fields.computing(fields.max_ranks) // fields.layout.model_parallel


def _drop_automatic_layout(fields: JobFields) -> JobFields:
    """Return the fields without `layout: auto`, which adapts to any rank count."""
    return fields.model_copy(update={"layout": Layout()}) if fields.layout.choice == "auto" else fields


def _fit_batch_size(request: RecipeRequest, spec: Json) -> Json:
    """Give each rank a micro-batch. The batch size changes the result, so only a default that fails is raised."""
    size = rename_aliases(spec).get("shard_batch")
    params = read_on_policy(spec)
    group = params.group_size if params else 1
    if not request.has_batch_size and isinstance(size, int) and size > 0:
        spec = spec | {GLOBAL_BATCH: _round_up(spec[GLOBAL_BATCH], math.lcm(size, group))}
    fields = read_fields(spec)
    if fields is None:
        return spec
    copies = count_model_copies(fields)
    fields = _drop_automatic_layout(fields)
    # The spec accepts copies that only hold a shard of the optimizer state, and so did an override of its layout.
    needs_micro_batches = request.optimizer_sharding is not None or fields.layout.weights > 1
    is_accepted = not needs_micro_batches and fields.busy_ranks >= fields.ranks.most
    if is_accepted or fields.micro_batch_count >= copies:
        return spec
    least = _round_up(copies * fields.shard_batch, math.lcm(fields.shard_batch, group))
    if request.has_batch_size:
        batch = fields.micro_batch_count * fields.shard_batch
        raise ValueError(Reason.of("finetune_batch", batch=batch, count=fields.max_ranks, least=least))
    return spec | {GLOBAL_BATCH: least}
