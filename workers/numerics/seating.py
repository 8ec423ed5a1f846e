"""Which ranks of a generation hold the same pieces of the network, which the rest of a replica, and which compute?

Pure. The ranks of a generation are numbered replica by replica, and within one stage by stage. It must not know what a
piece is.
"""

from dataclasses import dataclass

from workers.wire.protocol import Layout, Plan


@dataclass(frozen=True, slots=True)
class Place:
    """Where one rank stands among the members of a generation."""

    shards: tuple[int, int]
    """The shards [begin, end) that its replica computes."""
    column: tuple[int, ...]
    """The ranks with the same pieces of the network: they add gradients."""
    twins: tuple[int, ...]
    """Those of them that also have the same part of the optimizer's states: they copy states from each other."""
    sharers: tuple[int, ...]
    """Those of its replica that have the other parts."""
    ranges: tuple[tuple[int, int], ...]
    """The shards of each rank of the column."""
    row: tuple[int, ...]
    """The ranks with the other parts of the same cells."""
    before: int
    """The rank with the same place in the stage before; for the first stage in the last one, as two runs may need."""
    after: int
    """Likewise in the next stage."""
    speaks: bool
    """Whether it tells the peers what the replica's shards gave: one rank of each does."""


def computing(ranks: int, each: int, redundancy: int) -> int:
    """Return how many of so many ranks compute shards, in replicas of `each`: the first ones.

    With `redundancy`, half of the replicas only repeat every update, so that each part of the state is held twice.
    """
    return ranks - redundancy * (ranks // each // 2) * each


def place_of(plan: Plan, rank: int) -> Place:
    """Return the place of a member of the plan."""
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
    """Return the ranks of each copy of the network: those that compute the same shards."""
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
