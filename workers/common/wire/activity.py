"""The activity page: a memory-mapped file in which a rank publishes its current activity and step.

The host can read it at any time, even if the rank hangs or has died.
"""

import mmap
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from pathlib import Path

PAGE = struct.Struct("<BxxxxxxxQ")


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


class ActivityPage:
    """The page of one rank: `enter` writes it, `read_activity` reads it from another process."""

    def __init__(self, path: Path) -> None:
        with path.open("w+b") as file:
            file.truncate(PAGE.size)
            self._map = mmap.mmap(file.fileno(), PAGE.size)
        self.on_change: Callable[[Activity], None] | None = None
        """Called on each activity change while a profile is being recorded."""

    def enter(self, phase: Activity, step: int) -> None:
        """Publish the current activity and step index."""
        PAGE.pack_into(self._map, 0, phase, step)
        if self.on_change is not None:
            self.on_change(phase)

    @contextmanager
    def within(self, phase: Activity) -> Iterator[None]:
        """Publish a nested activity, and restore the previous one on exit."""
        before, step = PAGE.unpack_from(self._map)
        self.enter(phase, step)
        try:
            yield
        finally:
            self.enter(Activity(before), step)


def read_activity(path: Path) -> tuple[Activity, int]:
    """Return the last published activity and step index, or (IDLE, 0) if the page does not exist."""
    try:
        code, step = PAGE.unpack(path.read_bytes()[: PAGE.size])
    except (OSError, struct.error):
        return Activity.IDLE, 0
    return Activity(code), step
