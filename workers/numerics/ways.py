"""Per-tensor routing for the all-reduce with a degraded replica.

Replicas are then partitioned differently. For each tensor, one holder reduces all replicas' partial sums and broadcasts
the result to the other holders. All ranks compute the same routes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from workers.errors import DivergenceError
from workers.messages.reason import Reason


@dataclass(frozen=True, slots=True)
class Way:
    """The ranks involved in reducing one tensor."""

    adder: int
    givers: tuple[int, ...]
    """One rank of every other data-parallel replica, which sends that replica's partial sums."""
    holders: tuple[int, ...]
    """All ranks that need the result, the adder among them."""


def ways_of(held: Sequence[Mapping[str, int]], copies: Sequence[range]) -> dict[str, Way]:
    """Return load-balanced routes, given each rank's tensor sizes and the ranks of each data-parallel replica.

    Raises DivergenceError if a replica lacks a tensor.
    """
    sizes = {name: size for values in held for name, size in values.items()}
    load, found = [0] * len(held), dict[str, Way]()
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        there = [[rank for rank in copy if name in held[rank]] for copy in copies]
        if not all(there):
            raise DivergenceError(Reason.of("refused_lacking", name=name))
        holders = tuple(rank for ranks in there for rank in ranks)
        adder = min(holders, key=lambda rank: (load[rank], rank))
        load[adder] += sizes[name]
        givers = tuple(min(ranks, key=lambda rank: (load[rank], rank)) for ranks in there if adder not in ranks)
        found[name] = Way(adder, givers, holders)
    return found
