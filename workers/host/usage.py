"""How much of its node does a rank use now?

The cores and the memory of its whole process tree, for users to see; no decision depends on them. It must not judge.
"""

import time

import psutil

from workers.wire.reports import Usage

MEASURE_SECONDS = 5.0
"""How often to measure: reading the memory of a large process takes milliseconds."""


class Meter:
    """Measures one process tree, again and again."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._at, self._spent = time.monotonic(), 0.0
        self._usage: Usage | None = None

    def look(self) -> Usage | None:
        """Return what the tree uses, measured every few seconds; None before the first time, and after its end."""
        now = time.monotonic()
        if now - self._at < MEASURE_SECONDS:
            return self._usage
        try:
            spent, memory = _measured(psutil.Process(self._pid))
        except psutil.Error:
            return None
        # When a child has ended, its seconds are missing in the sum, which may go down.
        cores = max(0.0, spent - self._spent) / (now - self._at)
        self._at, self._spent, self._usage = now, spent, Usage(cores, memory)
        return self._usage


def _measured(root: psutil.Process) -> tuple[float, int]:
    """Return the CPU seconds and the bytes of a process tree. Of memory that n processes share each counts an nth."""
    seconds, memory = 0.0, 0
    for process in (root, *root.children(recursive=True)):
        times = process.cpu_times()
        seconds += times.user + times.system
        memory += process.memory_full_info().pss
    return seconds, memory
