"""Collection of a job's observed state from its hosts, its nodes and storage, as input to reconciliation."""

from collections.abc import Hashable, Iterable
from datetime import datetime, timedelta
from functools import partial

from service.cluster.port import Cluster
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Capacity, HostSeen, Reporting, SealSeen, Seen, Starting, Unknown
from service.controller.storage_tasks import StoragePending
from service.controller.stores import Stores
from workers.common.errors import StorageError
from workers.common.messages.reason import Json
from workers.common.storage.checkpoints.lineage import read_result
from workers.common.storage.disks import names_disk

RESULT_LIFETIME = timedelta(seconds=5)
"""How long a read from an object store is reused while the job's hosts do not change."""


class Observer:
    """Observes jobs without waiting for an object store."""

    def __init__(self, stores: Stores, cluster: Cluster) -> None:
        self._stores = stores
        self._cluster = cluster
        self._results: dict[str, tuple[Hashable, datetime, Json | None]] = {}
        """By job: the state of its hosts before the last read, the time, and the end record."""
        self._outage_at: datetime | None = None
        self._blocked_at: dict[str, datetime] = {}
        self._progress: dict[str, tuple[object, datetime]] = {}
        """By job: the steps and states of its members, and when they last changed."""

    def note_outage(self, now: datetime) -> None:
        """Record that no job could be reconciled until now."""
        self._outage_at = now

    def note_blocked(self, job: str, now: datetime) -> None:
        """Record that a job has waited for a disk until now."""
        self._blocked_at[job] = now

    def forget(self, job: str) -> None:
        """Discard the cached state of a job that has ended."""
        self._results.pop(job, None)
        self._blocked_at.pop(job, None)
        self._progress.pop(job, None)

    def observe(self, snapshot: Snapshot, capacity: Capacity, seal: SealSeen | None, now: datetime) -> Seen:
        """Observe a job. Raises StorageError or StoragePending if the decision depends on an unread end record."""
        hosts = self._cluster.observe(snapshot.job.id)
        numbers = snapshot.generation.hosts if snapshot.generation else ()
        members = [hosts.get(number, Unknown()) for number in numbers]
        result = self._find_result(snapshot, members, now) if _may_be_over(snapshot, members) else None
        nodes = {node.id: node for node in capacity.nodes}
        displaced = frozenset(host.number for host in snapshot.hosts if nodes and host.node not in nodes)
        notices = {
            host.number: notice
            for host in snapshot.hosts
            if host.node in nodes and (notice := nodes[host.node].notice) is not None
        }
        blocked_at = self._update_blocked_at(snapshot.job.id, hosts.values(), now)
        is_remote = self._stores.storage.is_remote
        releases = {node.id: node.release for node in capacity.nodes if node.release}
        return Seen(
            hosts,
            seal,
            result,
            displaced,
            notices,
            is_storage_remote=is_remote,
            blocked_at=blocked_at,
            node_releases=releases,
            nodes=nodes,
            storage=self._stores.storage_name,
            advanced_at=self._update_advanced_at(snapshot.job.id, members, now),
        )

    def _update_advanced_at(self, job: str, members: Iterable[HostSeen], now: datetime) -> datetime:
        """Return `Seen.advanced_at`."""
        ranks = (each.report.rank for each in members if isinstance(each, Reporting))
        progress = {(rank.generation, rank.step, rank.state) for rank in ranks}
        known, since = self._progress.get(job, (None, now))
        since = min(since, now) if progress == known else now
        self._progress[job] = progress, since
        return since

    def _update_blocked_at(self, job: str, hosts: Iterable[HostSeen], now: datetime) -> datetime | None:
        """Return `Seen.blocked_at`."""
        if self._outage_at is not None:
            self._outage_at = min(self._outage_at, now)  # the clock may have been set back
        if any(map(_waits_for_disk, hosts)) or self._blocked_at.get(job, now) > now:
            self.note_blocked(job, now)
        return max(filter(None, (self._outage_at, self._blocked_at.get(job))), default=None)

    def _find_result(self, snapshot: Snapshot, members: list[HostSeen], now: datetime) -> Json | None:
        # Without storage the job may have finished unnoticed, so the decision is deferred. If a rank is still
        # training, the job has not finished and must be reconciled.
        is_training = any(_is_unfinished(observed) for observed in members)
        try:
            return self._read_result(snapshot, members, now)
        except StoragePending:
            if not is_training or any(_has_finished(observed) for observed in members):
                raise
        except StorageError:
            if not is_training:
                raise
        return None

    def _read_result(self, snapshot: Snapshot, members: list[HostSeen], now: datetime) -> Json | None:
        """Return the end record from a read that began after the hosts reached their current state."""
        job = snapshot.job
        storage = self._stores.storage
        states = tuple((type(each), _is_unfinished(each), _has_finished(each)) for each in members)
        version = job.generation, job.phase, states
        known, read_at, result = self._results.get(job.id, (None, now, None))
        is_known = storage.is_remote and known == version
        if is_known and abs(now - read_at) < RESULT_LIFETIME:
            return result
        try:
            result = self._stores.tasks.poll(job.id, "result", version, partial(read_result, storage, job.id))
        except (StoragePending, StorageError) as error:
            if not is_known:
                raise
            if isinstance(error, StoragePending):
                return result
        self._results[job.id] = version, now, result
        return result


def _may_be_over(snapshot: Snapshot, members: list[HostSeen]) -> bool:
    """Return whether a rank may have written an end record. Storage is queried only in that case."""
    if snapshot.job.phase is Phase.WAITING and snapshot.job.generation > 0:
        return True
    return not all(isinstance(observed, Starting) or _is_unfinished(observed) for observed in members)


def _waits_for_disk(observed: HostSeen) -> bool:
    if not isinstance(observed, Reporting) or not observed.is_reachable or observed.report.exit is not None:
        return False
    if observed.report.rank.trouble and names_disk(observed.report.rank.trouble):
        return True
    standby = observed.report.standby
    return standby is not None and names_disk(standby.rank.trouble)


def _has_finished(observed: HostSeen) -> bool:
    return isinstance(observed, Reporting) and observed.report.rank.result is not None


def _is_unfinished(observed: HostSeen) -> bool:
    return isinstance(observed, Reporting) and observed.report.exit is None and observed.report.rank.result is None
