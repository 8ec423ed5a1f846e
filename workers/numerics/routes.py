"""Routing for a reduce-scatter and an all-gather, on hosts and on devices.

The values are cut into parts. For each part, one holder adds all partial sums and sends the total to the other holders.
All ranks compute the same routes.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from workers.common.errors import DivergenceError
from workers.common.messages.reason import Reason

Part = TypeVar("Part")


@dataclass(frozen=True, slots=True)
class Route:
    """The ranks involved in reducing one part."""

    reducer: int
    senders: tuple[int, ...]
    """The ranks whose partial sums the reducer needs."""
    holders: tuple[int, ...]
    """The ranks that need the total."""


@dataclass(frozen=True, slots=True)
class Transfers(Generic[Part]):
    """One rank's side of some routes, in their order."""

    reduced: list[tuple[Part, Route]]
    """The parts that it reduces. It is not among the senders and holders of these routes."""
    sent: list[tuple[Part, int]]
    """The parts of which it sends its partial sums, each with its reducer."""
    fetched: list[tuple[Part, int]]
    """The parts of which it receives the total, each with its reducer."""


def list_transfers(rank: int, routes: Iterable[tuple[Part, Route]]) -> Transfers[Part]:
    """Return a rank's side of the routes."""
    transfers: Transfers[Part] = Transfers([], [], [])
    for part, route in routes:
        if route.reducer == rank:
            senders = tuple(peer for peer in route.senders if peer != rank)
            holders = tuple(peer for peer in route.holders if peer != rank)
            transfers.reduced.append((part, Route(rank, senders, holders)))
            continue
        if rank in route.senders:
            transfers.sent.append((part, route.reducer))
        if rank in route.holders:
            transfers.fetched.append((part, route.reducer))
    return transfers


def route_slices(parts: Iterable[Part], ranks: tuple[int, ...]) -> list[tuple[Part, Route]]:
    """Let each rank reduce one part for all `ranks`. The last ranks may get none."""
    return [(part, Route(rank, ranks, ranks)) for part, rank in zip(parts, ranks, strict=False)]


def plan_routes(held: Sequence[Mapping[str, int]], copies: Sequence[range]) -> dict[str, Route]:
    """Return load-balanced routes of whole tensors, for data-parallel replicas that are partitioned differently.

    `held` has each rank's tensor sizes, and `copies` each replica's ranks. Raises DivergenceError if a replica lacks a
    tensor.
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
