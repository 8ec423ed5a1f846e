"""Collection of a job's observed state from its hosts, its nodes and storage, as input to reconciliation."""

from service.cluster.port import Cluster
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import Capacity, Dead, HostSeen, Reporting, SealSeen, Seen, Unknown
from workers.errors import StorageError
from workers.storage.folder import FolderStorage
from workers.storage.lineage import read_result


def observe_job(
    snapshot: Snapshot, cluster: Cluster, storage: FolderStorage, capacity: Capacity, seal: SealSeen | None
) -> Seen:
    """Observe a job. Raises StorageError if its end record is unreadable and none of its ranks is training."""
    hosts = cluster.observe(snapshot.job.id)
    members = [hosts.get(number, Unknown()) for number in (snapshot.generation.hosts if snapshot.generation else ())]
    result = None
    if _may_be_over(snapshot, members):
        try:
            result = read_result(storage, snapshot.job.id)
        except StorageError:
            # Without storage the job may have finished unnoticed, so the decision is deferred. If a rank is still
            # training, the job has not finished and must be reconciled.
            if not any(_is_unfinished(observed) for observed in members):
                raise
    nodes = {node.id: node for node in capacity.nodes}
    displaced = frozenset(host.number for host in snapshot.hosts if nodes and host.node not in nodes)
    notices = {host.number: notice for host in snapshot.hosts
               if host.node in nodes and (notice := nodes[host.node].notice) is not None}  # fmt: skip
    return Seen(hosts, seal, result, displaced, notices)


def _may_be_over(snapshot: Snapshot, members: list[HostSeen]) -> bool:
    """Return whether a rank may have written an end record. Storage is queried only in that case."""
    if snapshot.job.phase is Phase.WAITING and snapshot.job.generation > 0:
        return True
    for observed in members:
        match observed:
            case Reporting(report) if report.rank.result is not None or report.exit is not None:
                return True
            case Dead() | Unknown():
                return True
            case _:
                pass
    return False


def _is_unfinished(observed: HostSeen) -> bool:
    return isinstance(observed, Reporting) and observed.report.exit is None and observed.report.rank.result is None
