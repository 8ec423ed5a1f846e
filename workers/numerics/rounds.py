"""The schedule of an all-reduce between devices, in rounds of bounded size.

The buckets that the same ranks need form one sequence, in the order in which the backward pass completes them. Equal
spans of it go to these ranks in turn. A rank adds all partial sums of its span, and sends the result to the others. In
each round, a rank reduces at most one span, so all links are busy also if each bucket has a single owner (ZeRO-1).
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from workers.numerics.routes import Route, Transfers, list_transfers

ALIGNMENT = 256
"""The length of a span is a multiple of this many elements."""


@dataclass(frozen=True, slots=True)
class Piece:
    """The elements [begin, end) of a bucket, which `reducer` sums for all `holders`."""

    bucket: int
    begin: int
    end: int
    reducer: int
    holders: tuple[int, ...]


Round = list[Piece]


@dataclass(frozen=True, slots=True)
class RoundTransfers(Transfers[Piece]):
    """One rank's side of a round, and the counts that all ranks need for its two all-to-alls."""

    max_reduced: int
    """The most pieces that any rank reduces."""
    max_shared: int
    """The most totals that any rank sends to other holders."""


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
    shared = Counter(piece.reducer for piece in pieces if len(piece.holders) > 1)
    return RoundTransfers(own.reduced, own.sent, own.fetched, max(reduced.values()), max(shared.values(), default=0))


def _split_turns(
    sizes: Sequence[int], buckets: Sequence[int], ranks: tuple[int, ...], max_span: int
) -> Iterator[list[Piece]]:
    """Cut a sequence of buckets into turns, each with one span for each rank."""
    total = sum(sizes[bucket] for bucket in buckets)
    span_count = max(1, math.ceil(total / (max_span * len(ranks)))) * len(ranks)
    span = math.ceil(total / (span_count * ALIGNMENT)) * ALIGNMENT
    turns = defaultdict[int, list[Piece]](list)
    position = 0
    for bucket in buckets:
        begin = 0
        while begin < sizes[bucket]:
            length = min(sizes[bucket] - begin, span - position % span)
            turn, place = divmod(position // span, len(ranks))
            turns[turn].append(Piece(bucket, begin, begin + length, ranks[place], ranks))
            begin += length
            position += length
    return iter(turns.values())
