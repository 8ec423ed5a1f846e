"""Node autoscaling: the worker groups, the bounds on their size, and the request to Ray's autoscaler."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from service.control.state.observation import Node
from service.control.state.teams import Amounts

GROUP_LABEL = "worker-group"
"""The node label that names the group of a node that the autoscaler started."""


@dataclass(frozen=True, slots=True)
class WorkerGroup:
    """A node type that the provider can start."""

    name: str
    resources: Amounts
    labels: Mapping[str, str] = field(default_factory=dict)
    min_workers: int = 0
    max_workers: int = 0


@dataclass(frozen=True, slots=True)
class Provider:
    """The worker groups in order of preference, and the outer bounds of the provider config."""

    groups: tuple[WorkerGroup, ...]
    max_workers: int
    idle_timeout: float = 300.0
    """Seconds for which a worker is unneeded before it is drained."""

    @property
    def min_workers(self) -> int:
        """The number of workers that Ray's autoscaler keeps in any case."""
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
class WorkerStatus:
    """What the controller publishes for the API."""

    provider: Provider
    counts: Mapping[str, WorkerCounts]
