"""Execution of `muster profile` requests: send the command until a trace arrives, and record completion."""

from datetime import datetime, timedelta

from service.clock import IntervalTimer
from service.cluster.names import HostName
from service.cluster.port import Cluster
from service.control.profile import EndProfile, Profile, StartProfile, next_profile_action
from service.control.state.job import Snapshot
from service.control.state.observation import Seen
from service.store.job_state.profiles import ProfileStore

READ_INTERVAL = timedelta(seconds=0.5)


class Profiles:
    """The profiles of one controller's jobs."""

    def __init__(self, store: ProfileStore, cluster: Cluster, term: int) -> None:
        self._store = store
        self._cluster = cluster
        self._term = term
        self._profiles: dict[str, Profile] = {}
        self._reading = IntervalTimer(READ_INTERVAL)

    def refresh(self, now: datetime) -> None:
        """Reload the active profiling requests periodically."""
        if self._reading.begin_if_due(now):
            self._profiles = self._store.list_active()

    def advance(self, snapshot: Snapshot, seen: Seen, now: datetime) -> None:
        """Advance the job's profiling request, if any."""
        job = snapshot.job.id
        profile = self._profiles.get(job)
        if profile is None:
            return
        match next_profile_action(profile, snapshot, seen, self._term):
            case StartProfile(host, command):
                self._cluster.send_command(HostName(job, host), command)
            case EndProfile(reason):
                self._store.end(self._profiles.pop(job), reason, self._term, now)
