"""When did a job's ranks apply each step, by a clock outside of them?

The clock reads the ranks' phase pages, as any process of the node can. It must not ask the service for times.
"""

import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path

from benchmarks.service import Service
from service.settings import load_settings
from workers.host.process import folder_of
from workers.wire.activity import read_activity

EVERY = 0.0005
"""Seconds between two looks."""


def page_of(service: Service, job: str, host: int) -> Path:
    """Return the phase page of one rank."""
    return folder_of(load_settings(service.home).scratch, job, host) / "phase"


def newest_page(service: Service, job: str, host: int) -> Path:
    """Return the phase page of the rank that is ahead, of all that a host has had."""
    page = page_of(service, job, host)
    return max([page, *page.parent.glob("standby-*/phase")], key=lambda each: read_activity(each)[1])


class Watch:
    """Notes the moment at which all watched ranks have applied each further step."""

    def __init__(self, pages: Callable[[], Collection[Path]]) -> None:
        self._pages = pages
        self.times: dict[int, float] = {}
        """By step: seconds of `time.time()`."""
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def end(self) -> dict[int, float]:
        """Stop watching; return what was seen."""
        self._is_over.set()
        self._thread.join()
        return dict(self.times)

    def _run(self) -> None:
        newest = -1
        while not self._is_over.is_set():
            steps = [read_activity(page)[1] for page in self._pages()]
            # One that starts, or is behind until it has copied the state, does not count yet.
            near = [step for step in steps if step >= max(steps) - 1]
            if near and min(near) > newest:
                now = time.time()
                for step in range(max(newest, min(near) - 1) + 1, min(near) + 1):
                    self.times.setdefault(step, now)
                newest = min(near)
            time.sleep(EVERY)
