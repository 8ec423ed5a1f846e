"""The settings of a peft adapter, read through an allowlist, and the modules that they select.

The settings and the matching rules are those of `LoraConfig` in peft 0.22.0.
"""

import json
import math
import re
import reprlib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.weights.pretrained.snapshots import ADAPTER_CONFIG

INERT = ("auto_mapping", "eva_config", "inference_mode", "megatron_core", "peft_version", "qalora_group_size")
"""Settings that change no loaded model, unless another setting that is refused enables them."""
ALL_LINEAR = "all-linear"
Rank = Annotated[int, msgspec.Meta(gt=0)]
Alpha = Annotated[float, msgspec.Meta(gt=0, lt=1e30)]


class AdapterConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings that Muster implements, with the values that it accepts."""

    peft_type: Literal["LORA"] = "LORA"
    task_type: Literal["CAUSAL_LM"] = "CAUSAL_LM"
    base_model_name_or_path: str = ""
    revision: str | None = None
    r: Rank = 8
    lora_alpha: Alpha = 8.0
    rank_pattern: dict[str, Rank] = {}
    alpha_pattern: dict[str, Alpha] = {}
    use_rslora: bool = False
    lora_dropout: Annotated[float, msgspec.Meta(ge=0, lt=1)] = 0.0
    init_lora_weights: bool | Literal["gaussian", "eva", "orthogonal", "nora"] = True
    """With the other methods, such as PiSSA, peft changes the base's weights when it loads the adapter."""
    bias: Literal["none", "all", "lora_only"] = "none"
    """Trained biases are refused as tensors, so any value works for a model without biases."""
    target_modules: str | list[str] = []
    exclude_modules: str | list[str] = []
    layers_to_transform: int | list[int] = []
    layers_pattern: str | list[str] = []
    target_parameters: list[str] = []
    modules_to_save: list[str] = []
    ensure_weight_tying: bool = False

    def __post_init__(self) -> None:
        """Compile the regular expressions, so that an invalid one is refused with its setting."""
        selectors = [each for each in (self.target_modules, self.exclude_modules) if isinstance(each, str)]
        for pattern in (*selectors, *self.rank_pattern, *self.alpha_pattern, *_as_list(self.layers_pattern)):
            try:
                re.compile(f"({pattern})")
            except re.error as error:
                raise ValueError(error) from error

    def find_rank(self, name: str) -> int:
        """Return the rank of a module or a targeted parameter."""
        return int(_look_up(self.rank_pattern, name, self.r))

    def find_scale(self, name: str) -> float:
        """Return the factor of the product B A."""
        rank = self.find_rank(name)
        return _look_up(self.alpha_pattern, name, self.lora_alpha) / (math.sqrt(rank) if self.use_rslora else rank)

    def find_saved_module(self, name: str) -> str | None:
        """Return the outermost module in `modules_to_save` that contains a weight."""
        parents = (name[: match.start()] for match in re.finditer(r"\.", name))
        return next((module for module in parents if _is_selected(self.modules_to_save, module)), None)

    def targets_module(self, module: str) -> bool:
        """Return whether a projection, the embedding or the output head has LoRA factors."""
        if _is_selected(self.exclude_modules, module) or self.find_saved_module(f"{module}.weight"):
            return False
        if self.target_modules == ALL_LINEAR:
            return not module.endswith(("embed_tokens", "lm_head", "pos_embed"))
        is_named = isinstance(self.target_modules, list) and module in self.target_modules
        return is_named or (_is_selected(self.target_modules, module) and self._transforms_layer(module))

    def targets_parameter(self, name: str) -> bool:
        """Return whether a router or a stack of experts has LoRA factors."""
        return _is_selected(self.target_parameters, name)

    def _transforms_layer(self, module: str) -> bool:
        layers = _as_list(self.layers_to_transform)
        if not layers:
            return True
        patterns = _as_list(self.layers_pattern or "[^.]*")
        matches = (re.search(rf"(^|\.)({pattern})\.(?P<layer>\d+)\.", module) for pattern in patterns)
        return next((int(match["layer"]) in layers for match in matches if match), False)


def read_adapter_config(folder: Path) -> AdapterConfig:
    """Return an adapter's settings. Raises ProgramError for one that is not implemented, unless it is turned off."""
    given = read_json(folder / ADAPTER_CONFIG)
    settings = {name: value for name, value in given.items() if not _is_without_effect(name, value)}
    for name, value in ({"peft_type": None} | settings).items():
        try:
            msgspec.convert({name: value}, AdapterConfig)
        except msgspec.ValidationError as error:
            raise ProgramError(Reason.of("adapter_setting", name=name, value=reprlib.repr(value))) from error
    return msgspec.convert(settings, AdapterConfig)


def read_json(path: Path) -> dict[str, Any]:
    """Return the object in a JSON file. Raises ProgramError."""
    try:
        return {**json.loads(path.read_bytes())}
    except (OSError, ValueError, TypeError) as error:
        raise ProgramError(Reason.of("text_unreadable", file=path.name, why=error)) from error


def _is_without_effect(name: str, value: Any) -> bool:
    """Return whether a setting is inert or unset. peft saves each of its variants, as null or false if it is off."""
    is_off = value is False or value in ({}, [])
    is_unused_variant = is_off and name not in AdapterConfig.__struct_fields__
    return name in INERT or value is None or is_unused_variant


def _is_selected(selector: str | list[str], name: str) -> bool:
    """Return whether a name matches a regular expression, or ends in one of a list of names."""
    if isinstance(selector, str):
        return re.fullmatch(selector, name) is not None
    return any(f".{name}".endswith(f".{suffix}") for suffix in selector)


def _look_up(patterns: Mapping[str, float], name: str, default: float) -> float:
    return next((value for key, value in patterns.items() if re.fullmatch(rf"(.*\.)?({key})", name)), default)


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
