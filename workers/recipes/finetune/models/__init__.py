"""The registry of model families."""

from collections.abc import Mapping
from importlib import import_module
from typing import Any

from ..options import require, require_choice
from ..settings import Params
from .config import Config
from .family import Family

MODULES = (
    "llama",
    "qwen2",
    "qwen3",
    "mistral",
    "gemma3",
)
"""The modules of this package that define a `FAMILY`."""
FAMILIES: dict[str, Family] = {
    family.model_type: family for family in (import_module(f".{name}", __name__).FAMILY for name in MODULES)
}


def read_config(given: Mapping[str, Any], params: Params) -> tuple[Family, Config]:
    """Return the family and configuration of a config.json. Raises ValueError for anything unsupported."""
    model_type = params.config.get("model_type", given.get("model_type"))
    text_type = f"{model_type}_text"
    expected = f"{text_type!r}: save the language model without its vision encoder"
    require(text_type not in FAMILIES, "config.json: model_type", model_type, expected)
    require_choice("config.json: model_type", model_type, list(FAMILIES))
    family = FAMILIES[model_type]
    return family, family.parse({**given, **family.expand_overrides(given, params.config)}, params)
