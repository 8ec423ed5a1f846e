"""Node autoscaling: the worker groups, their bounds, the provider's instances, and the request to Ray's autoscaler."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from service.control.state.observation import Node
from service.control.state.teams import Amounts
from service.labels import GROUP_LABEL, TYPE_KEYS


@dataclass(frozen=True, slots=True)
class WorkerGroup:
    """A node type that the provider can start."""

    name: str
    resources: Amounts
    labels: Mapping[str, str] = field(default_factory=dict)
    min_workers: int = 0
    max_workers: int = 0

    @property
    def placement_labels(self) -> dict[str, str]:
        """The labels of its workers. Nodes detect their device types, which the declared ones must not override."""
        return {key: value for key, value in self.labels.items() if key not in TYPE_KEYS}


@dataclass(frozen=True, slots=True)
class Provider:
    """The worker groups in order of preference, and the outer bounds of the provider config."""

    groups: tuple[WorkerGroup, ...]
    max_workers: int
    idle_timeout: float = 300.0
    """Seconds for which a worker is unneeded before it is drained."""
    join_timeout: float | None = None
    """Seconds within which an instance must join. None on KubeRay, where Muster does not list the instances."""

    @property
    def min_workers(self) -> int:
        """The number of workers that are kept in any case."""
        return sum(group.min_workers for group in self.groups)

    def get_group_name(self, node: Node) -> str:
        """Return a node's worker group, or "" for the head and for nodes that an operator started."""
        name = node.labels.get(GROUP_LABEL, "")
        return name if any(group.name == name for group in self.groups) else ""


@dataclass(frozen=True, slots=True)
class WorkerBounds:
    """The operator's bounds on the total number of workers. None stands for the provider's bound."""

    min_workers: int | None = None
    max_workers: int | None = None

    def clamp(self, provider: Provider) -> tuple[int, int]:
        """Return the minimum and maximum that apply within the provider's bounds."""
        max_workers = provider.max_workers if self.max_workers is None else min(self.max_workers, provider.max_workers)
        max_workers = max(max_workers, provider.min_workers)
        min_workers = max(self.min_workers or 0, provider.min_workers)
        return min(min_workers, max_workers), max_workers


@dataclass(frozen=True, slots=True)
class WorkerRequest:
    """The total number of nodes that each group must have, running ones included."""

    counts: Mapping[str, int] = field(default_factory=dict)
    excluded: frozenset[str] = frozenset()
    """Nodes that do not count. The autoscaler terminates them once they are idle."""


@dataclass(frozen=True, slots=True)
class AutoscalerSeen:
    """The last observation of Ray's autoscaler."""

    is_silent: bool = False
    is_infeasible: bool = False
    """Whether the request exceeds the autoscaler's own bounds. It then starts no nodes at all."""
    failed_group: str = ""
    """The group of the latest launch that failed recently."""


@dataclass(frozen=True, slots=True)
class WorkerCounts:
    """The workers of one group."""

    ready: int = 0
    pending: int = 0
    """Requested, but not in the cluster yet."""
    draining: int = 0
    """Unschedulable, and released once their ranks have left."""


@dataclass(frozen=True, slots=True)
class LaunchBackoff:
    """A group's consecutive bad workers."""

    failures: int
    failed_at: datetime
    counted: tuple[str, ...]
    """The bad workers that `failures` includes."""
    known: tuple[str, ...]
    """All workers at the last failure. Only a later one shows that the group starts healthy workers."""
    healthy_since: datetime | None = None


@dataclass(frozen=True, slots=True)
class WorkerStatus:
    """What the controller publishes for the API."""

    provider: Provider
    counts: Mapping[str, WorkerCounts]
    backoffs: Mapping[str, LaunchBackoff] = field(default_factory=dict)
    """By group. The next leader continues them, unless the operator has changed `bounds`."""
    bounds: WorkerBounds = field(default_factory=WorkerBounds)


@dataclass(frozen=True, slots=True)
class ListedInstance:
    """An instance in a listing of the provider."""

    id: str
    group: str
    node: str = ""
    """The id of its live node, if any."""
    has_left: bool = False
    """Whether it has only dead nodes."""


InstanceState = Literal["starting", "joined", "terminating", "orphaned"]


@dataclass(frozen=True, slots=True)
class Instance:
    """An instance that the provider runs. An orphan ran when Muster last had access to it."""

    id: str
    group: str
    state: InstanceState
    first_seen: datetime
    since: datetime
    """When it entered its state."""
    node: str = ""


@dataclass(frozen=True, slots=True)
class Inventory:
    """What the autoscaler process publishes: the instances of the last listing, and the orphans."""

    scope: str = ""
    """The cluster name and location to which the listing is confined."""
    listed_at: datetime | None = None
    instances: tuple[Instance, ...] = ()
    timed_out: tuple[str, ...] = ()
    """The groups of which an instance has exceeded the join timeout, and none has joined since."""


@dataclass(frozen=True, slots=True)
class InstanceOrders:
    """The limits that Muster imposes on one reconciliation of Ray's autoscaler."""

    terminate: tuple[str, ...] = ()
    max_launches: int = 0
    """The maximum less all listed instances, including those that are being terminated."""
