"""Error handling for user code that runs on data which Muster has made up, and on which a correct program may fail."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from workers.common.error_text import parse_graph_error, summarize
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.faults import raise_if_fault

VALUE_ERRORS = ArithmeticError, AssertionError, IndexError, RuntimeError, ValueError
"""The errors that other values of the same shape and type can cause."""
T = TypeVar("T")
log = logging.getLogger(__name__)


def run_trial(run: Callable[[], T]) -> T | None:
    """Return the result of an optional trial, or None if it fails."""
    try:
        return run()
    except Exception as error:  # user code may raise anything; its own errors also occur on the real data
        raise_if_fault(error)
        log.debug("the program does not run on the data of a trial", exc_info=True)
        return None


@contextmanager
def naming_trial(reason: Reason) -> Iterator[None]:
    """Enclose a trial that cannot be skipped. If its values may have caused an error, raise `reason`, unless empty."""
    try:
        yield
    except VALUE_ERRORS as error:
        raise_if_fault(error)
        is_about_code = "shape" in summarize(str(error)) or parse_graph_error(str(error))
        if not reason or is_about_code:
            raise
        raise ProgramError(reason) from error
