"""The schedule of an all-reduce between devices, in rounds of bounded size.

The buckets that the same ranks need form one sequence, in the order in which the backward pass completes them. Equal
spans of it go to these ranks in turn. A rank adds all partial sums of its span, and sends the result to the others. In
each round, a rank reduces at most one span, so all links are busy also if each bucket has a single owner (ZeRO-1).

A rank's host time grows with its peers, so a group that spans nodes has two levels, as in grid.py. A block has the
ranks of one node. It reduce-scatters, the ranks with the same spans in all blocks (a lane) all-reduce them, and the
block all-gathers. A block adds only whole subtrees, so the order of the additions stays that of reduction.py.

A group keeps one level if two would need more transfers, as with blocks of eight and four ranks, or with one rank of
the group on each node. So does a group of chips without a mesh, on which HCCL may refuse a block's communicator.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain

from workers.numerics.reduction import Subtree, join_subtrees
from workers.numerics.routes import Route, Transfers, list_transfers

ALIGNMENT = 256
"""The length of a span is a multiple of this many elements."""
Ranks = tuple[int, ...]
Subtrees = Mapping[int, Sequence[Subtree]]
"""By rank: the subtrees of which it has the sums."""


@dataclass(frozen=True, slots=True)
class BucketRange:
    """The elements [begin, end) of a bucket, which `reducer` sums for all `holders`."""

    bucket: int
    begin: int
    end: int
    reducer: int
    holders: tuple[int, ...]


Round = list[BucketRange]


@dataclass(frozen=True, slots=True)
class RoundTransfers(Transfers[BucketRange]):
    """One rank's side of a round, and the counts that all ranks need for its two all-to-alls."""

    max_reduced: int
    """The most pieces that any rank reduces."""
    max_shared: int
    """The most totals that any rank sends to other holders."""


@dataclass(frozen=True, slots=True)
class Level:
    """One rank's side of the rounds among the ranks of `nodes`."""

    rank: int
    nodes: Subtrees
    roots: Sequence[Subtree]
    """The subtrees that these ranks can sum without others."""
    sizes: Sequence[int]
    rounds: Sequence[RoundTransfers]


@dataclass(frozen=True, slots=True)
class Buckets:
    """The vectors of an all-reduce."""

    sizes: Sequence[int]
    holders: Sequence[Ranks]
    """The ranks that need each total."""
    order: Sequence[int]
    """The order in which they become complete."""


def find_blocks(ranks: Ranks, meshes: Sequence[str]) -> tuple[Ranks, ...]:
    """Group ranks by their entries in `meshes`, if any. Return one block if two levels would not save transfers."""
    found = defaultdict[str, list[int]](list)
    for rank in ranks:
        found[meshes[rank] if meshes else ""].append(rank)
    lanes = min(map(len, found.values()))
    widest = max(map(len, found.values()))
    # The smallest block sets the number of lanes, and fewer lanes need more rounds on both levels.
    transfers = (widest * widest + len(found)) / lanes
    return tuple(map(tuple, found.values())) if transfers < len(ranks) else (ranks,)


def plan_level(rank: int, nodes: Subtrees, buckets: Buckets, max_sums: int) -> Level:
    """Plan an all-reduce in one level. In a round, a rank adds about `max_sums` elements of partial sums."""
    subtrees = [*chain(*nodes.values())]
    planned = plan_rounds(buckets.sizes, buckets.holders, buckets.order, max_sums // len(subtrees))
    rounds = [route_round(rank, tuple(nodes), pieces) for pieces in planned]
    return Level(rank, nodes, [(0, max(end for _, end in subtrees))], buckets.sizes, rounds)


def plan_two_levels(
    rank: int, nodes: Subtrees, buckets: Buckets, max_sums: int, blocks: Sequence[Ranks]
) -> tuple[Level, Level | None]:
    """Return the level of a rank's block, and that of its lane, whose buckets are the pieces that the rank reduces.

    The extra ranks of a longer block have no lane. A lane's ranks need not be holders of its pieces.
    """
    count = max(end for _, end in chain(*nodes.values()))
    subtrees = {block: [node for member in block for node in nodes[member]] for block in blocks}
    roots = {block: join_subtrees(count, each) for block, each in subtrees.items()}
    own = next(block for block in blocks if rank in block)
    reducers = own[: min(map(len, blocks))]
    rounds = _route_block(rank, own, reducers, buckets, max_sums // max(map(len, subtrees.values())))
    within = Level(rank, {member: nodes[member] for member in own}, roots[own], buckets.sizes, rounds)
    if rank not in reducers:
        return within, None
    lane = {block[own.index(rank)]: each for block, each in roots.items()}
    sizes = [piece.end - piece.begin for transfers in rounds for piece, _ in transfers.reduced]
    # A block's sums wait in staging memory, so the block with the most subtrees limits the size of a round.
    lane_sums = max_sums * sum(map(len, lane.values())) // (len(lane) * max(map(len, lane.values())))
    return within, plan_level(rank, lane, Buckets(sizes, [tuple(lane)] * len(sizes), range(len(sizes))), lane_sums)


def _route_block(rank: int, block: Ranks, reducers: Ranks, buckets: Buckets, max_span: int) -> list[RoundTransfers]:
    """Return a rank's side of its block's rounds. All blocks cut the buckets into the same pieces."""
    holders = [tuple(member for member in block if member in ranks) for ranks in buckets.holders]
    planned = plan_rounds(buckets.sizes, [reducers] * len(holders), buckets.order, max_span)
    rounds = ([replace(piece, holders=holders[piece.bucket]) for piece in pieces] for pieces in planned)
    return [route_round(rank, block, pieces) for pieces in rounds]


def plan_rounds(
    sizes: Sequence[int], holders: Sequence[tuple[int, ...]], order: Sequence[int], max_span: int
) -> list[Round]:
    """Return the rounds for buckets with these sizes and holders. A rank reduces about `max_span` elements in each."""
    sequences = defaultdict[tuple[int, ...], list[int]](list)
    for bucket in order:
        sequences[holders[bucket]].append(bucket)
    turns = [turn for ranks, buckets in sequences.items() for turn in _split_turns(sizes, buckets, ranks, max_span)]
    positions = {bucket: position for position, bucket in enumerate(order)}
    rounds = defaultdict[int, Round](list)
    free_from = defaultdict[int, int](int)
    for turn in sorted(turns, key=lambda turn: positions[turn[-1].bucket]):
        number = max(free_from[rank] for rank in turn[0].holders)
        rounds[number] += turn
        free_from.update(dict.fromkeys(turn[0].holders, number + 1))
    return [rounds[number] for number in sorted(rounds)]


def route_round(rank: int, ranks: tuple[int, ...], pieces: Round) -> RoundTransfers:
    """Return a rank's side of a round, in which all `ranks` send their partial sums."""
    own = list_transfers(rank, ((piece, Route(piece.reducer, ranks, piece.holders)) for piece in pieces))
    reduced = Counter(piece.reducer for piece in pieces)
    shared = Counter(piece.reducer for piece in pieces if piece.holders not in ((), (piece.reducer,)))
    return RoundTransfers(own.reduced, own.sent, own.fetched, max(reduced.values()), max(shared.values(), default=0))


def _split_turns(
    sizes: Sequence[int], buckets: Sequence[int], ranks: tuple[int, ...], max_span: int
) -> Iterator[list[BucketRange]]:
    """Cut a sequence of buckets into turns, each with one span for each rank."""
    total = sum(sizes[bucket] for bucket in buckets)
    span_count = max(1, math.ceil(total / (max_span * len(ranks)))) * len(ranks)
    span = math.ceil(total / (span_count * ALIGNMENT)) * ALIGNMENT
    turns = defaultdict[int, list[BucketRange]](list)
    position = 0
    for bucket in buckets:
        begin = 0
        while begin < sizes[bucket]:
            length = min(sizes[bucket] - begin, span - position % span)
            turn, place = divmod(position // span, len(ranks))
            turns[turn].append(BucketRange(bucket, begin, begin + length, ranks[place], ranks))
            begin += length
            position += length
    return iter(turns.values())
