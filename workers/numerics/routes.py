"""Per-tensor routing for the all-reduce with a degraded replica.

Replicas are then partitioned differently. For each tensor, one holder reduces all replicas' partial sums and broadcasts
the result to the other holders. All ranks compute the same routes.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from workers.common.errors import DivergenceError
from workers.common.messages.reason import Reason


@dataclass(frozen=True, slots=True)
class Route:
    """The ranks involved in reducing one tensor."""

    reducer: int
    senders: tuple[int, ...]
    """One rank of every other data-parallel replica, which sends that replica's partial sums."""
    holders: tuple[int, ...]
    """All ranks that need the result, including the reducer."""


def plan_routes(held: Sequence[Mapping[str, int]], copies: Sequence[range]) -> dict[str, Route]:
    """Return load-balanced routes, given each rank's tensor sizes and the ranks of each data-parallel replica.

    Raises DivergenceError if a replica lacks a tensor.
    """
    sizes = {name: size for values in held for name, size in values.items()}
    load = [0] * len(held)
    routes: dict[str, Route] = {}
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        holders_by_replica = [[rank for rank in copy if name in held[rank]] for copy in copies]
        if not all(holders_by_replica):
            raise DivergenceError(Reason.of("refused_lacking", name=name))
        holders = tuple(rank for ranks in holders_by_replica for rank in ranks)
        reducer = min(holders, key=lambda rank: (load[rank], rank))
        load[reducer] += sizes[name]
        senders = tuple(
            min(ranks, key=lambda rank: (load[rank], rank)) for ranks in holders_by_replica if reducer not in ranks
        )
        routes[name] = Route(reducer, senders, holders)
    return routes
