"""Tree reduction is bitwise identical for any assignment of micro-batches to ranks."""

from functools import reduce
from itertools import accumulate, pairwise

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from workers.numerics.flat_buffer import merge
from workers.numerics.reduction import combine, count_partial_sums, cover, cover_round, merges_after, tree_sum
from workers.numerics.sampling import split_by_cost, split_evenly, split_rounds

Value = np.float32


def reference(values: list[Value]) -> Value:
    """The tree, from its definition: the left part is the largest power of two below the count."""
    if len(values) == 1:
        return values[0]
    left = 1
    while left * 2 < len(values):
        left *= 2
    return Value(reference(values[:left]) + reference(values[left:]))


def add(left: Value, right: Value) -> Value:
    return Value(left + right)


values = st.lists(st.floats(-1e6, 1e6, width=32).map(lambda x: Value(x)), min_size=1, max_size=40)


@given(values, st.integers(1, 8), st.integers(0, 8))
def test_any_rank_count_uses_the_same_reduction_tree(leaves: list[Value], ranks: int, absent: int) -> None:
    micro_batch_count = len(leaves) + absent
    parts = {}
    for begin, end in split_evenly(micro_batch_count, min(ranks, micro_batch_count)):
        for low, high in cover(len(leaves), begin, end):
            parts[(low, high)] = reference(leaves[low:high])
    total = combine(len(leaves), parts, add)
    assert total.tobytes() == reference(leaves).tobytes()


@given(values)
def test_stack_of_partial_sums_matches_the_tree(leaves: list[Value]) -> None:
    stack: list[Value] = []
    most = 0
    for micro_batch, leaf in enumerate(leaves):
        stack.append(leaf)
        for _ in range(merges_after((0, len(leaves)), micro_batch)):
            right = stack.pop()
            stack[-1] = add(stack[-1], right)
        most = max(most, len(stack))
    assert len(stack) == 1
    assert stack[0].tobytes() == reference(leaves).tobytes()
    assert most <= len(leaves).bit_length() + 1


@given(
    st.integers(1, 70),
    st.sampled_from([2, 4, 8]),
    st.lists(st.floats(1, 3), min_size=1, max_size=6),
    st.integers(1, 9),
    st.integers(0, 9),
    st.booleans(),
)
def test_groups_are_added_sequentially_on_any_ranks_and_in_any_rounds(count, size, seconds, width, absent, is_even):
    """Tuples record the order of the additions."""
    sums = [reduce(lambda *pair: pair, range(count)[at : at + size]) for at in range(0, count, size)]
    while len(sums) > 1:
        sums = [reduce(lambda *pair: pair, sums[at : at + 2]) for at in range(0, len(sums), 2)]
    by_cost = pairwise(accumulate(split_by_cost(count + absent, seconds, [width] * len(seconds), size), initial=0))
    parts = {}
    for begin, end in split_rounds(count + absent, len(seconds), width, size) if is_even else by_cost:
        stack = []
        peak = 0
        for node in cover(count, begin, end):
            for micro_batch in range(*node):
                stack.append(micro_batch)
                for _ in range(merges_after(node, micro_batch, size)):
                    stack[-2:] = [tuple(stack[-2:])]
                peak = max(peak, len(stack))
            parts[node] = stack[-1]
        assert peak == count_partial_sums(count, begin, end, size)
        for first in range(begin, min(end, count), width):
            last = min(first + width, end, count)
            covered = [each for node in cover_round(count, first, last, size) for each in range(*node)]
            assert covered == [*range(first - first % size, last)]
    assert combine(count, parts, lambda *pair: pair) == sums[0]


@given(st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=30))
def test_tree_sum_follows_the_tree_in_float64(leaves: list[float]) -> None:
    def doubled(part: list[float]) -> float:
        if len(part) == 1:
            return part[0]
        left = 1
        while left * 2 < len(part):
            left *= 2
        return doubled(part[:left]) + doubled(part[left:])

    assert tree_sum(leaves) == doubled(leaves)
    assert tree_sum([]) == 0.0


def test_wider_value_sums_identically_locally_and_after_transfer() -> None:
    draw = np.random.default_rng(0)
    left = draw.standard_normal(10_000).astype(np.float32)
    right = draw.standard_normal(10_000)
    sent = left + right.astype(np.float32)
    merge("gradient", left, right)
    assert (left == sent).all()
