"""Node health: cordoning, draining and automatic quarantine.

A node is quarantined if its health check gives wrong results or is far slower than on other nodes, if an accelerator
reports a fault, or if its hosts cannot be terminated. witnesses.py has the quarantines that rest on failures of jobs.

A device's penalties have a short expiry, which is renewed while the fault lasts. Recovery needs no further state, and
survives a restart of the controller.

A quarantine's reason names no job, because all teams see it, also in the status of their waiting jobs.
"""

from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from math import inf
from statistics import median
from typing import Final, Literal

from service.control.state.job import GenerationState, Snapshot
from service.control.state.observation import Node, Notice
from service.control.state.workers import Provider
from service.labels import ISOLATION_KEY
from workers.common.messages.reason import Reason
from workers.common.wire.devices import describe_faults
from workers.common.wire.reports import Health

CORDON: Final = "cordon"
DRAIN: Final = "drain"
QUARANTINE: Final = "quarantine"
RELEASE: Final = "release"
"""The drain of a worker that node autoscaling gives up."""
CordonKind = Literal["cordon", "drain", "quarantine", "release"]
RELEASE_TIMEOUT = timedelta(minutes=15)
"""After this time a worker that Ray's autoscaler has not terminated accepts ranks again."""
CORDON_LABELS: Mapping[str, str] = {CORDON: "cordoned", DRAIN: "draining", QUARANTINE: "quarantined"}
QUARANTINE_DURATION = timedelta(hours=1)
"""After this time the node accepts ranks again and is evaluated on new measurements."""
DEVICE_RECOVERY = timedelta(minutes=5)
"""A device's quarantine and exclusions end this long after they were last renewed."""
RENEWAL_INTERVAL = timedelta(minutes=1)
MIN_ALARM_DURATION = timedelta(seconds=20)
"""A device that has not failed must stay unschedulable for this long, because links flap."""
QuarantineFault = Literal["", "health", "device", "alarm", "crash", "audit"]
UNREACHABLE: Final = "UNREACHABLE"
"""Fault of a host that cannot be terminated although Ray considers its node alive."""
MISCOMPUTES: Final = "MISCOMPUTES"
"""Fault of a host that an audit has convicted. The quarantine of its node does not expire."""
OUTVOTED: Final = "OUTVOTED"
"""Fault of a host that failed its first audit. Its job excludes the node, and convicts it by passing an audit."""
NODE_FAILURE_KINDS = frozenset({"RANK_CRASH", "MEMORY", "HANG", "STARTUP"})
"""Kinds of failure that may be the node's fault."""
SLOW_THRESHOLDS = {"compute": (4.0, 0.0), "memory": (4.0, 0.0), "disk": (20.0, 2.0), "storage": (20.0, 2.0)}
"""Slow-node thresholds, both of which must be exceeded: (multiple of the other nodes' median, seconds)."""


@dataclass(frozen=True, slots=True)
class Cordon:
    """A mark that makes a node unschedulable."""

    node: str
    """Node id, which changes when the node restarts."""
    name: str
    """Node name, which is stable across restarts."""
    kind: CordonKind
    why: Reason
    by: datetime | None = None
    """Eviction deadline of a drain, or expiry of a quarantine or release."""
    fault: QuarantineFault = ""
    """The kind of fault behind a quarantine. Empty in rows of release 0.5.0 and earlier."""
    jobs: tuple[str, ...] = ()
    """The jobs on whose failures a quarantine rests."""
    owner: str = ""
    """The user against whose limit of quarantines it counts, if any."""
    id: int | None = None
    """The row's id, once it is stored."""

    def has_expired(self, now: datetime) -> bool:
        """Return whether a quarantine is over. An expiry too far away means that the clock was set back."""
        return self.kind == QUARANTINE and self.by is not None and not now < self.by <= now + QUARANTINE_DURATION

    def applies_to(self, node: str, name: str, alive: Container[str]) -> bool:
        """Return whether it closes the node with this id and name, given the ids of all live nodes."""
        is_restarted_node = self.name == name and self.node not in alive
        inherits_cordon = is_restarted_node and self.kind != RELEASE
        return self.node == node or inherits_cordon


def apply_cordons(nodes: Iterable[Node], cordons: Iterable[Cordon], now: datetime) -> tuple[Node, ...]:
    """Apply cordons to the nodes. A cordon also applies to a node that restarted under the same name."""
    nodes = tuple(nodes)
    cordons = tuple(cordons)
    alive = {node.id for node in nodes if node.is_alive}
    return tuple(
        _cordon_node(node, [item for item in cordons if item.applies_to(node.id, node.name, alive)], now)
        for node in nodes
    )


def close_mismatched(nodes: Iterable[Node], *, is_isolated: bool) -> tuple[Node, ...]:
    """Close the nodes whose isolation differs from the installation's, such as those of an earlier release."""
    why = Reason.of("node_not_isolated" if is_isolated else "node_isolated")
    return tuple(node if (ISOLATION_KEY in node.labels) == is_isolated else replace(node, closed=why) for node in nodes)


def _cordon_node(node: Node, cordons: Iterable[Cordon], now: datetime) -> Node:
    for item in cordons:
        if item.has_expired(now):
            continue
        if item.kind == RELEASE:
            closed = _with_cause(Reason.of("worker_releasing"), item.why)
            notice = node.notice or Notice(_with_cause(Reason.of("worker_released"), item.why))
            node = replace(node, closed=closed, notice=notice)
            continue
        node = replace(node, closed=_with_cause(CORDON_LABELS[item.kind], item.why))
        if item.kind == DRAIN:
            times = [by for by in (item.by, node.notice.by if node.notice else None) if by is not None]
            return replace(
                node, notice=Notice(_with_cause(Reason.of("node_drains"), item.why), min(times, default=None))
            )
    if node.notice is not None and not node.closed:
        return replace(node, closed=_with_cause(CORDON_LABELS[DRAIN], node.notice.why))
    return node


def find_obsolete_cordons(
    cordons: Iterable[Cordon], nodes: Iterable[Node], provider: Provider, now: datetime
) -> list[Cordon]:
    """Return the expired releases, and all cordons of terminated workers, whose names new workers may reuse."""
    nodes = tuple(nodes)
    alive = {node.id for node in nodes if node.is_alive}
    terminated = {node.id for node in nodes if not node.is_alive and provider.get_group_name(node)}

    def is_ended_release(item: Cordon) -> bool:
        if item.kind != RELEASE:
            return False
        return item.node not in alive or (item.by or now) <= now

    return [item for item in cordons if item.node in terminated or is_ended_release(item)]


def _with_cause(what: str, why: str) -> Reason:
    return Reason.of("because", what=what, why=why) if why else Reason.recognize(what)


def find_unhealthy_nodes(healths: Mapping[str, Health]) -> dict[str, Reason]:
    """Return the nodes that compute wrong results or are far slower than the others, with their measurements."""
    unhealthy = {node: Reason.recognize(health.wrong) for node, health in healths.items() if health.wrong}
    for part, (factor, min_seconds) in SLOW_THRESHOLDS.items():
        times = sorted(getattr(health, part) for health in healths.values() if not health.wrong)
        # A slow node is above the median, so the median of the others is that of all but the slowest.
        usual = median(times[:-1] or [inf])
        for node, health in healths.items():
            seconds = getattr(health, part)
            if node not in unhealthy and seconds > max(min_seconds, factor * usual):
                unhealthy[node] = Reason.of("slow_node", part=part, mine=f"{seconds:.3g}", usual=f"{usual:.3g}")
    return unhealthy


def find_faulty_devices(nodes: Iterable[Node]) -> dict[str, Reason]:
    """Return the nodes with an accelerator that reports a fault. Ray cannot exclude a single device."""
    return {node.id: fault for node in nodes if (fault := describe_faults(node.devices))}


def find_alarms(nodes: Collection[Node]) -> dict[str, Reason]:
    """Return the nodes with an unschedulable device, if an open node has that kind of device without such an alarm.

    The device still works, and its alarm may be permanent, as for a port that is not plugged in.
    """
    alarms = {node.id: why for node in nodes if (why := _describe_unschedulable(node))}
    spare_kinds = {
        each.kind for node in nodes if node.is_schedulable and node.id not in alarms for each in node.devices
    }
    return {node.id: alarms[node.id] for node in nodes if node.id in alarms and node.devices[0].kind in spare_kinds}


def _describe_unschedulable(node: Node) -> Reason | None:
    devices = (each for each in node.devices if not each.is_schedulable and each.health != "failed")
    named = [(f"{each.kind.upper()} {each.index}", each.detail) for each in devices]
    reasons = [Reason.of("device_takes_no_ranks", device=name, why=why) for name, why in named]
    return Reason.all(reasons) if reasons else None


def has_recovered(node: Node) -> bool:
    """Return whether all of a node's devices are usable again. A device that is being reset has an unknown status."""
    return all(each.health in ("ok", "warning") for each in node.devices)


def renew_quarantines(
    cordons: Iterable[Cordon], alive: Mapping[str, Node], alarms: Container[str], now: datetime
) -> list[Cordon]:
    """Return the quarantines that must be extended, because a device's fault or alarm lasts."""

    def is_lasting(item: Cordon) -> bool:
        if item.fault == "device":
            return item.node in alive and not has_recovered(alive[item.node])
        return item.fault == "alarm" and item.node in alarms

    end = now + DEVICE_RECOVERY
    return [
        replace(item, by=end) for item in cordons if is_lasting(item) and end - (item.by or end) >= RENEWAL_INTERVAL
    ]


def find_audited_nodes(snapshot: Snapshot) -> set[str]:
    """Return the nodes on which two or more replicas have passed the audit of their generation's first step."""
    job = snapshot.job
    generation = snapshot.generation
    if generation is None or generation.from_step is None:
        return set()
    is_healthy = generation.state is GenerationState.LIVE or generation.outcome == "FINISHED"
    has_trained = job.replaying_from is None and job.step > generation.from_step
    has_peers = len(generation.full_replica_hosts) > job.layout_in(generation).wire.network
    nodes = [host.node for host in snapshot.hosts if host.number in generation.hosts]
    has_passed_audit = is_healthy and has_trained and has_peers
    are_all_nodes_known = len(nodes) == len(generation.hosts)
    return set(nodes) if has_passed_audit and are_all_nodes_known else set()
