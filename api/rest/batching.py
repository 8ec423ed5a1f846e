"""Request coalescing: concurrent lookups share one database query, which runs outside the event loop."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Generic, TypeVar

from starlette.concurrency import run_in_threadpool

T = TypeVar("T")


class BatchedLookup(Generic[T]):
    """Batches lookups by key. Those that arrive during a query are served by the next query, so none is stale."""

    def __init__(self, query: Callable[[Sequence[str]], Mapping[str, T]]) -> None:
        self._query = query
        # By event loop, because a future belongs to one and an application can be served from several.
        self._pending: dict[asyncio.AbstractEventLoop, dict[str, asyncio.Future[T | None]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def get(self, key: str) -> T | None:
        """Return the key's value, read after this call began, or None. Raises the query's exception."""
        loop = asyncio.get_running_loop()
        if loop not in self._pending:
            self._pending[loop] = {}
            task = loop.create_task(self._run_queries(loop))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        future = self._pending[loop].setdefault(key, loop.create_future())
        return await asyncio.shield(future)  # a disconnect must not cancel the shared future

    async def _run_queries(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            while batch := self._pending[loop]:
                self._pending[loop] = {}
                (values,) = await asyncio.gather(run_in_threadpool(self._query, list(batch)), return_exceptions=True)
                for key, future in batch.items():
                    if isinstance(values, BaseException):
                        future.set_exception(values)
                    else:
                        future.set_result(values.get(key))
        finally:
            del self._pending[loop]
