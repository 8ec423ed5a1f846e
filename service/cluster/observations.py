"""What was last observed of each host, and which jobs have news?

Listener threads write this table, and the controller's loop reads it. It must not call hosts.
"""

import threading
from collections import defaultdict
from datetime import timedelta

from service.cluster.names import HostName
from service.control.state.observation import Dead, HostSeen


class Observations:
    """The last observation of every host; safe for many threads."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._seen = defaultdict[str, dict[int, HostSeen]](dict)
        """By job and number: the loop asks for one job after another, of which there may be a thousand."""
        self._news: set[str] = set()

    def see(self, name: HostName, sight: HostSeen, is_news: bool = True) -> None:
        """Store an observation. A dead host stays dead, since its number is never used again."""
        with self._changed:
            known = self._seen[name.job].get(name.number)
            if isinstance(known, Dead) and not isinstance(sight, Dead):
                return
            if isinstance(known, Dead) and known.is_swept:
                return
            self._seen[name.job][name.number] = sight
            if is_news:
                self._news.add(name.job)
                self._changed.notify_all()

    def get(self, name: HostName) -> HostSeen | None:
        """Return the last observation of a host, if there is one."""
        with self._changed:
            return self._seen.get(name.job, {}).get(name.number)

    def of(self, job: str) -> dict[int, HostSeen]:
        """Return the last observation of each host of a job, by number."""
        with self._changed:
            return dict(self._seen.get(job, {}))

    def forget(self, job: str) -> None:
        """Drop the observations of a job's dead hosts."""
        with self._changed:
            seen = self._seen.pop(job, {})
            if left := [number for number, sight in seen.items() if not isinstance(sight, Dead)]:
                self._seen[job] = {number: seen[number] for number in left}

    def wait(self, limit: timedelta) -> frozenset[str]:
        """Wait for news, at most `limit`; return the jobs that have some, and clear the list."""
        with self._changed:
            self._changed.wait_for(lambda: bool(self._news), timeout=limit.total_seconds())
            news, self._news = frozenset(self._news), set()
            return news
