"""Cache of each host's last known status, written by listener threads and read by the reconcile loop."""

import threading
from collections import defaultdict
from collections.abc import Container
from datetime import timedelta

from service.cluster.names import HostName
from service.control.state.observation import Dead, HostSeen


class Observations:
    """Thread-safe table of the last observation of every host."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._seen: defaultdict[str, dict[int, HostSeen]] = defaultdict(dict)
        """Indexed by job, then host number, because the loop queries each of up to a thousand jobs separately."""
        self._updated_jobs: set[str] = set()

    def record(self, name: HostName, observed: HostSeen, is_update: bool = True) -> None:
        """Store an observation. A dead host stays dead, since its number is never used again."""
        with self._changed:
            known = self._seen[name.job].get(name.number)
            is_final = isinstance(known, Dead) and known.is_cleaned_up
            would_revive = isinstance(known, Dead) and not isinstance(observed, Dead)
            if is_final or would_revive:
                return
            self._seen[name.job][name.number] = observed
            if is_update:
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

    def wait(self, limit: timedelta) -> frozenset[str]:
        """Wait up to `limit` for updates, then return and clear the set of updated jobs."""
        with self._changed:
            self._changed.wait_for(lambda: bool(self._updated_jobs), timeout=limit.total_seconds())
            updated = frozenset(self._updated_jobs)
            self._updated_jobs = set()
            return updated
