"""The gradient all-reduce interface and the selection of its algorithm."""

from collections.abc import Callable, Mapping
from typing import Protocol

from workers.collectives.buckets import BucketedReduce, split_buckets
from workers.collectives.buffers import NamedBuffers
from workers.collectives.grid_reduce import GridReduce
from workers.collectives.group import Group
from workers.collectives.mixed_reduce import create_mixed_reduce
from workers.collectives.one_bit_reduce import OneBitReduce
from workers.collectives.tree import Accumulator, ReduceTimes, Totals, TreeReduce
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan
from workers.numerics.flat_buffer import LINE, FlatLayout, Floats
from workers.numerics.mesh import RankGroups
from workers.numerics.reduction import Subtree


class Reduce(Protocol):
    """Header all-gather and deterministic gradient all-reduce for one generation."""

    times: ReduceTimes

    def begin(self, key: tuple[int, int], micro_batch_count: int, result: Floats, sums: Accumulator) -> None:
        """Start a step of `micro_batch_count` micro-batches, before `sums` gets a gradient. `key` is (seed, step).

        The all-reduce may subscribe to `sums` and write to `result` from now on. `collect` and `finish` follow.
        """

    def gather_headers(self, header: Header) -> tuple[Header, ...]:
        """All-gather the headers and return them in rank order."""

    def collect(self, header: Header, micro_batch_count: int, mine: Mapping[Subtree, Floats]) -> Totals:
        """All-gather the headers and start the reduce-scatter of `mine`, this rank's partial sums."""

    def finish(self, totals: Totals, result: Floats) -> None:
        """Reduce this rank's slice and all-gather the slices into `result`, which may be one of `mine`."""


def create_all_reduce(  # noqa: PLR0913
    plan: Plan,
    group: Group,
    groups: RankGroups,
    layout: FlatLayout,
    zeros: Callable[[int], Floats],
    *,
    overlaps: bool = False,
    is_one_bit: bool = False,
) -> Reduce:
    """Create the all-reduce that suits the plan. `zeros` allocates shared memory.

    `overlaps` allows buckets that overlap the backward pass. It changes the messages, so all ranks must agree on it.
    `is_one_bit` quantizes the gradients, which does not overlap.
    """
    # Only the pages that are written take memory.
    shared = zeros(layout.size // 2 + LINE if plan.smaller is None else layout.size)
    lent = NamedBuffers(zeros)

    def create(part: FlatLayout) -> GridReduce | TreeReduce:
        if plan.smaller is not None:
            return create_mixed_reduce(group, part, plan, shared)
        if plan.is_grid:
            return GridReduce(group, part, groups, shared, lent)
        return TreeReduce(group, part, groups.ranges, shared, groups.dp_group)

    if is_one_bit:
        return OneBitReduce(group, layout, plan, groups, create)
    can_overlap = overlaps and plan.smaller is None and len(groups.dp_group) > 1
    if can_overlap and len(split_buckets(layout.size)) > 1:
        return BucketedReduce(group, layout, groups, create)
    return create(layout)
