"""The peak memory of a group of processes, as the sum of their proportional set sizes (PSS).

PSS divides each page among the processes that map it, so the sum counts a shared page once. The kernel keeps no peak of
it, so it is sampled, and a peak that is shorter than POLL_SECONDS may be missed.
"""

import math
import os
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import TypeVar

import psutil

from service.settings import service_mark
from workers.common.wire.forks import INSTALLATION
from workers.memory.system import drop_library_pages, read_counters

Value = TypeVar("Value")
POLL_SECONDS = 0.05
REFRESH_SECONDS = 2.0
"""The longest time between two readings of the PSS, which grows without the RSS when a forked process writes a page."""
RESOLUTION = 0.005
"""The relative growth beyond the peak that causes another reading."""
GONE = (FileNotFoundError, ProcessLookupError, psutil.NoSuchProcess)


class MemorySampler:
    """Tracks the descendants of this process, and the processes of the installation in `home` with theirs."""

    def __init__(self, home: Path | None = None) -> None:
        self.peak_bytes = 0
        self._home = home
        self._members = {os.getpid()}
        self._parents = dict[int, int]()
        self._shared_bytes = 0
        """The excess of the RSS over the PSS at the last reading."""
        self._read_at = -math.inf

    def sample(self) -> None:
        """Update the peak. Reading the PSS slows the processes down, so the cheaper RSS decides when it is due."""
        pids = self.list_members()
        resident = sum_bytes(pids, lambda pid: psutil.Process(pid).memory_info().rss)
        may_be_peak = resident - self._shared_bytes > (1 + RESOLUTION) * self.peak_bytes
        if may_be_peak or time.monotonic() - self._read_at >= REFRESH_SECONDS:
            proportional = sum_bytes(pids, lambda pid: read_counters(Path(f"/proc/{pid}/smaps_rollup")).get("Pss", 0))
            self.peak_bytes = max(self.peak_bytes, proportional)
            self._shared_bytes = resident - proportional
            self._read_at = time.monotonic()

    def list_members(self) -> set[int]:
        """Return the live members, without this process. An orphan remains a member."""
        live = set(psutil.pids())
        self._parents = {pid: parent for pid, parent in self._parents.items() if pid in live}
        for pid in live - self._parents.keys():
            with suppress(*GONE, psutil.AccessDenied):
                process = psutil.Process(pid)
                self._parents[pid] = process.ppid()
                if self._home and is_of_installation(process, self._home):
                    self._members.add(pid)
        while children := {pid for pid, parent in self._parents.items() if parent in self._members} - self._members:
            self._members |= children
        self._members &= live
        return self._members - {os.getpid()}


def is_of_installation(process: psutil.Process, home: Path) -> bool:
    """Recognize the daemons too: a fork server by its environment, and the supervisor by its command line."""
    return process.environ().get(INSTALLATION) == service_mark(home) or str(home.resolve()) in process.cmdline()


def sum_bytes(pids: Iterable[int], read: Callable[[int], int]) -> int:
    """Return the sum of a size over the processes that still exist."""
    total = 0
    for pid in pids:
        with suppress(*GONE):
            total += read(pid)
    return total


def watch_memory(work: Callable[[], Value], home: Path | None = None) -> tuple[Value, int]:
    """Call `work`. Return its value, and the peak bytes of the processes that a MemorySampler tracks."""
    drop_library_pages()  # or this process would take a share of the libraries that the others map
    sampler = MemorySampler(home)
    is_over = Event()

    def sample_until_over() -> None:
        while not is_over.wait(POLL_SECONDS):
            sampler.sample()

    with ThreadPoolExecutor(1) as pool:
        sampling = pool.submit(sample_until_over)
        try:
            value = work()
        finally:
            is_over.set()
    sampling.result()
    return value, sampler.peak_bytes
