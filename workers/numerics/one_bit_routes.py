"""Routing of 1-bit codes for the flat, hierarchical and degraded-replica all-reduce.

A sum of codes cannot be sent losslessly in one bit. Each block therefore has one reducer, which receives its codes of
all micro-batches. Block ranges refer to the rank's own quantized tensors, concatenated.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from workers.numerics.grid import Grid
from workers.numerics.one_bit import MEAN
from workers.numerics.routes import Route, list_transfers, route_slices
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
    return _route_blocks(rank, micro_batches, route_slices(_split(blocks, len(micro_batches)), tuple(micro_batches)))


def route_grid(rank: int, micro_batches: MicroBatchesByRank, blocks: range, grid: Grid) -> CodeRoutes:
    """Split the blocks among the lanes, and then within each lane. The first round only collects codes."""
    neighbors = grid.blocks[grid.block_of(rank)]
    lane = grid.lane_of(rank)
    outer = _route_blocks(rank, micro_batches, route_slices(_split(blocks, len(grid.lanes)), neighbors))
    if not lane:
        return outer
    spans = [range(micro_batches[ranks[0]].start, micro_batches[ranks[-1]].stop) for ranks in grid.blocks]
    inner = route_flat(rank, dict(zip(lane, spans, strict=True)), outer.reduces[0])
    return CodeRoutes(outer.scatter + inner.scatter, inner.reduces, inner.gather + outer.gather)


def route_tensors(
    rank: int, micro_batches: MicroBatchesByRank, blocks: Mapping[str, range], routes: Mapping[str, Route]
) -> CodeRoutes:
    """Route each tensor as a whole, for replicas that are partitioned differently."""
    return _route_blocks(rank, micro_batches, [(blocks[name], routes[name]) for name in sorted(blocks)])


def _route_blocks(rank: int, micro_batches: MicroBatchesByRank, routes: Iterable[tuple[range, Route]]) -> CodeRoutes:
    transfers = list_transfers(rank, routes)
    own = transfers.reduced
    scatter = Round(
        tuple(CodeTransfer(reducer, micro_batches[rank], span) for span, reducer in transfers.sent),
        tuple(CodeTransfer(peer, micro_batches[peer], span) for span, route in own for peer in route.senders),
    )
    gather = Round(
        tuple(CodeTransfer(peer, MEAN_ONLY, span) for span, route in own for peer in route.holders),
        tuple(CodeTransfer(reducer, MEAN_ONLY, span) for span, reducer in transfers.fetched),
    )
    return CodeRoutes((scatter,), tuple(span for span, _ in own), (gather,))


def _split(blocks: range, count: int) -> Sequence[range]:
    return [blocks[begin:end] for begin, end in split_evenly(len(blocks), count)]
