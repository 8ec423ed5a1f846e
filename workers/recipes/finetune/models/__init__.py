"""The registry of model families."""

from collections.abc import Mapping
from dataclasses import replace
from importlib import import_module
from typing import Any

from ..options import OptionError, require, require_choice
from ..settings import Params, derive_teacher_params
from .config import Config
from .family import Family

MODULES = (
    "llama",
    "qwen2",
    "qwen3",
    "qwen3_moe",
    "qwen3_5",
    "qwen3_5_moe",
    "mistral",
    "gemma3",
    "deepseek_v3",
    "glm4",
    "glm4_moe",
    "glm4_moe_lite",
    "kimi_k2",
    "telechat3",
)
"""The modules of this package that define a `FAMILY`."""
FAMILIES: dict[str, Family] = {
    family.model_type: family for family in (import_module(f".{name}", __name__).FAMILY for name in MODULES)
}
WRAPPERS = {family.wrapper[0]: (family.model_type, family.wrapper[1]) for family in FAMILIES.values() if family.wrapper}
"""For each multimodal `model_type`, that of its language model, and its own architecture."""
OUTER_FIELDS = ("tie_word_embeddings", "quantization_config", "auto_map")
"""The fields of a multimodal config.json that also apply to its language model."""


def read_config(given: Mapping[str, Any], params: Params) -> tuple[Family, Config]:
    """Return the family and configuration of a config.json. Raises ValueError for anything unsupported."""
    text = _unwrap(given)
    family = _select_family(text, params)
    return family, family.parse({**text, **family.expand_overrides(text, params.config)}, params)


def read_teacher_config(given: Mapping[str, Any], params: Params) -> tuple[Family, Config]:
    """Like `read_config`, for the teacher of a job with these options."""
    try:
        return read_config(given, derive_teacher_params(params))
    except OptionError as error:
        raise OptionError(f"params.teacher: {error.args[0]}", *error.args[1:]) from error


def expand_overrides(given: Mapping[str, Any], params: Params) -> dict[str, Any]:
    """Return the top-level fields that `params.config` replaces in the exported config.json."""
    text = _unwrap(given)
    changes = _select_family(text, params).expand_overrides(text, params.config)
    if text is given or not changes:
        return changes
    return _select_outer_fields(changes) | {"text_config": given["text_config"] | changes}


def merge_config(given: Mapping[str, Any], params: Params) -> dict[str, Any]:
    """Return the config.json of the language model alone, with the overrides. Without `given`, they are all of it."""
    text = _unwrap(given or params.config)
    if not given:  # as overrides, the fields have their numbers converted, and their contradictions refused
        params = replace(params, config=text)
    family = _select_family(text, params)
    merged = {**text, **family.expand_overrides(text, params.config)}
    return merged | {"architectures": merged.get("architectures") or [family.architecture]}


def _select_family(given: Mapping[str, Any], params: Params) -> Family:
    nested = params.config.get("text_config")
    model_type = params.config.get("model_type", given.get("model_type"))
    require(nested is None, "params.config.text_config", nested, "its fields directly under params.config")
    text_type = f"{model_type}_text"
    expected = f"{text_type!r}: save the language model without its vision encoder"
    require(text_type not in FAMILIES, "config.json: model_type", model_type, expected)
    require_choice("config.json: model_type", model_type, [*FAMILIES, *WRAPPERS])
    return FAMILIES[model_type]


def _unwrap(given: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the configuration of the language model."""
    if str(given.get("model_type")) not in WRAPPERS:
        return given
    model_type, architecture = WRAPPERS[given["model_type"]]
    require_choice("config.json: architectures", given.get("architectures") or [architecture], [[architecture]])
    text = given.get("text_config")
    require(isinstance(text, dict), "config.json: text_config", text, "a mapping")
    return {**given["text_config"], **_select_outer_fields(given), "model_type": model_type, "architectures": None}


def _select_outer_fields(config: Mapping[str, Any]) -> dict[str, Any]:
    return {name: config[name] for name in OUTER_FIELDS if name in config}
