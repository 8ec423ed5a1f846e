"""The end of a script as the interpreter performs it: join its threads, run its exit handlers and close its files.

A rank leaves with `os._exit`, which does none of these. A plain script's rank runs the interpreter's own procedure. An
elastic script's rank still needs MindSpore and its own threads afterwards, so it records what the script has started.
"""

import atexit
import functools
import math
import multiprocessing
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing.process import BaseProcess
from typing import Any

from workers.snapshot.streams import OPEN_STREAMS

SHARED_PACKAGES = "mindspore", "multiprocessing", "weakref", "logging", __name__.partition(".")[0]
"""Their exit handlers release what the rank still uses, even if the script was the first to import them."""


def end_script() -> None:
    """End a script that has the process to itself, but stay alive to report the outcome."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    OPEN_STREAMS.finish()


class ScriptEnding:
    """The threads, processes, executors and exit handlers of a script that shares its process with a rank."""

    def __init__(self) -> None:
        self._threads = weakref.WeakSet[threading.Thread]()
        self._executors = weakref.WeakSet[Executor]()
        self._processes = weakref.WeakSet[BaseProcess]()
        self._handlers: list[tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]] = []

    def install(self) -> None:
        """Record from now on what the calling thread and its descendants start."""
        self._threads.add(threading.current_thread())
        vars(threading.current_thread())["_daemonic"] = False  # new threads inherit this, as from a main thread
        self._record_calls(threading.Thread, "start", self._threads)
        self._record_calls(BaseProcess, "start", self._processes)
        self._record_calls(ThreadPoolExecutor, "__init__", self._executors)
        self._record_calls(ProcessPoolExecutor, "__init__", self._executors)
        register = atexit.register
        unregister = atexit.unregister

        def record_handler(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            is_shared = str(getattr(function, "__module__", "")).partition(".")[0] in SHARED_PACKAGES
            if is_shared or threading.current_thread() not in self._threads:
                return register(function, *args, **kwargs)
            self._handlers.append((function, args, kwargs))
            return function

        def forget_handler(function: Callable[..., Any], /) -> None:
            self._handlers[:] = [each for each in self._handlers if each[0] != function]
            unregister(function)

        vars(atexit).update(register=record_handler, unregister=forget_handler)

    def _record_calls(self, kind: type, name: str, recorded: weakref.WeakSet[Any]) -> None:
        method = getattr(kind, name)

        @functools.wraps(method)
        def record(item: Any, /, *args: Any, **kwargs: Any) -> Any:
            if threading.current_thread() in self._threads:
                recorded.add(item)
            return method(item, *args, **kwargs)

        setattr(kind, name, record)

    def run(self, objects: Iterable[Any], timeout: float = math.inf) -> None:
        """End the script in its own thread, and wait at most `timeout` seconds for its threads and processes.

        `objects` are those that the rank keeps alive, whose files Python would have closed by now.
        """
        deadline = time.monotonic() + timeout
        # A thread may wait for the end of the main thread, which is the rank's.
        vars(threading.main_thread()).update(is_alive=lambda: False, join=lambda timeout=None: None)
        for executor in [*self._executors]:
            executor.shutdown(wait=False)
        _join_all(lambda: [each for each in threading.enumerate() if each in self._threads], deadline)
        while self._handlers:
            function, args, kwargs = self._handlers.pop()
            try:
                function(*args, **kwargs)
            except BaseException:  # noqa: BLE001 - the interpreter prints it and continues
                traceback.print_exc()
        _join_all(lambda: [each for each in multiprocessing.active_children() if each in self._processes], deadline)
        OPEN_STREAMS.finish(objects)


def _join_all(list_running: Callable[[], list[Any]], deadline: float) -> None:
    """Wait for the threads or processes that are no daemons, including those that they start meanwhile."""
    while time.monotonic() < deadline:
        running = [each for each in list_running() if not each.daemon and each is not threading.current_thread()]
        if not running:
            return
        running[0].join(1)
