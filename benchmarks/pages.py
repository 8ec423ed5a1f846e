"""External step timing from the ranks' activity pages, independent of the times that the service reports."""

import os
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path

from benchmarks.service import Service
from service.settings import load_settings
from workers.common.wire.activity import read_page
from workers.host.process import folder_of
from workers.isolation.sandbox import find_sandbox

EVERY = 0.0005
"""Polling interval, in seconds."""


def page_of(service: Service, job: str, host: int) -> Path:
    """Return the path of a rank's activity page."""
    node = (settings := load_settings(service.home)).node_isolation
    scratch = find_sandbox(node, "default").files / "scratch" if node else settings.scratch
    return folder_of(scratch, job, host) / "phase"


def newest_page(page: Path) -> Path:
    """Return the activity page of a host's most advanced rank process, given that of its first one."""
    # This runs in every poll, on the ranks' cores, so it avoids the cost of `glob`.
    standbys = [page.parent / name / page.name for name in os.listdir(page.parent) if name.startswith("standby-")]
    return max([page, *standbys], key=lambda each: read_page(each)[1]) if standbys else page


class Watch:
    """Background recorder of the time at which all watched ranks have applied each step."""

    def __init__(self, pages: Callable[[], Collection[Path]], interval: float = EVERY) -> None:
        self._pages = pages
        self._interval = interval
        self.times: dict[int, float] = {}
        """Unix time by step."""
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def end(self) -> dict[int, float]:
        """Stop recording and return the step times."""
        self._is_over.set()
        self._thread.join()
        return dict(self.times)

    def _run(self) -> None:
        newest = -1
        while not self._is_over.is_set():
            steps = [read_page(page)[1] for page in self._pages()]
            # Ignore ranks that are still starting or receiving state.
            near = [step for step in steps if step >= max(steps) - 1]
            if near and min(near) > newest:
                now = time.time()
                for step in range(max(newest, min(near) - 1) + 1, min(near) + 1):
                    self.times.setdefault(step, now)
                newest = min(near)
            time.sleep(self._interval)
