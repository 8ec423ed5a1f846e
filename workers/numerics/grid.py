"""Connection topology for hierarchical all-reduce in jobs with many ranks.

Step headers are all-gathered in a logarithmic number of rounds (`distances`), and gradients are reduced within the
blocks of a `Grid` (consecutive ranks, unrelated to `execution: blocks`), then along its lanes (one rank of each block).
With 300 ranks, each needs about 40 connections.

The controller selects a full mesh instead if any host predates this topology, and during the handover of a layout
change.
"""

from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import isqrt

from workers.common.wire.protocol import Plan
from workers.numerics.mesh import find_groups
from workers.numerics.sampling import split_evenly

MAX_MESH = 32
"""Maximum size of a fully connected generation. Larger ones use a grid, which needs more rounds."""
FANOUT = 4
"""Radix of the header all-gather: each rank sends to three peers per round. More would save rounds but add messages."""


def needs_grid(ranks: int) -> bool:
    """Return whether this many ranks require hierarchical all-reduce."""
    return ranks > MAX_MESH


def distances(ranks: int) -> tuple[tuple[int, ...], ...]:
    """Return the ring offsets for each round of the dissemination all-gather.

    A rank sends everything it has to rank + offset and receives from rank - offset, modulo `ranks`.
    """
    rounds = []
    gathered = 1
    while gathered < ranks:
        rounds.append(tuple(range(gathered, min(gathered * FANOUT, ranks), gathered)))
        gathered *= FANOUT
    return tuple(rounds)


@dataclass(frozen=True)
class Grid:
    """A two-dimensional arrangement of ranks for hierarchical all-reduce.

    A block is a range of consecutive ranks, each of which reduces one slice. A lane consists of the ranks with the same
    slice in all blocks. The extra rank of a longer block belongs to no lane.
    """

    ranks: tuple[int, ...]
    is_flat: bool = False
    """Each rank is a block of its own, and all of them are one lane."""

    @cached_property
    def blocks(self) -> tuple[tuple[int, ...], ...]:
        """The blocks, the longer ones first."""
        count = len(self.ranks)
        return tuple(
            self.ranks[begin:end] for begin, end in split_evenly(count, count if self.is_flat else isqrt(count))
        )

    @cached_property
    def lanes(self) -> tuple[tuple[int, ...], ...]:
        """The lanes, with a rank of each block."""
        return tuple(zip(*self.blocks, strict=False))

    def block_of(self, rank: int) -> int:
        """Return the number of a rank's block."""
        return self._places[rank][0]

    def lane_of(self, rank: int) -> tuple[int, ...]:
        """Return a rank's lane; empty if it has none."""
        place = self._places[rank][1]
        return self.lanes[place] if place < len(self.lanes) else ()

    def beside(self, rank: int) -> frozenset[int]:
        """Return the other ranks in a rank's block and lane."""
        return frozenset((*self.blocks[self.block_of(rank)], *self.lane_of(rank))) - {rank}

    @cached_property
    def _places(self) -> dict[int, tuple[int, int]]:
        """Each rank's block index and position in the block."""
        return {rank: (number, place) for number, block in enumerate(self.blocks) for place, rank in enumerate(block)}


@lru_cache(maxsize=16)
def grid_of(ranks: tuple[int, ...], members: int) -> Grid:
    """Return the grid of a data-parallel group, flat for a small subgroup. Cached: it is requested once per rank."""
    return Grid(ranks, is_flat=len(ranks) < members and not needs_grid(len(ranks)))


def peers_of(plan: Plan, rank: int) -> frozenset[int]:
    """Return the ranks that a member connects to: all others, unless the plan uses a grid."""
    count = len(plan.members)
    if not plan.is_grid:
        return frozenset(range(count)) - {rank}
    groups = find_groups(plan, rank)
    peers = {groups.before, groups.after, *groups.tp_group, *groups.weight_group, *groups.zero_group}
    peers |= {
        (rank + direction * offset) % count
        for offsets in distances(count)
        for offset in offsets
        for direction in (1, -1)
    }
    for ranks in {groups.dp_group, groups.state_peers}:
        peers |= grid_of(ranks, count).beside(rank)
    if rank < plan.layout.network:  # rank 0 gathers the first replica's weights to hash them
        peers |= set(range(plan.layout.network)) if rank == 0 else {0}
    return frozenset(peers) - {rank}
