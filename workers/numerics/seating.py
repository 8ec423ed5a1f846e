"""The device mesh: each rank's coordinates and its data-, tensor- and pipeline-parallel groups.

Ranks are numbered with the tensor-parallel rank varying fastest, then the pipeline stage, the optimizer shard and the
replica. A replica is a group of ranks that together hold the whole training state once. A seat is a rank's index within
its replica.
"""

from dataclasses import dataclass

from workers.wire.protocol import Layout, Plan


@dataclass(frozen=True, slots=True)
class Place:
    """A rank's micro-batches and communication groups in one generation."""

    shards: tuple[int, int]
    """The micro-batches [begin, end) that the rank computes."""
    column: tuple[int, ...]
    """The data-parallel group: ranks with the same model partition, which all-reduce gradients."""
    twins: tuple[int, ...]
    """The ranks with the same model partition and optimizer shard, which can copy state from each other."""
    sharers: tuple[int, ...]
    """The optimizer sharding (ZeRO-1) group."""
    ranges: tuple[tuple[int, int], ...]
    """The micro-batches of each rank in the data-parallel group."""
    row: tuple[int, ...]
    """The tensor-parallel group."""
    before: int
    """The corresponding rank in the previous stage. Wraps around for the interleaved schedule."""
    after: int
    """The corresponding rank in the next stage."""
    speaks: bool
    """Whether this rank reports the losses and metrics of its data-parallel replica."""


def computing(ranks: int, each: int, redundancy: int) -> int:
    """Return the number of leading ranks that compute micro-batches, with `each` ranks per replica.

    With `redundancy`, half of the replicas are hot standbys that only apply updates, so all state is held twice.
    """
    return ranks - redundancy * (ranks // each // 2) * each


def place_of(plan: Plan, rank: int) -> Place:
    """Return the communication groups of a member of the plan."""
    layout, ranks = _alike(plan, rank)
    copy, in_copy = divmod(rank - ranks[0], layout.network)
    stage, part = divmod(in_copy, layout.tensor)
    first_of_copy = ranks[0] + copy * layout.network
    first_of_stage = first_of_copy + stage * layout.tensor
    in_replica = (rank - ranks[0]) % layout.ranks
    first_of_replica = rank - in_replica
    column = tuple(ranks[in_copy :: layout.network])
    return Place(
        shards=(plan.members[rank].begin, plan.members[rank].end),
        column=column,
        twins=tuple(ranks[in_replica :: layout.ranks]),
        sharers=tuple(range(first_of_replica + in_copy, first_of_replica + layout.ranks, layout.network)),
        ranges=tuple((plan.members[other].begin, plan.members[other].end) for other in column),
        row=tuple(range(first_of_stage, first_of_stage + layout.tensor)),
        before=first_of_copy + (in_copy - layout.tensor) % layout.network,
        after=first_of_copy + (in_copy + layout.tensor) % layout.network,
        speaks=stage == layout.stages - 1 and part == 0,
    )


def copies_of(plan: Plan) -> tuple[range, ...]:
    """Return the ranks of each data-parallel replica."""
    found, begin = list[range](), 0
    while begin < len(plan.members):
        layout, _ = _alike(plan, begin)
        found.append(range(begin, begin + layout.network))
        begin += layout.network
    return tuple(found)


def _alike(plan: Plan, rank: int) -> tuple[Layout, range]:
    """Return the layout of a member's replica, and all ranks in replicas of that layout."""
    count = len(plan.members)
    first = count if plan.smaller is None else count - plan.smaller.ranks
    return (plan.layout, range(first)) if plan.smaller is None or rank < first else (plan.smaller, range(first, count))
