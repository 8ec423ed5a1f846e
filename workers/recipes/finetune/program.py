"""The job's entry point. A rank imports it as a top-level module, from the job's own copy of this folder."""

from importlib import import_module
from pathlib import Path
from typing import Any

__path__ = [str(Path(__file__).parent)]  # makes this module the folder's package, so that relative imports work


def build(ctx: Any) -> Any:
    """Return the program that training.py builds."""
    return import_module(".training", __name__).build(ctx)
