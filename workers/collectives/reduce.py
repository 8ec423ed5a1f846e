"""What must a reduce offer to a rank that trains, whoever is connected with whom?"""

from collections.abc import Mapping
from typing import Protocol

from workers.collectives.grid_reduce import GridReduce, Lent
from workers.collectives.mixed_reduce import MixedReduce
from workers.collectives.port import Group
from workers.collectives.tree import Totals, TreeReduce
from workers.numerics.flat_buffer import FlatLayout, Floats
from workers.numerics.reduction import Subtree
from workers.numerics.seating import Place
from workers.wire.headers import Header
from workers.wire.protocol import Plan


class Reduce(Protocol):
    """How the members of one generation hear each other, and add their shards' values along the canonical tree."""

    @property
    def exchanging(self) -> float:
        """Seconds spent in exchanges: sending, receiving, and waiting for peers."""
        ...

    @property
    def adding(self) -> float:
        """Seconds spent adding along the tree."""
        ...

    def talk(self, header: Header) -> tuple[Header, ...]:
        """Exchange headers only; return those of all members in rank order."""
        ...

    def collect(self, header: Header, shards: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """Exchange headers, and begin to exchange `mine`, the sums of this rank's subtrees."""
        ...

    def finish(self, totals: Totals, result: Floats) -> None:
        """Add this rank's slice in tree order into `result`, and collect the other ranks' slices there."""
        ...


def reducing(plan: Plan, group: Group, place: Place, layout: FlatLayout, shared: Floats, lent: Lent) -> Reduce:
    """Return the reduce of a generation; `shared` is as TreeReduce wants it."""
    if plan.smaller is not None:
        return MixedReduce(group, layout, plan, shared, lent)
    if plan.is_grid:
        return GridReduce(group, layout, place, shared, lent)
    return TreeReduce(group, layout, place.ranges, shared, place.column)
