"""Messages that say which limit keeps a job from getting its ranks."""

from collections.abc import Mapping, Sequence
from functools import reduce

import numpy as np

from service.control.scheduling.ledger import Grant, Hold, Ledger
from service.control.scheduling.placement import VIRTUAL_PREFIX, FreeCapacity, Needs
from service.control.state.observation import Capacity
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.release import parse_release
from workers.common.spec.model import UNIT

GIB = 1 << 30
MAX_NODES_LISTED = 5
"""Maximum number of nodes listed in a waiting job's status, in descending order of free capacity."""
MAX_JOBS_LISTED = 5
SMALL_CLUSTER_CODES = frozenset({Code.WHOLE_CLUSTER, Code.RESOURCE_ABSENT, Code.RANK_TOO_LARGE})
"""Codes that say that a job exceeds the idle cluster."""
COUNTED_CODES = {"CPU": "resources_cpu", "NPU": "resources_npu", "GPU": "resources_gpu"}
HOLD_CODES = {
    "fragmentation": "held_by_fragmentation",
    "reservation": "held_by_reservation",
    "release": "held_by_release",
}


class Shortages:
    """Describes shortages. Thousands of waiting jobs share a few messages, so each one is built once."""

    def __init__(self, ledger: Ledger, idle: FreeCapacity, capacity: Capacity, reserving: Sequence[Grant]) -> None:
        self._ledger = ledger
        self._idle = idle
        self._reserving = reserving
        self._names = {node.id: node.name for node in capacity.nodes}
        self._closed = [
            Reason.of("closed_node", node=node.name, why=node.closed)
            for node in capacity.nodes
            if node.is_alive and node.closed
        ][:MAX_NODES_LISTED]
        self._by_release: dict[str, list[str]] = {}
        """The names of the schedulable nodes whose release is known."""
        for node in capacity.nodes:
            if node.release and node.is_schedulable:
                self._by_release.setdefault(node.release, []).append(node.name)
        self._free: dict[Needs, list[str]] = {}
        self._fitting: dict[Needs, int] = {}
        self._texts: dict[tuple[Needs, Hold | None, str, bool, bool, str], Reason] = {}
        self._reserves = {grant.claim.job for grant in reserving}

    def describe(self, grant: Grant) -> Reason:
        """Return the resources per rank, the free capacity, and the limit that holds the job."""
        claim = grant.claim
        team = claim.team if grant.hold == "limit" or self._reserving else ""
        if claim.needs not in self._free:
            self._free[claim.needs] = self._describe_free_capacity(claim.needs, claim.bundle)
            self._fitting[claim.needs] = self._idle.count(claim.needs)
        seems_to_fit = claim.is_waiting and not grant.nodes and claim.min_ranks <= self._fitting[claim.needs]
        key = claim.needs, grant.hold, team, claim.job in self._reserves, seems_to_fit, claim.constraint.release
        if key not in self._texts:
            limits = [*self._describe_hold(grant, seems_to_fit), *self._describe_releases(claim.constraint.release)]
            self._texts[key] = Reason.all([*self._free[claim.needs], *limits])
        return self._texts[key]

    def _describe_releases(self, job_release: str) -> list[Reason]:
        """Name the nodes that await their upgrade, if any."""
        newest = max(job_release, *self._by_release, "", key=parse_release)
        older = sorted(name for release, names in self._by_release.items() if release != newest for name in names)
        if not older:
            return []
        nodes = ", ".join(older[:MAX_NODES_LISTED]) + (", ..." if len(older) > MAX_NODES_LISTED else "")
        return [Reason.of("held_by_upgrade", release=newest, count=len(older), nodes=nodes)]

    def _describe_hold(self, grant: Grant, seems_to_fit: bool) -> list[Reason]:
        claim = grant.claim
        match grant.hold:
            case "cluster":
                return [self._describe_small_cluster(claim.needs, claim.bundle)]
            case "limit":
                limits = {name: grant.account.limits[name] for name, _ in claim.needs if name in grant.account.limits}
                return [Reason.of(Code.HELD_BY_LIMIT, team=claim.team, limit=describe_units(limits))]
            case "fragmentation" | "reservation" | "release":
                return [Reason.of(HOLD_CODES[grant.hold])]
            case "capacity" if (self._reserving or seems_to_fit) and claim.job not in self._reserves:
                # Jobs of other teams are not visible to the reader.
                same_team = [other.claim.job for other in self._reserving if other.claim.team == claim.team]
                jobs = ", ".join(same_team[:MAX_JOBS_LISTED])
                return [Reason.of("kept_for", jobs=jobs) if same_team else Reason.of("kept")]
            case _:
                return []

    def _describe_small_cluster(self, needs: Needs, bundle: int) -> Reason:
        """Advise fewer ranks only if that can help."""
        absent = [name for name, _ in needs if not self._ledger.totals[name]]
        names = [name.lower() for name in absent if not name.startswith(VIRTUAL_PREFIX)]
        if self._idle.nodes and names:
            return Reason.of(Code.RESOURCE_ABSENT, names=", ".join(names))
        fitting = self._ledger.max_fitting_ranks[needs]
        if fitting or bundle > 1:
            return Reason.of(Code.WHOLE_CLUSTER, ranks=fitting * bundle)
        return Reason.of(Code.RANK_TOO_LARGE)

    def _describe_free_capacity(self, needs: Needs, bundle: int) -> list[str]:
        real = {name: units // bundle for name, units in needs if not name.startswith(VIRTUAL_PREFIX)}
        idle = self._idle
        names = list(real)
        scarcest = np.min([idle.view(name) for name in names or ["CPU"]], axis=0)
        order = np.argsort(-scarcest, kind="stable")
        for name, _ in needs:
            if name not in real:  # a node without a virtual resource violates the job's constraint
                order = order[self._ledger.empty.view(name)[order] > 0]
        listed = [self._describe_node(at, names) for at in order[:MAX_NODES_LISTED]]
        if len(order) > MAX_NODES_LISTED:
            listed.append(Reason.of("less_elsewhere", count=len(order) - MAX_NODES_LISTED))
        if len(order) < len(idle.nodes):
            listed.append(Reason.of("nodes_unsuitable", count=len(idle.nodes) - len(order)))
        no_node = Reason.of("no_other_node" if self._closed else "no_node")
        messages: list[str] = [describe_rank(real), Reason.of(Code.FREE, rooms=listed or [no_node])]
        if bundle > 1:
            messages.append(Reason.of("held_by_910a", ranks=bundle))
        if self._closed:
            messages.append(Reason.of("closed", nodes=self._closed))
        return messages

    def _describe_node(self, index: int, resources: Sequence[str]) -> Reason:
        free = {name: max(0, self._idle.columns[name][index]) for name in resources}
        return Reason.of("free_on_node", resources=describe_units(free), node=self._names[self._idle.nodes[index]])


def describe_rank(units: Mapping[str, int]) -> Reason:
    """Describe the resources of one rank."""
    return Reason.of("per_rank", resources=describe_units(units))


def describe_units(units: Mapping[str, int]) -> Reason:
    """Describe resource amounts in fixed-point units, such as 4 CPUs and 1 NPU."""
    amounts = [_describe_amount(name, count / UNIT) for name, count in units.items()] or [Reason.of("resources_none")]
    return reduce(lambda one, other: Reason.of("pair", one=one, other=other), amounts)


def _describe_amount(name: str, amount: float) -> Reason:
    if name == "memory":
        return Reason.of("resources_memory", size=f"{amount / GIB:.4g} GiB")
    if name in COUNTED_CODES:
        return Reason.of(COUNTED_CODES[name], count=f"{amount:g}")
    return Reason.of("resources_custom", count=f"{amount:g}", name=name)
