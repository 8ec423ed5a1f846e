"""Immutable data types for what the controller observes of hosts, nodes and storage.

A host that has not reported is not considered dead.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.features import Feature
from workers.common.wire.reports import HostReport


@dataclass(frozen=True, slots=True)
class Reporting:
    """The host's last report."""

    report: HostReport
    is_reachable: bool = True
    """Whether the host answered the last call."""
    is_silent: bool = False
    """Whether several consecutive calls went unanswered."""


@dataclass(frozen=True, slots=True)
class Starting:
    """The actor exists but has not reported to this controller yet."""

    is_silent: bool = False
    """Whether several consecutive calls went unanswered."""


@dataclass(frozen=True, slots=True)
class Dead:
    """Ray reports the actor as dead."""

    why: str
    node_lost: bool
    is_cleaned_up: bool
    """Whether its entire process tree is confirmed to have exited."""
    is_full: bool = False
    """Whether Ray killed the actor because its node ran out of memory."""
    is_away: bool = False
    """Whether termination failed although Ray considers the node alive."""


@dataclass(frozen=True, slots=True)
class Unknown:
    """No such actor is known."""


HostSeen = Reporting | Starting | Dead | Unknown
UNKNOWN = Unknown()


@dataclass(frozen=True, slots=True)
class SealSeen:
    """A lineage fence: the generation may restore only checkpoints with a lineage number below `number`."""

    generation: int
    number: int


@dataclass(frozen=True, slots=True)
class Notice:
    """An eviction notice with an optional deadline."""

    why: Reason
    by: datetime | None = None
    is_from_ray: bool = False
    """Whether Ray drains the node, as after a preemption notice."""
    is_shutdown: bool = False
    """Whether the whole service stops, as at the end of a batch allocation."""


@dataclass(frozen=True, slots=True)
class Seen:
    """All observations for one job."""

    hosts: Mapping[int, HostSeen] = field(default_factory=dict)
    seal: SealSeen | None = None
    result: Mapping[str, Any] | None = None
    """The job's end record, once it exists."""
    displaced: frozenset[int] = frozenset()
    """Hosts placed on nodes that were never part of this cluster."""
    notices: Mapping[int, Notice] = field(default_factory=dict)
    """Eviction notices by host number, for hosts on draining nodes."""
    is_storage_remote: bool = False
    """Whether the storage is an object store rather than a shared folder."""
    blocked_at: datetime | None = None
    """The last time at which the job could not proceed for lack of a controller, its database or a writable disk."""
    node_releases: Mapping[str, str] = field(default_factory=dict)
    """The known values of `Node.release`, by node id."""
    nodes: Mapping[str, "Node"] = field(default_factory=dict)
    """All nodes, by id."""
    storage: str = ""
    """The storage's folder or URL."""
    stragglers: Mapping[str, Reason] = field(default_factory=dict)
    """The nodes that have been slow for long, and whose ranks the idle capacity can replace, with their times."""
    fits_new_workers: bool = False
    """Whether node autoscaling could run the job's minimum size on new workers alone."""
    advanced_at: datetime | None = None
    """When this controller last saw a member reach another step or state."""

    def has_seal(self, generation: int) -> bool:
        """Return whether this controller has found the generation's seal to be the latest in the storage."""
        return self.seal is not None and self.seal.generation == generation

    @property
    def is_shutting_down(self) -> bool:
        """Whether the service stops once its jobs have saved."""
        return any(node.notice is not None and node.notice.is_shutdown for node in self.nodes.values())

    def host(self, number: int) -> HostSeen:
        """Return the last observation of a host."""
        return self.hosts.get(number, UNKNOWN)

    def report(self, number: int) -> HostReport | None:
        """Return a live host's last report, also if its rank has exited."""
        observed = self.hosts.get(number)
        return observed.report if isinstance(observed, Reporting) else None

    def reports(self, numbers: Iterable[int]) -> list[HostReport]:
        """Return the last reports of those hosts that have one."""
        return [report for number in numbers if (report := self.report(number)) is not None]

    def all_support(self, numbers: Iterable[int], feature: Feature) -> bool:
        """Return whether each of these hosts has reported a feature."""
        return all(report is not None and feature in report.features for report in map(self.report, numbers))


@dataclass(frozen=True, slots=True)
class Node:
    """One node of the cluster."""

    id: str
    name: str
    total: Mapping[str, float]
    """Total resources, keyed by Ray resource name."""
    is_alive: bool = True
    closed: Reason = NOTHING
    """Why the node is unschedulable; empty if it accepts ranks."""
    notice: Notice | None = None
    """Eviction notice for all ranks on the node."""
    labels: Mapping[str, str] = field(default_factory=dict)
    """The operator's labels, and for each kind of device its model and numeric class: `npu-type`, `npu-class`, etc.

    A class is an opaque digest. Nodes of earlier releases have no labels.
    """
    devices: tuple[DeviceStatus, ...] = field(default=(), compare=False)
    """The latest telemetry of the node's accelerators. It changes constantly, so it does not count as a change."""
    release: str = ""
    """The release that a new host on the node would run. Unknown until any host differs from the controller."""
    crashed_jobs: frozenset[str] = field(default=frozenset(), compare=False)
    """The jobs that have recently lost a rank on this node, and never on another."""

    @property
    def is_schedulable(self) -> bool:
        """Whether the node has CPUs and accepts new ranks."""
        return self.is_alive and not self.closed and self.total.get("CPU", 0) > 0


@dataclass(frozen=True, slots=True)
class Capacity:
    """All nodes of the cluster; none while Ray does not answer."""

    nodes: tuple[Node, ...] = ()
