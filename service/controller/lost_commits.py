"""The effects of a recovery from lost commits (service/control/lifecycle/lost_commits.py)."""

from collections.abc import Sequence
from datetime import datetime

import structlog

from service.cluster.names import HostName
from service.cluster.port import Cluster
from service.control.lifecycle.lost_commits import COMMITS_LOST, list_unrecorded_hosts
from service.control.state.job import Snapshot
from service.control.state.observation import Reporting, SealSeen, Seen
from service.controller.resumption import seal_after_rows
from service.controller.stores import Stores
from service.store.job_state.jobs import JobStore
from workers.common.storage.checkpoints.lineage import Broken, Checkpoint, key, read_summaries, retired_key

log = structlog.get_logger()


def end_unrecorded_hosts(jobs: JobStore, cluster: Cluster, snapshot: Snapshot, seen: Seen, now: datetime) -> bool:
    """Terminate a job's hosts that have no row, and return whether there are any."""
    job = snapshot.job
    numbers = list_unrecorded_hosts(snapshot, seen)
    if numbers:
        # The write stops a deposed controller, which has no rows for its successor's hosts either.
        jobs.add_events(job.id, job.generation, [COMMITS_LOST], now)
    for number in numbers:
        _end_unrecorded_host(cluster, HostName(job.id, number))
    return bool(numbers)


def end_unrecorded_orphans(jobs: JobStore, cluster: Cluster, names: Sequence[HostName]) -> None:
    """Terminate the hosts that never had a row, as those of a lost submission. `names` must be read before the rows."""
    next_hosts = jobs.load_next_hosts({name.job for name in names}) if names else {}
    for name in names:
        if name.number >= next_hosts.get(name.job, 0):
            _end_unrecorded_host(cluster, name)


def _end_unrecorded_host(cluster: Cluster, name: HostName) -> None:
    log.warning("terminating a host that the database has no row of", host=str(name))
    end_host(cluster, name)


def end_host(cluster: Cluster, name: HostName) -> None:
    """Terminate a host without reading its row, on the node that it reports."""
    observed = cluster.observe(name.job).get(name.number)
    cluster.end(name, observed.report.node if isinstance(observed, Reporting) else "")


def seal_lineage(stores: Stores, job: str, generation: int, reported: int) -> SealSeen:
    """Seal the lineage before a generation. The result names a later one if this number has been used before."""
    storage = stores.storage
    done = seal_after_rows(stores, job, generation, reported)
    if done.generation > generation:  # a controller that has lost the storage must not pass its successor's fence
        stores.checkpoints.require_own_storage(storage)
    successors = (name(job, done.number + 1) for name in (key, retired_key))
    if all(storage.size(name) is None for name in successors):
        return SealSeen(done.generation, done.number)
    entries = [entry for entry in read_summaries(storage, job) if not isinstance(entry, Broken)]
    # A generation saves nothing before its seal is committed, so such a checkpoint also proves an earlier use.
    used = (entry.generation + (isinstance(entry, Checkpoint) and entry.generation == generation) for entry in entries)
    return SealSeen(max(used, default=done.generation), done.number)
