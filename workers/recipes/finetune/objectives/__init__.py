"""The registry of training objectives."""

from importlib import import_module

from ..options import require_choice
from ..settings import Params
from .objective import Objective

MODULES = (
    "sft",
    "dpo",
    "grpo",
    "distill",
)
"""The modules of this package that define an `OBJECTIVE`. Their names are the values of `--objective`."""
OBJECTIVES: dict[str, type[Objective]] = {name: import_module(f".{name}", __name__).OBJECTIVE for name in MODULES}


def select_objective(params: Params) -> Objective:
    """Return the job's objective. Raises ValueError if it is unknown, or does not support the other options."""
    require_choice("params.objective", params.objective, list(OBJECTIVES))
    return OBJECTIVES[params.objective](params)
