"""Concurrent Ray calls as coroutines on one thread.

A blocking `ray.get` needs a thread per call. When a thousand hosts answer together, as after a failure, their threads
spend most of their time contending for the GIL.
"""

import asyncio
import atexit
import contextlib
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any

from ray.exceptions import GetTimeoutError


class CallLoop:
    """An event loop in a daemon thread. Its coroutines must not block."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        """The loop itself holds only weak references to them."""
        self._is_closed = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="calls", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # it runs before Ray's own handler, which must not overlap a call

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. Any thread may call this."""
        self._loop.call_soon_threadsafe(self._create_task, coroutine)

    def close(self) -> None:
        """Cancel all coroutines, and wait for the thread."""
        atexit.unregister(self.close)
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._is_closed.set)
            self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._is_closed.wait())

    def _create_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


async def await_result(call: Future[Any], timeout: float) -> Any:
    """Return or raise what `ray.get` would for the future of an object reference. A timeout does not cancel it."""
    loop = asyncio.get_running_loop()
    is_over = asyncio.Event()

    def wake(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(is_over.set)

    call.add_done_callback(wake)
    timer = loop.call_later(timeout, is_over.set)
    await is_over.wait()
    timer.cancel()
    if not call.done():
        raise GetTimeoutError(f"no answer within {timeout:g} s")
    return call.result()
