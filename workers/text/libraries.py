"""Lazy imports of libraries that a job's own Python environment may lack."""

import importlib
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason


def import_library(name: str) -> Any:
    """Import a module. Raise ProgramError with the package to install if that fails."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ProgramError(Reason.of("text_library", package=name.partition(".")[0], why=error)) from error
