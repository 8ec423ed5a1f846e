"""The gradient all-reduce interface and the selection of its algorithm."""

from collections.abc import Mapping
from typing import Protocol

from workers.collectives.grid_reduce import GridReduce, SharedBuffers
from workers.collectives.group import Group
from workers.collectives.mixed_reduce import MixedReduce
from workers.collectives.tree import Totals, TreeReduce
from workers.numerics.flat_buffer import FlatLayout, Floats
from workers.numerics.mesh import RankGroups
from workers.numerics.reduction import Subtree
from workers.wire.headers import Header
from workers.wire.protocol import Plan


class Reduce(Protocol):
    """Header all-gather and deterministic gradient all-reduce for one generation."""

    @property
    def exchanging(self) -> float:
        """Seconds spent in exchanges: sending, receiving, and waiting for peers."""
        ...

    @property
    def adding(self) -> float:
        """Seconds spent adding along the tree."""
        ...

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""
        ...

    def collect(self, header: Header, shards: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """All-gather the headers and start the reduce-scatter of `mine`, this rank's partial sums."""
        ...

    def finish(self, totals: Totals, result: Floats) -> None:
        """Reduce this rank's slice and all-gather the slices into `result`."""
        ...


def create_all_reduce(
    plan: Plan, group: Group, groups: RankGroups, layout: FlatLayout, shared: Floats, lent: SharedBuffers
) -> Reduce:
    """Create the all-reduce that suits the plan. See TreeReduce for `shared`."""
    if plan.smaller is not None:
        return MixedReduce(group, layout, plan, shared, lent)
    if plan.is_grid:
        return GridReduce(group, layout, groups, shared, lent)
    return TreeReduce(group, layout, groups.ranges, shared, groups.dp_group)
