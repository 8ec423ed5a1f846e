"""Reporting of a rank's startup progress, such as compiling graphs or loading weights.

As with logging, any code may report progress, and the process installs one handler. Without a handler, reports are
dropped. Each report restarts the startup timeout, so report completed work only, never the passing of time.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal

import msgspec

from workers.common.messages.reason import Reason

Phase = Literal[
    "copying",
    "building",
    "hashing",
    "indexing",
    "tokenizing",
    "downloading",
    "compiling",
    "loading",
    "checking",
    "restoring",
]
BOUNDED = {
    "downloading": "progress_downloading",
    "tokenizing": "progress_tokenizing",
    "loading": "progress_loading",
    "restoring": "progress_restoring",
}
"""The message codes of phases that count bytes up to a total."""
OPEN_ENDED = {"copying": "progress_copying", "hashing": "progress_hashing", "indexing": "progress_indexing"}
"""The message codes of phases that count bytes without a total."""
MIN_INTERVAL_SECONDS = 0.2
"""Minimum interval between two reports of one phase."""


class Progress(msgspec.Struct, frozen=True):
    """What a starting rank is doing."""

    phase: str
    """A `Phase`. Later releases may add others."""
    done: int = 0
    """Bytes transferred, the number of the graph being compiled, or units of work in the other phases."""
    total: int = 0
    """Bytes to download, load or restore."""

    def describe(self) -> Reason:
        """Return the progress as a message."""
        done = -(-min(self.done, self.total) // 10**6)  # megabytes, rounded up
        total = -(-self.total // 10**6)
        match self.phase:
            case "building":
                return Reason.of("progress_building")
            case "downloading" if not total:  # some mirrors list no file sizes
                return Reason.of("progress_downloading_unsized", done=self.done // 10**6)
            case phase if phase in BOUNDED:
                return Reason.of(BOUNDED[phase], done=done, total=total)
            case phase if phase in OPEN_ENDED:
                return Reason.of(OPEN_ENDED[phase], done=self.done // 10**6)
            case "compiling":
                return Reason.of("progress_compiling", number=self.done)
            case "checking":
                return Reason.of("progress_checking")
            case _:
                return Reason(self.phase)


class ProgressReporter:
    """Tracks nested startup phases, and passes the innermost one to `handler`."""

    def __init__(self) -> None:
        self.handler: Callable[[Progress | None], None] = lambda progress: None
        self._current: Progress | None = None
        self._sent_at = 0.0
        self._lock = threading.Lock()

    @contextmanager
    def track(self, phase: Phase, total: int = 0, *, done: int = 0) -> Iterator[None]:
        """Report a phase, and return to the enclosing one on exit."""
        outer = self._current
        self._send(Progress(phase, done, total))
        try:
            yield
        finally:
            self._send(outer)

    def advance(self, phase: Phase, amount: int = 1) -> None:
        """Count completed work if `phase` is the current one. Thread-safe."""
        with self._lock:
            current = self._current
            if current is None or current.phase != phase:
                return
            self._current = Progress(phase, current.done + amount, current.total)
            if time.monotonic() - self._sent_at >= MIN_INTERVAL_SECONDS:
                self._send(self._current)

    def _send(self, progress: Progress | None) -> None:
        self._current = progress
        self._sent_at = time.monotonic()
        self.handler(progress)


STARTUP = ProgressReporter()
