"""The memory budget sent to a new rank for its admission check: the spec's limit and the rank count on its node."""

from service.control.state.job import HostState, Snapshot
from workers.common.wire.protocol import MemoryBudget


def get_memory_budget(snapshot: Snapshot, number: int) -> MemoryBudget:
    """Return the budget of host `number`. A job has probe digests once its ranks have started in its current layout."""
    job, host = snapshot.job, next(each for each in snapshot.hosts if each.number == number)
    nodes = [each.node for each in snapshot.hosts if each.state is HostState.WANTED and not each.leaves]
    is_admitted = bool(job.probe) and not host.is_ahead
    return MemoryBudget(job.spec.resources.memory, max(1, len(nodes)), max(1, nodes.count(host.node)), is_admitted)
