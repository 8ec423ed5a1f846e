"""The registry of model families."""

from collections.abc import Mapping
from importlib import import_module
from typing import Any

from ..options import require_choice
from ..settings import Params
from .config import Config, expand_overrides
from .family import Family

MODULES = (
    "llama",
    "qwen2",
    "qwen3",
)
"""The modules of this package that define a `FAMILY`."""
FAMILIES: dict[str, Family] = {
    family.model_type: family for family in (import_module(f".{name}", __name__).FAMILY for name in MODULES)
}


def read_config(given: Mapping[str, Any], params: Params) -> tuple[Family, Config]:
    """Return the family and configuration of a config.json. Raises ValueError for anything unsupported."""
    config = {**given, **expand_overrides(given, params.config)}
    require_choice("config.json: model_type", config.get("model_type"), list(FAMILIES))
    family = FAMILIES[config["model_type"]]
    return family, family.parse(config, params)
