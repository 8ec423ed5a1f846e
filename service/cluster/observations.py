"""Cache of each host's last known status, written by background threads and read by the reconcile loop."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Container
from datetime import timedelta

from service.cluster.names import HostName
from service.control.state.observation import Dead, HostSeen

UPDATE_INTERVAL_PER_HOST = 0.00025
"""Seconds per host between two notifications for one job.

All hosts report after a failure, and a pass over the job takes time for each of them. Passes in direct succession would
hold the GIL while the remaining reports wait.
"""


class Observations:
    """Thread-safe table of the last observation of every host."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._changed = threading.Condition()
        self._seen: defaultdict[str, dict[int, HostSeen]] = defaultdict(dict)
        """Indexed by job, then host number, because the loop queries each of up to a thousand jobs separately."""
        self._updated_jobs: set[str] = set()
        self._due_at: dict[str, float] = {}
        """By job: the earliest time of its next notification."""

    def record(self, name: HostName, observed: HostSeen, is_update: bool = True) -> None:
        """Store an observation. A dead host stays dead, since its number is never used again."""
        with self._changed:
            known = self._seen[name.job].get(name.number)
            is_final = isinstance(known, Dead) and known.is_cleaned_up
            would_revive = isinstance(known, Dead) and not isinstance(observed, Dead)
            if is_final or would_revive:
                return
            self._seen[name.job][name.number] = observed
            if is_update and name.job not in self._updated_jobs:
                self._updated_jobs.add(name.job)
                self._changed.notify_all()

    def get(self, name: HostName) -> HostSeen | None:
        """Return the last observation of a host, if there is one."""
        with self._changed:
            return self._seen.get(name.job, {}).get(name.number)

    def of(self, job: str) -> dict[int, HostSeen]:
        """Return the last observation of each host of a job, by number."""
        with self._changed:
            return dict(self._seen.get(job, {}))

    def count(self, job: str) -> int:
        """Return the number of a job's observed hosts."""
        with self._changed:
            return len(self._seen.get(job, ()))

    def forget(self, job: str, keep: Container[int] = ()) -> None:
        """Drop the observations of a job's dead hosts, except for the numbers in `keep`."""
        with self._changed:
            seen = self._seen.pop(job, {})
            if left := [
                number for number, observed in seen.items() if number in keep or not isinstance(observed, Dead)
            ]:
                self._seen[job] = {number: seen[number] for number in left}
            else:
                self._due_at.pop(job, None)

    def wait(self, limit: timedelta) -> frozenset[str]:
        """Wait up to `limit` for updates, and return the updated jobs whose notifications are due."""
        deadline = self._now() + limit.total_seconds()
        with self._changed:
            while True:
                now = self._now()
                due_at = {job: self._due_at.get(job, now) for job in self._updated_jobs}
                due = frozenset(job for job, at in due_at.items() if at <= now)
                if due or now >= deadline:
                    break
                self._changed.wait(min([deadline, *due_at.values()]) - now)
            self._updated_jobs -= due
            for job in due & self._seen.keys():
                self._due_at[job] = now + UPDATE_INTERVAL_PER_HOST * len(self._seen[job])
            return due
