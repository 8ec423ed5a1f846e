"""The most that a cluster can give a job: its nodes, the workers that autoscaling may add, and the teams' quotas."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Self

from service.backend import Backend
from service.control.provisioning.plan import count_fitting_at_maximum
from service.control.provisioning.templates import build_templates, estimate_largest_capacity
from service.control.scheduling.claims import Claim, constraint_of
from service.control.scheduling.constraints import matches_placement
from service.control.scheduling.placement import count_fitting_ranks, needs_of
from service.control.state.observation import Capacity, Node
from service.control.state.teams import Team
from service.control.state.workers import Provider, WorkerBounds
from workers.common.spec.model import JobFields


@dataclass(frozen=True, slots=True)
class Supply:
    """A cluster without its jobs. `provider` is None without node autoscaling."""

    capacity: Capacity = field(default_factory=Capacity)
    provider: Provider | None = None
    bounds: WorkerBounds = field(default_factory=WorkerBounds)
    teams: Mapping[str, Team] = field(default_factory=dict)

    @classmethod
    def load(cls, back: Backend) -> Self:
        """Read what the controller last reported."""
        status, _ = back.autoscaling.load_status()
        provider = None if status is None else status.provider
        return cls(back.capacity(), provider, back.autoscaling.load_bounds(), back.teams.load_config().teams)

    def count_fitting(self, spec: JobFields, ranks: int = 0) -> int:
        """Return how many of `ranks`, by default a job's minimum, fit in the empty cluster at its maximum size."""
        ranks = ranks or spec.min_ranks
        if self.provider is not None:
            return count_fitting_at_maximum(_build_claim(spec, ranks), self.capacity, self.provider, self.bounds)
        return count_fitting_ranks(spec.resources, ranks, Capacity(tuple(self.list_matching(spec))))

    def list_matching(self, spec: JobFields) -> list[Node]:
        """Return the nodes that match a job's placement, and a template of each worker that may be added."""
        nodes = list(self.capacity.nodes)
        if self.provider is not None:
            addable = {group.name for group in self.provider.groups if group.max_workers}
            templates = build_templates(self.provider, nodes, [_build_claim(spec, spec.min_ranks)])
            nodes += [template for template in templates if template.name in addable]
        return [node for node in nodes if matches_placement(constraint_of(spec), node)]

    def count_total(self, resource: str) -> float:
        """Return the amount of a resource in the cluster at its maximum size."""
        largest = self.capacity
        if self.provider is not None:
            largest = estimate_largest_capacity(largest, self.provider, self.bounds)
        return sum(node.total.get(resource, 0) for node in largest.nodes if node.is_alive)

    def count_obtainable(self, resource: str, team: str) -> float:
        """Return the amount of a resource that a team can get while all other teams use their quotas."""
        quotas = {name: each.quota.get(resource, 0) for name, each in self.teams.items()}
        own = quotas.pop(team, 0)
        return max(own, self.count_total(resource) - sum(quotas.values()))


def _build_claim(spec: JobFields, ranks: int) -> Claim:
    return Claim("", needs_of(spec.resources), ranks, ranks, ranks, is_waiting=True, constraint=constraint_of(spec))
