"""CPU and memory usage of a rank's process tree. For display only: no decision depends on it."""

import time

import psutil

from workers.common.wire.reports import Usage

MEASURE_SECONDS = 5.0
"""Sampling interval. Reading a large process's memory usage takes milliseconds."""


class Meter:
    """Periodically samples one process tree."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._at, self._spent = time.monotonic(), 0.0
        self._usage: Usage | None = None

    def sample(self) -> Usage | None:
        """Return the latest usage, or None before the first sample and after the process exits."""
        now = time.monotonic()
        if now - self._at < MEASURE_SECONDS:
            return self._usage
        try:
            spent, memory = _measured(psutil.Process(self._pid))
        except psutil.Error:
            return None
        # The total can drop when a child exits.
        cores = max(0.0, spent - self._spent) / (now - self._at)
        self._at, self._spent, self._usage = now, spent, Usage(cores, memory)
        return self._usage


def _measured(root: psutil.Process) -> tuple[float, int]:
    """Return a process tree's CPU seconds and proportional set size (PSS) in bytes."""
    seconds, memory = 0.0, 0
    for process in (root, *root.children(recursive=True)):
        times = process.cpu_times()
        seconds += times.user + times.system
        memory += process.memory_full_info().pss
    return seconds, memory
