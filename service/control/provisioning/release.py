"""Scale-down, and the resulting request to Ray's autoscaler.

An unneeded worker stays schedulable for the idle timeout. It is then drained, and leaves the request only when its
last host has exited. Ray's autoscaler therefore never terminates a node on which a rank runs or may start.

A release cannot be cancelled, since Ray may already be acting on it. The request has one bundle per node, with a label
selector for its group. That also enforces the operator's bounds on KubeRay, whose replica bounds Muster never edits.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping
from datetime import datetime, timedelta

from service.control.health.nodes import Cordon
from service.control.provisioning.plan import ProvisioningPlan
from service.control.state.observation import Node
from service.control.state.workers import Provider, WorkerCounts, WorkerRequest
from workers.common.messages.reason import Reason

UnneededSince = Mapping[tuple[str, frozenset[str]], datetime]
"""When each worker became unneeded. The key includes its jobs, so that a new job restarts the timeout.
A controller failover restarts all timeouts."""


def track_unneeded(plan: ProvisioningPlan, before: UnneededSince, now: datetime) -> UnneededSince:
    """Return since when each unneeded worker has been so without interruption."""
    return {key: min(before.get(key, now), now) for key in plan.unneeded.items()}


def select_releases(
    plan: ProvisioningPlan, since: UnneededSince, provider: Provider, now: datetime
) -> dict[str, Reason]:
    """Return the workers to drain now, with the reason."""
    timeout = timedelta(seconds=provider.idle_timeout)
    releases = {
        node: Reason.of("worker_underused" if jobs else "worker_unneeded")
        for (node, jobs), began in since.items()
        if now - began >= timeout
    }
    # After the idle timeout, the blocked job's healthy workers would be released as well.
    releases |= {node: Reason.of("worker_unneeded") for node in sorted(plan.blocking)}
    return releases | {node: Reason.of("worker_over_maximum") for node in sorted(plan.excess)}


def build_request(
    plan: ProvisioningPlan, nodes: Iterable[Node], occupied: Container[str], provider: Provider
) -> WorkerRequest:
    """Return the request for the new workers, and for the current ones that are schedulable or still have hosts."""
    counts = Counter(plan.new)
    excluded: set[str] = set()
    for node in nodes:
        if node.is_alive and (group := provider.get_group_name(node)):
            # The autoscaler does not count a preempted node, and would add a second replacement.
            is_preempted = node.notice is not None and node.notice.is_from_ray
            is_drained = bool(node.closed) and node.id not in occupied
            if is_preempted or is_drained:
                excluded.add(node.id)
            else:
                counts[group] += 1
    return WorkerRequest(dict(counts), frozenset(excluded))


def find_inherited_cordons(cordons: Iterable[Cordon], nodes: Iterable[Node], provider: Provider) -> list[Cordon]:
    """Return the cordons from before a head restart whose workers were terminated. New ones may reuse their names."""
    nodes = tuple(nodes)
    known = {node.id for node in nodes}
    terminated = {node.name for node in nodes if not node.is_alive and provider.get_group_name(node)}
    terminated -= {node.name for node in nodes if node.is_alive}
    return [item for item in cordons if item.node not in known and item.name in terminated]


def count_workers(plan: ProvisioningPlan, nodes: Iterable[Node], provider: Provider) -> dict[str, WorkerCounts]:
    """Return the workers of each group by state."""
    alive = Counter((provider.get_group_name(node), bool(node.closed)) for node in nodes if node.is_alive)
    names = (group.name for group in provider.groups)
    return {name: WorkerCounts(alive[name, False], plan.new.get(name, 0), alive[name, True]) for name in names}
