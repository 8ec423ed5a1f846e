"""The activity page: a memory-mapped file in which a rank publishes its current activity and step.

The host can read it at any time, even if the rank hangs or has died. It links the page's path to a file in its own
memory, because a write to a mapped file on a full or read-only disk would kill the rank with SIGBUS.
"""

import mmap
import os
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from pathlib import Path

PAGE = struct.Struct("<BxxxIQ")
"""The activity, the progress counter and the step. Every `enter` increments the counter, so every pass does."""
DEVICE_WAIT = struct.Struct("<Q")
"""Follows PAGE. The sequence number of the rank's oldest unfinished wait for its own device, or 0."""
PAGE_BYTES = PAGE.size + DEVICE_WAIT.size
MEMORY_FILE = "muster-activity"
SCRIPT_PHASE = "script"
"""The `Stuck.phase` of a script that publishes no activity: in its setup, a custom loop or dataset sink mode."""


class Activity(IntEnum):
    """The activities within a step. Their timeouts are in workers/host/hang_rules.py."""

    IDLE = 0
    """Between two steps, or before the first."""
    FETCH = 1
    """Loading a micro-batch."""
    COMPUTE = 2
    """Running the forward and backward passes."""
    SEND = 3
    """Exchanging partial sums or activations. A rank stays here if a peer hangs."""
    GATHER = 4
    """All-gathering the reduced gradients."""
    APPLY = 5
    """Updating the weights."""
    EVALUATE = 6
    """Running an evaluation."""
    SAVE = 7
    """Beginning a checkpoint, or waiting until one is written."""
    COMPILE = 8
    """Computing a micro-batch with new shapes, which triggers graph compilation."""
    ROLLOUT = 9
    """Generating completions, or waiting for their rewards. Each `advance` counts as a computation of its own."""


@contextmanager
def provide_page(path: Path) -> Iterator[None]:
    """Link a path to an empty page in this process's memory, until the context exits."""
    with open(os.memfd_create(MEMORY_FILE), "r+b") as file:
        file.truncate(PAGE_BYTES)
        path.unlink(missing_ok=True)
        with suppress(PermissionError):  # the file system has no symbolic links, so the rank creates a file
            path.symlink_to(f"/proc/{os.getpid()}/fd/{file.fileno()}")
        try:
            yield
        finally:
            with suppress(OSError):  # the disk is read-only, or the folder is gone
                path.unlink()


def _map_page(path: Path) -> mmap.mmap:
    """Map the page that the host provides, or else a new file."""
    with suppress(OSError), path.open("r+b") as file:
        # The descriptor in an outdated link may belong to another file by now.
        if not path.is_symlink() or os.readlink(f"/proc/self/fd/{file.fileno()}").startswith(f"/memfd:{MEMORY_FILE}"):
            return _map_zeros(file.fileno())
    path.unlink(missing_ok=True)
    with path.open("x+b") as file:
        return _map_zeros(file.fileno())


def _map_zeros(file: int) -> mmap.mmap:
    os.pwrite(file, bytes(PAGE_BYTES), 0)  # allocates the block; a sparse file would fault on a full disk
    return mmap.mmap(file, PAGE_BYTES)


class ActivityPage:
    """The page of one rank: `enter` writes it, `read_page` reads it from another process."""

    def __init__(self, path: Path) -> None:
        self._map = _map_page(path)
        self.on_change: Callable[[Activity], None] | None = None
        """Called on each activity change while a profile is being recorded."""
        self._lock = threading.Lock()
        self._progress = 0
        self._wait_count = 0
        self._device_waits: set[int] = set()

    def enter(self, phase: Activity, step: int) -> None:
        """Publish the current activity and step index."""
        self._progress = (self._progress + 1) & 0xFFFFFFFF
        PAGE.pack_into(self._map, 0, phase, self._progress, step)
        if self.on_change is not None:
            self.on_change(phase)

    def advance(self) -> None:
        """Publish progress within the current activity."""
        phase, _, step = PAGE.unpack_from(self._map)
        self._progress = (self._progress + 1) & 0xFFFFFFFF
        PAGE.pack_into(self._map, 0, phase, self._progress, step)

    @contextmanager
    def within(self, phase: Activity) -> Iterator[None]:
        """Publish a nested activity, and restore the previous one on exit."""
        before, _, step = PAGE.unpack_from(self._map)
        self.enter(phase, step)
        try:
            yield
        finally:
            self.enter(Activity(before), step)

    @contextmanager
    def awaiting_device(self) -> Iterator[None]:
        """Publish that a thread waits for this rank's device, whatever the activity."""
        with self._lock:
            self._wait_count += 1
            number = self._wait_count
            self._device_waits.add(number)
            self._publish_device_wait()
        try:
            yield
        finally:
            with self._lock:
                self._device_waits.remove(number)
                self._publish_device_wait()

    def _publish_device_wait(self) -> None:
        DEVICE_WAIT.pack_into(self._map, PAGE.size, min(self._device_waits, default=0))


def read_page(path: Path) -> tuple[Activity, int, int]:
    """Return the last published activity, step index and progress counter, or (IDLE, 0, 0) without a page."""
    try:
        code, progress, step = PAGE.unpack_from(path.read_bytes())
    except (OSError, struct.error):
        return Activity.IDLE, 0, 0
    return Activity(code), step, progress


def read_device_wait(path: Path) -> int:
    """Return the sequence number of the rank's oldest unfinished wait for its device, or 0 if there is none."""
    try:
        return int(DEVICE_WAIT.unpack_from(path.read_bytes(), PAGE.size)[0])
    except (OSError, struct.error):
        return 0
