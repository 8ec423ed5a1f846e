"""Workaround for an abort after a failed compilation, by waiting for the threads that analyze run-time branches.

MindSpore's compiler starts a detached thread for each branch on a tensor's value. A thread reports its end before it
drops its references to the graph. If the compiler has cleaned up by then, which it does at once after an error, the
thread frees the graph's Python lists without the GIL, and Python aborts. Waiting after the error is too late, because
MindSpore cleans up and compiles a second time before it raises.

MindSpore's `SINGLE_EVAL` setting avoids the threads, but selects another inference algorithm for the whole process,
which could change graphs and hashes.
"""

import ctypes
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache

from workers.compute.internals.guards import BRANCH_THREADS
from workers.compute.internals.linking import Region, find_slots, list_regions, open_loaded, write_slot

LIBRARY = "libmindspore_frontend.so"
END_OF_THREAD = b"_ZN9mindspore16ClearThreadLocalEv"
"""Each thread calls this just before it reports its end."""
START_OF_CLEANUP = b"_ZN9mindspore8abstract15AnalysisContext12ClearContextEv"
"""The compiler calls this before it drops its own references, whether or not it has failed."""
EXIT_TIMEOUT_SECONDS = 10
POLL_SECONDS = 0.001
Procedure = ctypes.PYFUNCTYPE(None)
"""A C function without arguments or a result. Python keeps the GIL while it calls one."""


@contextmanager
def joining_branch_threads() -> Iterator[None]:
    """Make a compilation within the context wait for its threads before it cleans up. The graph is unaffected."""
    threads: list[int] = []
    lock = threading.Lock()  # an error ends all threads at once

    def note_thread() -> None:
        with lock:
            # Graphs without branches get no callback in the main thread, where it would discard a KeyboardInterrupt.
            if not threads:
                hooks.enter_context(calling_before(START_OF_CLEANUP, lambda: _wait_for_exit(threads)))
            threads.append(threading.get_native_id())

    with ExitStack() as hooks:
        with suppress(OSError):  # the operating system may forbid the rebinding
            if can_join_threads():
                hooks.enter_context(calling_before(END_OF_THREAD, note_thread))
        yield


def can_join_threads() -> bool:
    """Return whether this release of MindSpore calls the functions that the workaround intercepts."""
    return BRANCH_THREADS.is_met() and all(map(_find_import, (END_OF_THREAD, START_OF_CLEANUP)))


@contextmanager
def calling_before(symbol: bytes, hook: Callable[[], None]) -> Iterator[None]:
    """Run `hook` before each of the compiler's calls of a `Procedure`.

    The rebinding is temporary, because a call after the interpreter's shutdown would crash.
    """
    ((slot, original, regions),) = _find_import(symbol)

    def call() -> None:
        try:
            hook()
        finally:
            original()

    callback = Procedure(call)
    previous = ctypes.c_void_p(ctypes.c_void_p.from_address(slot).value)
    write_slot(slot, ctypes.cast(callback, ctypes.c_void_p), regions)
    try:
        yield
    finally:
        write_slot(slot, previous, regions)


@cache
def _find_import(symbol: bytes) -> list[tuple[int, Callable[[], None], list[Region]]]:
    """Return the compiler's slot for a function, the function, and the compiler's mappings, if it has such a slot."""
    regions = list_regions(LIBRARY)
    libraries = map(open_loaded, {region.path for region in regions})
    name = symbol.decode()
    return [(slot, Procedure((name, item)), regions) for item in libraries for slot in find_slots(item, symbol)]


def _wait_for_exit(threads: Sequence[int]) -> None:
    """Poll, because a detached thread cannot be joined. Sleeping releases the GIL, which some destructors take."""
    deadline = time.monotonic() + EXIT_TIMEOUT_SECONDS
    for thread in set(threads) - {threading.get_native_id()}:
        while os.path.exists(f"/proc/self/task/{thread}") and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
