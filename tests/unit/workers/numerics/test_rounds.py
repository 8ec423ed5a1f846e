"""The schedule of the all-reduce between devices."""

from collections import Counter

import pytest

from workers.numerics.rounds import ALIGNMENT, plan_rounds

RANKS = tuple(range(8))
LAYER = [4096 * 4096, 1024 * 4096, 1024 * 4096, 4096 * 4096, *[12288 * 4096] * 3]
SIZES = [151936 * 4096, *LAYER * 36, 308_225, 151936 * 4096]
"""Qwen3-8B's matrices, and its joined norms."""
ORDER = range(len(SIZES))[::-1]
SPAN = 1 << 23


def assign_owners(owner_count):
    loads = Counter(dict.fromkeys(range(owner_count), 0))
    holders = {}
    for bucket in sorted(ORDER, key=SIZES.__getitem__, reverse=True):
        owner = min(loads, key=loads.get)
        loads[owner] += SIZES[bucket]
        holders[bucket] = RANKS[owner::owner_count]
    return [holders[bucket] for bucket in range(len(SIZES))]


@pytest.mark.parametrize("owner_count", [1, 2, 8])
def test_rounds_cover_each_element_once_and_keep_all_ranks_busy(owner_count):
    holders = assign_owners(owner_count)
    rounds = plan_rounds(SIZES, holders, ORDER, SPAN)
    ends = Counter()
    sent = Counter()
    for pieces in rounds:
        reduced = Counter()
        for piece in pieces:
            assert piece.begin == ends[piece.bucket]
            assert piece.reducer in piece.holders == holders[piece.bucket]
            ends[piece.bucket] = piece.end
            length = piece.end - piece.begin
            reduced[piece.reducer] += length
            sent.update({rank: length for rank in RANKS if rank != piece.reducer})
            sent[piece.reducer] += length * (len(piece.holders) - 1)
        assert max(reduced.values()) <= SPAN + ALIGNMENT
    assert ends == dict(enumerate(SIZES))
    assert len(rounds) <= 1.02 * sum(SIZES) / (8 * SPAN)
    ring = sum(SIZES) * (7 + 8 // owner_count - 1) / 8
    assert max(sent.values()) <= 1.01 * ring


def test_a_late_bucket_of_all_ranks_does_not_delay_the_owners_buckets():
    rounds = plan_rounds([512] * 3, [(0, 1), (0,), (1,)], [2, 1, 0], 512)
    assert [[piece.bucket for piece in pieces] for pieces in rounds] == [[2, 1], [0, 0]]
