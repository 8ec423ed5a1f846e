"""Detection of errors that a dataset catches in the prefetching worker, by tracing the user's functions.

Many datasets return another sample after any error. The fork itself can cause one, since an event loop, a database
connection or a thread of the rank does not work in the worker. The rank therefore repeats such a read.

Tracing slows Python down, but any read may be the first to call a handler. A worker that is too slow fails its trial.
"""

import dis
import os
import sys
from collections.abc import Callable
from functools import cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any

from workers.common.error_text import OWN_FOLDER

CONTROL_FLOW = LookupError, AttributeError, StopIteration, StopAsyncIteration, GeneratorExit
"""Errors that ordinary code catches in every read."""
LIBRARY_FOLDERS = OWN_FOLDER, f"{os.path.dirname(os.__file__)}/", "<frozen"
Tracer = Callable[[FrameType, str, Any], Any]


class CaughtErrors:
    """Traces the calling thread."""

    def __init__(self) -> None:
        self._has_error = False
        sys.settrace(self._trace_call)

    def end_read(self) -> bool:
        """Return whether the latest read has met an error in a function that may catch it."""
        has_error = self._has_error
        self._has_error = False
        return has_error

    def _trace_call(self, frame: FrameType, event: str, argument: Any) -> Tracer | None:
        code = frame.f_code
        if not code.co_exceptiontable or not _has_user_handler(code):  # hashing a code object is slow
            return None
        frame.f_trace_lines = False
        return self._trace_error

    def _trace_error(self, frame: FrameType, event: str, argument: Any) -> Tracer:
        self._has_error |= event == "exception" and not issubclass(argument[0], CONTROL_FLOW)
        return self._trace_error


@cache
def _has_user_handler(code: CodeType) -> bool:
    """Return whether a function is the user's, and has a handler other than that of a `with` statement."""
    if code.co_filename.startswith(LIBRARY_FOLDERS) or "-packages/" in code.co_filename:
        return False
    names = (instruction.opname for instruction in dis.get_instructions(code))
    return any(first == "PUSH_EXC_INFO" and second != "WITH_EXCEPT_START" for first, second in pairwise(names))
