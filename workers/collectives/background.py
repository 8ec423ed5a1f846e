"""The communication thread, which runs collectives while the training thread computes."""

import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor


class CommunicationThread:
    """Runs collectives in order until one fails. The thread starts with the first of them."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(1, "muster-communication")
        self._thread: int | None = None
        self._latest: Future[None] | None = None
        self._error: Exception | None = None
        self._joined_at = math.inf

    def submit(self, collective: Callable[[], None]) -> None:
        """Queue a collective."""
        self._latest = self._executor.submit(self._run, collective)

    def join(self) -> None:
        """Wait for the queued collectives, and raise the error if one failed."""
        if self._latest is not None:
            self._joined_at = time.perf_counter()
            self._latest.result()
            self._joined_at = math.inf
        self.raise_error()

    def raise_error(self) -> None:
        """Raise the error of a failed collective, if any."""
        if self._error is not None:
            raise self._error

    def get_exposed_seconds(self, began: float) -> float:
        """Return how much of the calling thread's time since `began` has blocked the training thread."""
        if threading.get_ident() == self._thread:
            began = max(began, self._joined_at)
        return max(0.0, time.perf_counter() - began)

    def close(self) -> None:
        """Cancel the queued collectives and wait for the running one, so that their buffers can be reused."""
        self._executor.shutdown(cancel_futures=True)
        self._error = None  # its traceback refers to the buffers

    def _run(self, collective: Callable[[], None]) -> None:
        self._thread = threading.get_ident()
        if self._error is None:
            try:
                collective()
            except Exception as error:  # noqa: BLE001 - the training thread raises it
                self._error = error
