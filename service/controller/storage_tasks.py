"""Storage requests of the controller, run in the background so that the reconcile loop never waits for an object store.

The loop polls for a result. If it is not ready, the job is skipped, and reconciled again when the task finishes.
"""

from collections.abc import Callable, Hashable
from concurrent.futures import Executor, Future
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any, TypeVar

Result = TypeVar("Result")


class StoragePending(Exception):
    """The result is not ready. This is not a failure."""


class InlineExecutor(Executor):
    """Runs a task in the calling thread. For a folder, that is faster than another iteration of the loop."""

    def submit(self, task: Callable[..., Result], /, *args: Any, **options: Any) -> Future[Result]:
        """Run the task on the calling thread, and return a completed future."""
        future: Future[Result] = Future()
        try:
            future.set_result(task(*args, **options))
        except Exception as error:  # noqa: BLE001 - `result()` raises it to the caller
            future.set_exception(error)
        return future


@dataclass(frozen=True, slots=True)
class Task:
    """A request, and the state of its job when it began."""

    version: Hashable
    future: Future[Any]


class StorageTasks:
    """At most one running task per job and name."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self._tasks: dict[str, dict[str, Task]] = {}
        self._finished: SimpleQueue[str] = SimpleQueue()

    def poll(self, job: str, name: str, version: Hashable, run: Callable[[], Result]) -> Result:
        """Return or raise the outcome of `run`, once. Raise StoragePending while it is running.

        The outcome of a task that began with another `version` is outdated, so the task is repeated.
        """
        tasks = self._tasks.setdefault(job, {})
        task = tasks.get(name)
        is_outdated = task is not None and task.version != version and task.future.done()
        if task is None or is_outdated:
            task = Task(version, self.executor.submit(run))
            tasks[name] = task
            if not task.future.done():
                task.future.add_done_callback(lambda _: self._finished.put(job))
                raise StoragePending
        if task.version != version or not task.future.done():
            raise StoragePending
        result: Result = tasks.pop(name).future.result()
        return result

    def take_finished(self) -> set[str]:
        """Return the jobs with a task that has finished since the last call."""
        return {self._finished.get() for _ in range(self._finished.qsize())}

    def forget(self, job: str) -> None:
        """Discard the tasks of a job that has ended."""
        self._tasks.pop(job, None)
