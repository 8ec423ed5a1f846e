"""Workaround for a segmentation fault when a pipeline of `mindspore.dataset` fails in a second thread.

MindSpore keeps a thread-local pointer to a task, which it sets only in the first thread that starts a pipeline. To
report an error, it follows the pointer of the reading thread. Threads that take turns can share that task, which is
never freed.
"""

import ctypes
from contextlib import suppress
from functools import cache
from pathlib import Path

from mindspore import _c_dataengine

from workers.compute.internals.guards import DATASET_THREADS
from workers.compute.internals.linking import open_loaded

TASK = "_ZN9mindspore7dataset7gMyTaskE"


class SharedDatasetTask:
    """The task of threads that never read pipelines at the same time."""

    def __init__(self) -> None:
        self._address: int | None = None

    def share(self) -> None:
        """Offer this thread's task to the others, or adopt theirs. Call it at the start and end of each turn."""
        if (library := _find_library()) is not None:
            pointer = ctypes.c_void_p.in_dll(library, TASK)  # dlsym returns the calling thread's variable
            self._address = pointer.value or self._address
            pointer.value = self._address


def can_share_task() -> bool:
    """Return whether this release of MindSpore has the pointer."""
    return _find_library() is not None


@cache
def _find_library() -> ctypes.CDLL | None:
    if DATASET_THREADS.is_met():
        with suppress(OSError, ValueError):
            library = open_loaded(Path(_c_dataengine.__file__))
            ctypes.c_void_p.in_dll(library, TASK)
            return library
    return None
