"""Joint passes: short micro-batches that share one forward and backward pass, with the results of separate passes.

Each pass reads all weights once, which takes as long as computing dozens of tokens. The CPU kernels compute each token
independently of the others, and add the gradients of the joined micro-batches in the order of reduction.py. A rank can
therefore join any subtree of the summation tree, and other ranks need not know.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

import numpy as np

from workers.numerics.reduction import Subtree, split
from workers.numerics.state import Array

MAX_JOINED = 8
"""The micro-batches that are loaded together."""
PASS_TOKENS = 48
"""The fixed cost of a pass, in tokens of padding."""


@dataclass(frozen=True, slots=True, eq=False)
class JointPass:
    """The rows of each tensor belong to `count` micro-batches, in equal parts."""

    count: int
    is_needed: Array
    """For each row, whether a label of its sample is at or after it. Other rows affect neither loss nor gradients."""
    sources: Array
    """For each row, the first one with the same values in the forward pass, as in a shared system prompt."""
    totals: list[list[float]] = field(default_factory=list)
    """Each micro-batch's part of the loss, and then of its weight. The operator that sums them appends these."""


PRESENT: ContextVar[JointPass | None] = ContextVar("joint pass", default=None)


@contextmanager
def running_jointly(count: int, columns: Sequence[Array], padding: Sequence[int]) -> Iterator[JointPass]:
    """Set PRESENT for a pass of a causal model, whose last column has the labels."""
    *inputs, labels = columns
    is_needed = np.logical_or.accumulate(labels[:, ::-1] != padding[-1], 1)[:, ::-1]
    is_repeated = np.logical_and.accumulate(np.all([each == each[0] for each in inputs], 0), 1) & is_needed[0]
    rows = np.arange(labels.size).reshape(labels.shape)
    joint = JointPass(count, is_needed.ravel(), np.where(is_repeated, rows[0], rows).ravel())
    token = PRESENT.set(joint)
    try:
        yield joint
    finally:
        PRESENT.reset(token)


def divide_subtree(node: Subtree, most: int) -> Iterator[Subtree]:
    """Yield the largest subtrees that have at most `most` micro-batches."""
    if node[1] - node[0] <= most:
        yield node
        return
    middle = split(*node)
    yield from divide_subtree((node[0], middle), most)
    yield from divide_subtree((middle, node[1]), most)


def choose_passes(begin: int, shapes: Sequence[tuple[int, ...]], max_tokens: int) -> Iterator[Subtree]:
    """Divide a subtree into passes. `shapes` has the samples and the length of each micro-batch from `begin` on."""
    count = len(shapes)
    has_equal_samples = len({samples for samples, _ in shapes}) == 1
    tokens = [samples * length for samples, length in shapes]
    padded = count * max(tokens)
    is_faster = padded - sum(tokens) < (count - 1) * PASS_TOKENS
    if count == 1 or (has_equal_samples and padded <= max_tokens and is_faster):
        yield begin, begin + count
        return
    middle = split(0, count)
    yield from choose_passes(begin, shapes[:middle], max_tokens)
    yield from choose_passes(begin + middle, shapes[middle:], max_tokens)


def join_columns(batches: Sequence[Sequence[Array]], padding: Sequence[int]) -> list[Array]:
    """Concatenate the samples of each column, after padding them to one length."""
    length = max(columns[0].shape[1] for columns in batches)
    joined = []
    for arrays, value in zip(zip(*batches, strict=True), padding, strict=True):
        column = np.full((len(arrays), len(arrays[0]), length), value, arrays[0].dtype)
        for rows, array in zip(column, arrays, strict=True):
            rows[:, : array.shape[1]] = array
        joined.append(column.reshape(-1, length))
    return joined
