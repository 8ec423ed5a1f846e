"""In which part of a step is a rank right now?

The rank writes it to a small file that is mapped into its memory. The host (or a benchmark) can read it at any time
without asking, also after the rank hangs or has died. It must not decide anything.
"""

import mmap
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from pathlib import Path

PAGE = struct.Struct("<BxxxxxxxQ")


class Activity(IntEnum):
    """The parts of a rank's work; for each of them its host has a time limit (hang_rules.py)."""

    IDLE = 0
    """Between two steps, or before the first."""
    FETCH = 1
    """Reading the samples of a shard."""
    COMPUTE = 2
    """Computing a shard's gradients."""
    SEND = 3
    """Giving its peers sums or activations, and waiting for theirs. If a peer hangs, the rank stays in this part."""
    GATHER = 4
    """Receiving the parts of the result that its peers added up."""
    APPLY = 5
    """Updating the weights."""
    EVALUATE = 6
    """Computing an evaluation's sums."""
    SAVE = 7
    """Copying the state for a checkpoint, or waiting for the checkpoint before."""
    COMPILE = 8
    """Computing a shard with new shapes, for which MindSpore compiles the graph first."""


class ActivityPage:
    """The page of one rank: `enter` writes it, `read_activity` reads it from another process."""

    def __init__(self, path: Path) -> None:
        with path.open("w+b") as file:
            file.truncate(PAGE.size)
            self._map = mmap.mmap(file.fileno(), PAGE.size)
        self.told: Callable[[Activity], None] | None = None
        """Called with each part that begins, while somebody records them."""

    def enter(self, phase: Activity, step: int) -> None:
        """Write that the rank is now in part `phase` of the step with index `step`."""
        PAGE.pack_into(self._map, 0, phase, step)
        if self.told is not None:
            self.told(phase)

    @contextmanager
    def within(self, phase: Activity) -> Iterator[None]:
        """Write that a part of the step is interrupted by another one, and then that it goes on."""
        before, step = PAGE.unpack_from(self._map)
        self.enter(phase, step)
        try:
            yield
        finally:
            self.enter(Activity(before), step)


def read_activity(path: Path) -> tuple[Activity, int]:
    """Return the part and the step index that the rank wrote last; IDLE and 0 if there is no page yet."""
    try:
        code, step = PAGE.unpack(path.read_bytes()[: PAGE.size])
    except (OSError, struct.error):
        return Activity.IDLE, 0
    return Activity(code), step
