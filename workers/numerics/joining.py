"""Joint passes: short micro-batches that share one forward and backward pass, with the results of separate passes.

Each pass reads all weights once, which takes as long as computing dozens of tokens. The CPU kernels compute each token
independently of the others, and add the gradients of the joined micro-batches in the order of reduction.py. A rank can
therefore join any subtree of the summation tree, and other ranks need not know. Even a pass of one micro-batch skips
the tokens that no label depends on, and computes a beginning that its samples share only once.

Model parallelism rules out joint passes, because other ranks would have to make the same ones. So do compression and a
fixed loss scale, which apply to each micro-batch, and accumulation groups, which are not added along the tree. The
recipe allows them only if each gradient comes from one operator and there is no dropout.

A weight's gradient is summed over the rows of a separate pass. Padding to the pass's length moves the rows of a
micro-batch's later samples, and with them the ends of the chains. A sum of several chains therefore omits that padding.
Head norms need this, because they have a row for each token and head.
"""

from collections.abc import Callable, Iterator, Sequence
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
ListTokens = Callable[..., Sequence[Array]]
"""Given the columns, returns the ids, the positions and whether each token has a label, as (sequences, length)."""
Claim = Callable[[str], Array | None]
"""Given a weight's name, returns the memory that will hold its gradient, at most once and only if that is free."""


@dataclass(frozen=True, slots=True, eq=False)
class JointPass:
    """The rows of each tensor belong to `count` micro-batches, in equal parts."""

    count: int
    is_needed: Array
    """For each row, whether a label of its sample is at or after it. Other rows affect neither loss nor gradients."""
    sources: Array
    """For each row, the first one with the same values in the forward pass, as in a shared system prompt."""
    is_own: Array
    """For each row, whether its micro-batch has it in a separate pass too. `join_columns` adds the others."""
    claim_gradient: Claim
    totals: list[list[float]] = field(default_factory=list)
    """Each micro-batch's part of the loss, and then of its weight. The operator that sums them appends these."""


PRESENT: ContextVar[JointPass | None] = ContextVar("joint pass", default=None)


def find_sources(ids: Array, positions: Array, is_needed: Array) -> Array:
    """Return `JointPass.sources`. A sample shares its beginning with the sample before it, if that needs those rows."""
    sources = np.arange(ids.size).reshape(ids.shape)
    is_equal = (ids[1:] == ids[:-1]) & (positions[1:] == positions[:-1]) & is_needed[:-1]
    for sample, length in enumerate(np.logical_and.accumulate(is_equal, 1).sum(1), 1):
        sources[sample, :length] = sources[sample - 1, :length]
    return sources.ravel()


@contextmanager
def running_jointly(
    count: int, tokens: Sequence[Array], claim: Claim = lambda name: None, lengths: Sequence[int] = ()
) -> Iterator[JointPass]:
    """Set PRESENT for a pass of a causal model. See ListTokens for `tokens`.

    `lengths` has each micro-batch's length before `join_columns`.
    """
    ids, positions, has_label = tokens
    is_needed = np.logical_or.accumulate(has_label[:, ::-1], 1)[:, ::-1]
    ends = np.repeat(lengths or [ids.shape[1]] * count, len(ids) // count)
    is_own = np.arange(ids.shape[1]) < ends[:, None]
    joint = JointPass(count, is_needed.ravel(), find_sources(ids, positions, is_needed), is_own.ravel(), claim)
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
