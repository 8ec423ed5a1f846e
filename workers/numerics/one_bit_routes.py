"""Routing of 1-bit codes for the flat, hierarchical and degraded-replica all-reduce.

A sum of codes cannot be sent losslessly in one bit. Each block therefore has one reducer, which receives its codes of
all micro-batches. Block ranges refer to the rank's own quantized tensors, concatenated.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from workers.numerics.grid import Grid
from workers.numerics.one_bit import MEAN
from workers.numerics.routes import Route
from workers.numerics.sampling import split_evenly

Shards = Mapping[int, range]
"""The micro-batches of each rank."""
MEAN_ONLY = range(MEAN, MEAN + 1)


@dataclass(frozen=True, slots=True)
class Transfer:
    """The codes of some blocks in some micro-batches, sent to or received from a peer."""

    peer: int
    shards: range
    blocks: range


@dataclass(frozen=True, slots=True)
class Round:
    """One exchange. Both ends list their common transfers in the same order."""

    sends: tuple[Transfer, ...]
    receives: tuple[Transfer, ...]


@dataclass(frozen=True, slots=True)
class CodeRoutes:
    """One rank's part of the all-reduce."""

    scatter: tuple[Round, ...]
    reduces: tuple[range, ...]
    """The blocks whose mean this rank computes."""
    gather: tuple[Round, ...]


def route_flat(rank: int, shards: Shards, blocks: range) -> CodeRoutes:
    """Split the blocks evenly among the fully connected ranks of `shards`."""
    return _route_slices(rank, shards, dict(zip(shards, _split(blocks, len(shards)), strict=True)))


def route_grid(rank: int, shards: Shards, blocks: range, grid: Grid) -> CodeRoutes:
    """Split the blocks among the lanes, and then within each lane. The first round only collects codes."""
    neighbors = grid.blocks[grid.block_of(rank)]
    lane = grid.lane_of(rank)
    slices = dict.fromkeys(neighbors, range(0)) | dict(zip(neighbors, _split(blocks, len(grid.lanes)), strict=False))
    outer = _route_slices(rank, {peer: shards[peer] for peer in neighbors}, slices)
    if not lane:
        return CodeRoutes(outer.scatter, (), outer.gather)
    spans = [range(shards[ranks[0]].start, shards[ranks[-1]].stop) for ranks in grid.blocks]
    inner = route_flat(rank, dict(zip(lane, spans, strict=True)), slices[rank])
    return CodeRoutes(outer.scatter + inner.scatter, inner.reduces, inner.gather + outer.gather)


def route_tensors(rank: int, shards: Shards, blocks: Mapping[str, range], routes: Mapping[str, Route]) -> CodeRoutes:
    """Route each tensor as a whole, for replicas that are partitioned differently."""
    tensors = [(blocks[name], routes[name]) for name in sorted(blocks)]
    own = [(span, route) for span, route in tensors if route.reducer == rank]
    others = [(span, route) for span, route in tensors if route.reducer != rank]
    scatter = Round(
        tuple(Transfer(route.reducer, shards[rank], span) for span, route in others if rank in route.senders),
        tuple(Transfer(peer, shards[peer], span) for span, route in own for peer in route.senders),
    )
    gather = Round(
        tuple(Transfer(peer, MEAN_ONLY, span) for span, route in own for peer in route.holders if peer != rank),
        tuple(Transfer(route.reducer, MEAN_ONLY, span) for span, route in others),
    )
    return CodeRoutes((scatter,), tuple(span for span, _ in own), (gather,))


def _route_slices(rank: int, shards: Shards, slices: Mapping[int, range]) -> CodeRoutes:
    peers = [peer for peer in shards if peer != rank]
    scatter = Round(
        tuple(Transfer(peer, shards[rank], slices[peer]) for peer in peers),
        tuple(Transfer(peer, shards[peer], slices[rank]) for peer in peers),
    )
    gather = Round(
        tuple(Transfer(peer, MEAN_ONLY, slices[rank]) for peer in peers),
        tuple(Transfer(peer, MEAN_ONLY, slices[peer]) for peer in peers),
    )
    return CodeRoutes((scatter,), (slices[rank],), (gather,))


def _split(blocks: range, count: int) -> Sequence[range]:
    return [blocks[begin:end] for begin, end in split_evenly(len(blocks), count)]
