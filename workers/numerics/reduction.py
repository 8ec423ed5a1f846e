"""The fixed binary summation tree that makes gradient reduction bitwise reproducible.

In the tree over m micro-batches, the left child covers the largest power of two below m, recursively and without
padding. Each rank holds a contiguous range, and therefore complete subtrees. Combining their partial sums in tree order
gives the same result for any number of ranks.

With accumulation groups, each subtree of `group_size` micro-batches is added sequentially instead, in one buffer. The
size is a power of two and ranks hold whole groups, so the tree above the groups, and thus the all-reduce, is the same.

For example, seven micro-batches are added as ((0 + 1) + (2 + 3)) + ((4 + 5) + 6). Of two ranks with the ranges [0, 3)
and [3, 7), the first sends the partial sums 0 + 1 and 2, and the second sends 3 and (4 + 5) + 6. The first must not add
2 to 0 + 1 beforehand: floating-point addition is not associative, and one rank alone would never compute that sum.
`cover` finds a rank's subtrees, and `combine` adds those of all ranks.

Every place that adds gradients must follow this tree: a rank's accumulation (compute/engine/accumulation.py), the
all-reduce on hosts (collectives/tree.py) and on devices (compute/transport), and `ctx.Sum`. Changing the tree would
change every job's hash.
"""

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

Value = TypeVar("Value")
Subtree = tuple[int, int]
"""A subtree, identified by its range [begin, end) of micro-batches."""


def split(begin: int, end: int) -> int:
    """Return the boundary between the children of node [begin, end)."""
    left_size = 1 << ((end - begin - 1).bit_length() - 1)  # the largest power of two below the node's size
    return begin + left_size


@lru_cache(maxsize=1024)
def cover(micro_batch_count: int, begin: int, end: int) -> tuple[Subtree, ...]:
    """Return, in order, the largest subtrees within [begin, end) of the tree over `micro_batch_count` leaves."""

    def within(left: int, right: int) -> Iterator[Subtree]:
        if begin <= left and right <= end:
            yield (left, right)
        elif left < end and begin < right:
            middle = split(left, right)
            yield from within(left, middle)
            yield from within(middle, right)

    return tuple(within(0, micro_batch_count)) if micro_batch_count > 0 and begin < end else ()


def cover_round(micro_batch_count: int, begin: int, end: int, group_size: int) -> tuple[Subtree, ...]:
    """Return `cover` of the whole groups in [begin, end), and each other group from its start up to at most `end`."""
    first = min(end, begin + -begin % group_size)
    last = max(first, end - end % group_size)
    continued = [(begin - begin % group_size, first)] if begin < first else []
    started = [(last, end)] if last < end else []
    return (*continued, *cover(micro_batch_count, first, last), *started)


def join_subtrees(micro_batch_count: int, subtrees: Iterable[Subtree]) -> tuple[Subtree, ...]:
    """Return, in order, the largest subtrees that can be summed from these disjoint ones."""
    begins: dict[int, int] = {}
    for begin, end in sorted(subtrees):
        begins[end] = begins.pop(begin, begin)
    return tuple(node for end, begin in begins.items() for node in cover(micro_batch_count, begin, end))


def combine(micro_batch_count: int, parts: Mapping[Subtree, Value], add: Callable[[Value, Value], Value]) -> Value:
    """Add the `parts`, a set of subtrees that together cover the tree, in tree order.

    `add(left, right)` may reuse `left`.
    """
    return combine_below((0, micro_batch_count), parts, add)


def combine_below(node: Subtree, parts: Mapping[Subtree, Value], add: Callable[[Value, Value], Value]) -> Value:
    """Sum the subtree `node` in tree order from the `parts` that cover it."""
    if node in parts:
        return parts[node]
    middle = split(*node)
    left = combine_below((node[0], middle), parts, add)
    return add(left, combine_below((middle, node[1]), parts, add))


def tree_sum(values: Sequence[float]) -> float:
    """Add one float per micro-batch in tree order; 0.0 for none."""
    # Each round adds the neighbors on one level of the tree. An unpaired last value moves up unchanged.
    while len(values) > 1:
        sums = list(map(operator.add, values[::2], values[1::2]))
        values = [*sums, *values[2 * len(sums) :]]
    return values[0] if values else 0.0


def tree_sum_rows(rows: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the `tree_sum` of each column."""
    if not len(rows):
        return np.zeros(rows.shape[1:])
    with np.errstate(all="ignore"):  # as for Python's floats, an overflow is no reason for a warning
        while len(rows) > 1:
            sums = rows[:-1:2] + rows[1::2]
            rows = np.concatenate((sums, rows[-1:])) if len(rows) % 2 else sums
    totals: NDArray[np.float64] = rows[0]
    return totals


def merges_after(node: Subtree, micro_batch: int, group_size: int = 1) -> int:
    """Return how many times to merge the top two partial sums after pushing micro-batch `micro_batch` on the stack.

    Pushing all micro-batches of `node` in order yields its sum in tree order, with logarithmic stack depth.
    """
    begin, end = node
    due = 0  # the number of right turns with which the path from the node to the micro-batch ends
    while end - begin > group_size:
        middle = split(begin, end)
        if micro_batch < middle:
            end = middle
            due = 0
        else:
            begin = middle
            due += 1
    continues_group = micro_batch > begin
    return continues_group + (due if micro_batch == end - 1 else 0)


def count_partial_sums(micro_batch_count: int, begin: int, end: int, group_size: int = 1) -> int:
    """Return the peak number of partial sums that a rank holds while it accumulates micro-batches [begin, end)."""
    depth = 0
    peak = 0
    for node in cover(micro_batch_count, begin, end):
        for micro_batch in range(*node):
            depth += 1 - merges_after(node, micro_batch, group_size)
            peak = max(peak, depth)
    return peak


def count_device_copies(
    micro_batch_count: int, share: tuple[int, int], width: int, keeps_subtrees: bool, group_size: int
) -> tuple[int, int]:
    """Return the most copies of the gradients on a device before a round of `width` micro-batches, and at the end.

    Unless the device `keeps_subtrees`, each subtree's sum is downloaded once it is complete.
    """
    sizes = tuple(end - begin for begin, end in cover(micro_batch_count, *share))
    return _find_max_depth(sizes, width, keeps_subtrees, group_size), len(sizes) if keeps_subtrees else 0


@lru_cache(maxsize=4096)
def _find_max_depth(sizes: tuple[int, ...], width: int, keeps_subtrees: bool, group_size: int) -> int:
    """Return the most partial sums before a round, for subtrees of these sizes."""
    peak = 0
    depth = 0
    for size, begin in zip(sizes, accumulate(sizes, initial=0), strict=False):
        for index in range(size):
            if (begin + index) % width == 0:
                peak = max(peak, depth)
            depth += 1 - merges_after((0, size), index, group_size)
        depth = depth if keeps_subtrees else 0
    return peak
