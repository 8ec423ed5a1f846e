"""Tokenization on a thread pool, with bounded look-ahead and results in input order.

The tokenizers library releases the GIL in its batch methods. Its own pool stays off: those threads never exit, and a
rank later forks its prefetch worker.
"""

import os
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from itertools import chain
from typing import TypeAlias, TypeVar

from workers.common.errors import ProgramError

T = TypeVar("T")
Task: TypeAlias = tuple[int, Iterable[T]]
"""The number of characters to tokenize, and a lazy iterable that does the work."""
MAX_THREADS = 16
"""One thread reads and parses the records, so more would wait for it, and each needs memory."""
BATCH_CHARACTERS = 1 << 15
MIN_TASK_CHARACTERS = 64
PARALLELISM_VARIABLE = "TOKENIZERS_PARALLELISM"


class OrderedPool(ThreadPoolExecutor):
    """Runs tasks in batches. With one thread, they run lazily on the caller's."""

    def __init__(self, threads: int) -> None:
        self.threads = min(threads, MAX_THREADS)
        super().__init__(self.threads, "tokenizer")

    def chain(self, tasks: Iterable[Task[T]]) -> Iterator[T]:
        """Yield the items of all tasks in order. A ProgramError of `tasks` is raised after the earlier items."""
        if self.threads == 1:
            yield from chain.from_iterable(items for _, items in tasks)
            return
        pending: deque[Future[list[T]]] = deque()
        batch: list[Iterable[T]] = []
        total = 0
        failure = None
        try:
            for size, items in tasks:
                batch.append(items)
                total += max(size, MIN_TASK_CHARACTERS)
                if total >= BATCH_CHARACTERS:
                    pending.append(self.submit(list, chain(*batch)))
                    batch = []
                    total = 0
                if len(pending) > 2 * self.threads:
                    yield from pending.popleft().result()
        except ProgramError as error:
            failure = error
        yield from chain(chain.from_iterable(future.result() for future in pending), *batch)
        if failure:
            raise failure


@contextmanager
def open_pool(threads: int) -> Iterator[OrderedPool]:
    """Turn the library's own pool off within the context, and join all threads on exit."""
    os.putenv(PARALLELISM_VARIABLE, "false")  # os.environ keeps the program's value
    try:
        with OrderedPool(threads) as pool:
            yield pool
    finally:
        if PARALLELISM_VARIABLE in os.environ:
            os.putenv(PARALLELISM_VARIABLE, os.environ[PARALLELISM_VARIABLE])
        else:
            os.unsetenv(PARALLELISM_VARIABLE)
