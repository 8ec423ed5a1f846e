"""In a large generation, with whom is each rank connected?

Pure. What all must hear is passed on around a circle, in few turns (`distances`); what ranks add goes through blocks
and lanes (`Grid`). So each of 300 ranks needs some fifty connections. It must not know what they say.
"""

from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import isqrt

from workers.numerics.sampling import deal
from workers.numerics.seating import place_of
from workers.wire.protocol import Plan

MAX_MESH = 32
"""Up to so many ranks are connected each with each. More of them form a grid, in which a sum takes more turns."""
FANOUT = 8
"""Passed on to seven others a turn, a word has reached eight times as many ranks after it."""


def is_many(ranks: int) -> bool:
    """Say whether so many ranks form a grid."""
    return ranks > MAX_MESH


def distances(ranks: int) -> tuple[tuple[int, ...], ...]:
    """Return, turn by turn, how far those are behind a rank to whom it passes on all that it has heard by then.

    It hears as much from those as far before it. The first rank comes after the last one. Then all have heard all.
    """
    found, known = [], 1
    while known < ranks:
        found.append(tuple(range(known, min(known * FANOUT, ranks), known)))
        known *= FANOUT
    return tuple(found)


@dataclass(frozen=True)
class Grid:
    """Ranks in blocks of neighbours. Each of a block adds one slice of what the block has.

    Those with the same slice, a lane, then add what the blocks have. A block that is longer than others has a rank more
    than there are lanes.
    """

    ranks: tuple[int, ...]
    is_flat: bool = False
    """Each rank is a block of its own, and all of them are one lane."""

    @cached_property
    def blocks(self) -> tuple[tuple[int, ...], ...]:
        """The blocks, the longer ones first."""
        count = len(self.ranks)
        return tuple(self.ranks[begin:end] for begin, end in deal(count, count if self.is_flat else isqrt(count)))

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
        """Return with whom a rank is connected: its block, and its lane."""
        return frozenset((*self.blocks[self.block_of(rank)], *self.lane_of(rank))) - {rank}

    @cached_property
    def _places(self) -> dict[int, tuple[int, int]]:
        """The number of each rank's block, and its place there."""
        return {rank: (number, place) for number, block in enumerate(self.blocks) for place, rank in enumerate(block)}


@lru_cache(maxsize=16)
def grid_of(ranks: tuple[int, ...], members: int) -> Grid:
    """Return the grid of some of a generation's members, which hold the same; it is flat if these are few.

    When a generation begins, it is asked for once for each of them.
    """
    return Grid(ranks, is_flat=len(ranks) < members and not is_many(len(ranks)))


def peers_of(plan: Plan, rank: int) -> frozenset[int]:
    """Return with whom a member of the plan is connected: with all others, unless they are many."""
    count = len(plan.members)
    if not plan.is_grid:
        return frozenset(range(count)) - {rank}
    place = place_of(plan, rank)
    found = {place.before, place.after, *place.row, *place.sharers}
    found |= {(rank + way * far) % count for turn in distances(count) for far in turn for way in (1, -1)}
    for ranks in {place.column, place.twins}:
        found |= grid_of(ranks, count).beside(rank)
    if rank < plan.layout.network:  # the first rank takes the weights of the first copy, for their hash
        found |= {0} if rank else set(range(plan.layout.network))
    return frozenset(found) - {rank}
