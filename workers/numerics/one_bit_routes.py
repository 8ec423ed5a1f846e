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

MicroBatchesByRank = Mapping[int, range]
"""The micro-batches of each rank."""
MEAN_ONLY = range(MEAN, MEAN + 1)


@dataclass(frozen=True, slots=True)
class CodeTransfer:
    """The codes of some blocks in some micro-batches, sent to or received from a peer."""

    peer: int
    micro_batches: range
    blocks: range


@dataclass(frozen=True, slots=True)
class Round:
    """One exchange. Both ends list their common transfers in the same order."""

    sends: tuple[CodeTransfer, ...]
    receives: tuple[CodeTransfer, ...]


@dataclass(frozen=True, slots=True)
class CodeRoutes:
    """One rank's part of the all-reduce."""

    scatter: tuple[Round, ...]
    reduces: tuple[range, ...]
    """The blocks whose mean this rank computes."""
    gather: tuple[Round, ...]


def route_flat(rank: int, micro_batches: MicroBatchesByRank, blocks: range) -> CodeRoutes:
    """Split the blocks evenly among the fully connected ranks of `micro_batches`."""
    return _route_slices(rank, micro_batches, dict(zip(micro_batches, _split(blocks, len(micro_batches)), strict=True)))


def route_grid(rank: int, micro_batches: MicroBatchesByRank, blocks: range, grid: Grid) -> CodeRoutes:
    """Split the blocks among the lanes, and then within each lane. The first round only collects codes."""
    neighbors = grid.blocks[grid.block_of(rank)]
    lane = grid.lane_of(rank)
    slices = dict.fromkeys(neighbors, range(0)) | dict(zip(neighbors, _split(blocks, len(grid.lanes)), strict=False))
    outer = _route_slices(rank, {peer: micro_batches[peer] for peer in neighbors}, slices)
    if not lane:
        return CodeRoutes(outer.scatter, (), outer.gather)
    spans = [range(micro_batches[ranks[0]].start, micro_batches[ranks[-1]].stop) for ranks in grid.blocks]
    inner = route_flat(rank, dict(zip(lane, spans, strict=True)), slices[rank])
    return CodeRoutes(outer.scatter + inner.scatter, inner.reduces, inner.gather + outer.gather)


def route_tensors(
    rank: int, micro_batches: MicroBatchesByRank, blocks: Mapping[str, range], routes: Mapping[str, Route]
) -> CodeRoutes:
    """Route each tensor as a whole, for replicas that are partitioned differently."""
    tensors = [(blocks[name], routes[name]) for name in sorted(blocks)]
    own = [(span, route) for span, route in tensors if route.reducer == rank]
    others = [(span, route) for span, route in tensors if route.reducer != rank]
    scatter = Round(
        tuple(
            CodeTransfer(route.reducer, micro_batches[rank], span) for span, route in others if rank in route.senders
        ),
        tuple(CodeTransfer(peer, micro_batches[peer], span) for span, route in own for peer in route.senders),
    )
    gather = Round(
        tuple(CodeTransfer(peer, MEAN_ONLY, span) for span, route in own for peer in route.holders if peer != rank),
        tuple(CodeTransfer(route.reducer, MEAN_ONLY, span) for span, route in others),
    )
    return CodeRoutes((scatter,), tuple(span for span, _ in own), (gather,))


def _route_slices(rank: int, micro_batches: MicroBatchesByRank, slices: Mapping[int, range]) -> CodeRoutes:
    peers = [peer for peer in micro_batches if peer != rank]
    scatter = Round(
        tuple(CodeTransfer(peer, micro_batches[rank], slices[peer]) for peer in peers),
        tuple(CodeTransfer(peer, micro_batches[peer], slices[rank]) for peer in peers),
    )
    gather = Round(
        tuple(CodeTransfer(peer, MEAN_ONLY, slices[rank]) for peer in peers),
        tuple(CodeTransfer(peer, MEAN_ONLY, slices[peer]) for peer in peers),
    )
    return CodeRoutes((scatter,), (slices[rank],), (gather,))


def _split(blocks: range, count: int) -> Sequence[range]:
    return [blocks[begin:end] for begin, end in split_evenly(len(blocks), count)]
