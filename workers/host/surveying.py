"""What do the cells of a host's program take, and how fast is the way to another node? Measured while the rank trains.

The cells are measured by another process (workers/profiling/cost_profile.py). What is found stays in the
job's storage, so that a job measures once. This file must not load MindSpore, or choose a layout.
"""

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from workers.collectives.links import Listener, listen
from workers.collectives.timing import time_link
from workers.errors import WorkerError
from workers.profiling.process import measure
from workers.storage.folder import open_storage
from workers.storage.lineage import survey_key
from workers.wire.costs import Survey
from workers.wire.protocol import Measure, Plan, Work, encode

Here = tuple[Work, Mapping[str, str], str]
"""The work with its code on this node, and the environment and Python of a process that does it."""


class Surveying:
    """What a host measures, one thing at a time. `told` gets what cells take, or why they could not be measured."""

    def __init__(self, work: Work, here: Callable[[], Here], told: Callable[[Survey | str], None]) -> None:
        self._work, self._here, self._told = work, here, told
        self._found: Survey | str | None = None
        self._paired: Plan | None = None
        """With whom it has measured the way last."""
        self._listener: Listener | None = None
        self._busy = threading.Lock()

    def listen(self) -> str:
        """Return the address at which another host reaches this one."""
        if self._work.listen and not self._work.script:
            self._listener = listen(self._work.listen)
        return "" if self._listener is None else self._listener.address

    def begin(self, asked: Measure) -> None:
        """Begin to measure what is asked for, unless that was done, or something is under way."""
        is_done = self._found is not None if asked.pair is None else asked.pair == self._paired
        if not is_done and self._busy.acquire(blocking=False):
            threading.Thread(target=self._measure, args=(asked.pair,), name="survey", daemon=True).start()

    def _measure(self, pair: Plan | None) -> None:
        before = self._found
        try:
            if pair is None:
                self._found = self._cells()
            elif self._listener is not None:
                self._measure_way(pair, self._listener)
        finally:
            self._busy.release()
        if self._found is not None and self._found is not before:
            self._told(self._found)

    def _cells(self) -> Survey | str:
        """Return what a process finds of the cells, or another host has found."""
        try:
            work, environment, python = self._here()
            if (known := open_storage(work.storage).read(survey_key(work.job))) is not None:
                return msgspec.json.decode(known, type=Survey)
            found = measure(python, ["--of-work"], environment, encode(work))
        except (OSError, WorkerError) as error:
            return str(error)
        if isinstance(found, Survey):
            self._keep(found)
        return found

    def _measure_way(self, pair: Plan, listener: Listener) -> None:
        """Measure the way to another node. If the other host is not there, the two will be asked again."""
        if (link := time_link(pair, self._work.host, listener)) is None:
            return
        self._paired = pair
        if isinstance(self._found, Survey):
            self._found = msgspec.structs.replace(self._found, link=link)
            self._keep(self._found)

    def _keep(self, found: Survey) -> None:
        """Store what was found in the place of what was known; where that fails, other hosts measure it again."""
        storage, key = open_storage(self._work.storage), survey_key(self._work.job)
        with suppress(OSError, WorkerError):
            storage.delete(key)
            storage.put(key, msgspec.json.encode(found))
