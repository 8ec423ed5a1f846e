"""Background cost profiling and link measurement on a host while its rank trains.

Cell costs come from a subprocess (rank/profiling/cost_profile.py). Results are cached in the job's storage, so each
job is profiled once. A rank with an accelerator stores them itself when it starts.
"""

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec

from workers.collectives.links import Listener, listen
from workers.collectives.timing import time_link
from workers.common.errors import WorkerError
from workers.common.messages.reason import Reason
from workers.common.profiler_process import measure
from workers.common.storage.checkpoints.lineage import survey_key
from workers.common.wire.costs import Survey
from workers.common.wire.protocol import Measure, Plan, Work, encode
from workers.host.storage_access import open_host_storage

LaunchContext = tuple[Work, Mapping[str, str], str]
"""The work with a local code path, and the environment and interpreter to run it with."""


class CostProfiler:
    """Runs one measurement at a time. `notify` receives the cost profile or an error message."""

    def __init__(self, work: Work, here: Callable[[], LaunchContext], notify: Callable[[Survey | str], None]) -> None:
        self._work = work
        self._get_launch_context = here
        self._notify = notify
        self._profile: Survey | str | None = None
        self._paired: Plan | None = None
        """The host pair of the last link measurement."""
        self._listener: Listener | None = None
        self._busy = threading.Lock()

    def listen(self) -> str:
        """Return the address at which another host reaches this one."""
        if self._work.listen and not self._work.script and self._listener is None:
            self._listener = listen(self._work.listen)
        return "" if self._listener is None else self._listener.address

    def begin(self, asked: Measure) -> None:
        """Start the requested measurement, unless it is complete or another is running."""
        has_profile = self._profile is not None
        is_done = has_profile if asked.pair is None else asked.pair == self._paired
        if not is_done and self._busy.acquire(blocking=False):
            threading.Thread(target=self._measure, args=(asked.pair,), name="survey", daemon=True).start()

    def _measure(self, pair: Plan | None) -> None:
        before = self._profile
        try:
            if pair is None:
                self._profile = self._profile_cells()
            elif self._listener is not None:
                self._measure_link(pair, self._listener)
        finally:
            self._busy.release()
        if self._profile is not None and self._profile is not before:
            self._notify(self._profile)

    def _profile_cells(self) -> Survey | str:
        """Return the stored cost profile, or run the profiler."""
        try:
            work, environment, python = self._get_launch_context()
            if (known := open_host_storage(work.storage).read(survey_key(work.job))) is not None:
                return msgspec.json.decode(known, type=Survey)
            if work.device != "cpu":
                return Reason.of("device_not_profiled", kind=work.device.upper())
            found = measure(python, ["--of-work"], {**environment, **work.secrets}, encode(work))
        except (OSError, WorkerError) as error:
            return Reason.from_error(error)
        if isinstance(found, Survey):
            self._store_profile(found)
        return found

    def _measure_link(self, pair: Plan, listener: Listener) -> None:
        """Measure the link to another node. The controller retries if the other host is absent."""
        if (link := time_link(pair, self._work.host, listener)) is None:
            return
        self._paired = pair
        if isinstance(self._profile, Survey):
            self._profile = msgspec.structs.replace(self._profile, link=link)
            self._store_profile(self._profile)

    def _store_profile(self, found: Survey) -> None:
        """Replace the stored cost profile. If this fails, other hosts profile again."""
        storage = open_host_storage(self._work.storage)
        key = survey_key(self._work.job)
        with suppress(OSError, WorkerError):
            storage.replace(key, [msgspec.json.encode(found)])
