"""Concurrency for storage requests, in daemon threads, so that a stalled store never delays a process's exit."""

import contextlib
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor, Future, wait
from typing import Any, TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")
POLL_SECONDS = 0.05


class DaemonExecutor(Executor):
    """Runs each task in a daemon thread of its own."""

    def submit(self, task: Callable[..., Result], /, *args: Any, **options: Any) -> Future[Result]:
        """Run the task on a new daemon thread, which cannot block the exit of the process."""
        future: Future[Result] = Future()

        def run() -> None:
            try:
                future.set_result(task(*args, **options))
            except BaseException as error:  # noqa: BLE001 - `result()` raises it, also a panic of the Rust client
                future.set_exception(error)

        threading.Thread(target=run, name="storage", daemon=True).start()
        return future


def map_ahead(task: Callable[[Item], Result], items: Iterable[Item], concurrency: int) -> Iterator[Result]:
    """Yield the results in order, with at most `concurrency` tasks running or unread. No task outlives the call."""
    running: deque[Future[Result]] = deque()
    try:
        for item in items:
            running.append(DaemonExecutor().submit(task, item))
            if len(running) >= concurrency:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()
    finally:
        wait(running)  # they may write into the caller's buffer


class _ProducerFailed(Exception):
    """Raised in the consumer, to make it discard what it has received."""


def feed_consumer(consume: Callable[[Iterator[bytes]], Result], chunks: Iterable[bytes]) -> Result:
    """Run `consume` in another thread while this one produces `chunks`. An error of `chunks` takes precedence."""
    handoff: queue.Queue[bytes | _ProducerFailed | None] = queue.Queue(1)

    def receive() -> Iterator[bytes]:
        while (item := handoff.get()) is not None:
            if isinstance(item, _ProducerFailed):
                raise item
            yield item

    def send(item: bytes | _ProducerFailed | None) -> bool:
        while not consumer.done():
            with contextlib.suppress(queue.Full):
                handoff.put(item, timeout=POLL_SECONDS)
                return True
        return False

    consumer = DaemonExecutor().submit(consume, receive())
    try:
        for chunk in chunks:
            if not send(chunk):
                break
    except BaseException:
        send(_ProducerFailed())
        wait([consumer])
        raise
    send(None)
    return consumer.result()
