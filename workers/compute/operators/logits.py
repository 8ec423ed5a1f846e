"""Chunked reduction of an output head's logits to each token's logsumexp and target logit, on CPUs.

The gradient of a logsumexp is the mean of the table's rows under the softmax. The forward pass accumulates that mean
with an online softmax, so the backward pass recomputes the logits only for the gradient of a trained table.
"""

import math
from collections.abc import Iterator, Sequence

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, ops

from workers.compute.cells.half_storage import read_rows
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import convert, read_tensor
from workers.compute.internals.runtime import is_tracked
from workers.compute.operators.tiles import (
    AB,
    ABT,
    ATB,
    MASKED,
    TILE_SAMPLER,
    TiledOperator,
    check_tile_size,
    expand_column,
    multiply,
    take_rows,
)
from workers.numerics.state import Array

TOKEN_MULTIPLE = 32
"""Skipped tokens fill the last chunk to a multiple of this, because MindSpore caches kernels for each shape."""
Wanted = tuple[bool, bool]
"""Whether the hidden states and the table need gradients."""
_row_max = ops.ArgMaxWithValue(1, keep_dims=True)
_sum_segments = ops.UnsortedSegmentSum()


class ChunkedLogits(TiledOperator):
    """Computes the logits of `chunk_size` tokens for `chunk_size` rows of the table at a time."""

    def __init__(self, chunk_size: int) -> None:
        super().__init__()
        check_tile_size("chunk_size", chunk_size)
        self.chunk_size = int(chunk_size)

    def reduce(self, hidden: Tensor, table: Parameter, rows: Tensor, counted: Tensor) -> Sequence[Tensor]:
        """Return columns of the logsumexps, and of the logits at `rows`. The caller masks those not `counted`."""
        one = ops.ones((1, 1), ms.float32)
        dtype = AB(one, one).dtype  # mixed precision ends before `bprop`, which must recompute the same logits
        wanted = is_tracked(hidden), needs_gradient(table)
        # The row of a token that is not counted becomes -1.
        return self(convert(hidden, dtype), table, (rows + 1) * counted - 1, wanted)[:2]  # type: ignore[no-any-return]

    def construct(self, hidden: Tensor, table: Tensor, rows: Tensor, wanted: Wanted) -> tuple[Tensor, ...]:
        """Return the results of `_reduce_chunk` for all tokens. It skips those whose row is negative."""
        tokens = _select_tokens(rows)
        results = [
            self._reduce_chunk(take_rows(hidden, chunk), table, take_rows(rows, chunk), wanted[0])
            for chunk in self._split_tokens(tokens)
        ]
        order = np.zeros(hidden.shape[0], np.int32)
        order[tokens] = np.arange(len(tokens))
        return tuple(take_rows(ops.concat(parts), order) for parts in zip(*results, strict=True))

    def bprop(
        self, hidden: Tensor, table: Tensor, rows: Tensor, wanted: Wanted, out: Sequence[Tensor], d: Sequence[Tensor]
    ) -> tuple[Tensor | None, ...]:
        """Return the gradients of the hidden states and the table, given those of the outputs."""
        d_hidden = None
        d_table = None
        if wanted[0]:
            d_hidden = _scale_rows(convert(read_rows(table, ops.maximum(rows.reshape(-1), 0))), d[1])
            d_hidden = convert(d_hidden + _scale_rows(out[2], d[0]), hidden.dtype)
        if wanted[1]:
            d_table = convert(ops.concat([*self._differentiate_table(hidden, table, rows, out[0], d)]), table.dtype)
        return d_hidden, d_table, None, None

    def _reduce_chunk(self, hidden: Tensor, table: Tensor, rows: Tensor, with_means: bool) -> tuple[Tensor, ...]:
        """Return the logsumexps, the target logits and, for the gradient, the means of the table's rows."""
        total = ops.zeros(rows.shape, ms.float32)
        targets = total
        shift = total + float(MASKED)
        sums = ops.zeros(hidden.shape, ms.float32)
        for begin, part in self._split_table(table, hidden):
            logits = multiply(ABT, hidden, part)
            columns = ops.minimum(ops.maximum(rows - begin, 0), part.shape[0] - 1)
            targets = ops.select(rows >= begin, ops.gather_elements(logits, 1, columns), targets)
            previous = shift
            shift = ops.maximum(shift, _row_max(logits)[1])
            decay = ops.exp(previous - shift)
            weights = ops.exp(logits - expand_column(shift, logits))
            total = total * decay + weights.sum(1, keepdims=True)
            if with_means:
                sums = _scale_rows(sums, decay) + multiply(AB, weights, part)
        logsumexps = ops.log(total) + shift
        if with_means:
            return logsumexps, targets, _scale_rows(sums, 1 / total)
        return logsumexps, targets

    def _differentiate_table(
        self, hidden: Tensor, table: Tensor, rows: Tensor, logsumexps: Tensor, d: Sequence[Tensor]
    ) -> Iterator[Tensor]:
        """Yield the gradient of each part of the table."""
        tokens = _select_tokens(rows)
        by_logsumexp, by_target = (_scale_rows(convert(hidden), each) for each in d[:2])
        chunks = [
            [take_rows(x, chunk) for x in (hidden, logsumexps, by_logsumexp)] for chunk in self._split_tokens(tokens)
        ]
        by_target = take_rows(by_target, tokens)
        labels = take_rows(rows, tokens).reshape(-1)
        end = 0
        for begin, part in self._split_table(table, hidden):
            if begin > end:  # the startup trace skips parts
                yield ops.zeros((begin - end, table.shape[1]), ms.float32)
            size = part.shape[0]
            end = begin + size
            is_inside = convert(ops.logical_and(labels >= begin, labels < begin + size), ms.int32)
            # Labels outside this part go to one more segment, which is dropped.
            total = _sum_segments(by_target, (labels - begin - size) * is_inside + size, size + 1)[:size]
            for inputs, shift, scaled in chunks:
                logits = multiply(ABT, inputs, part)
                total = total + multiply(ATB, ops.exp(logits - expand_column(shift, logits)), scaled)
            yield total

    def _split_tokens(self, tokens: Array) -> list[Array]:
        return np.split(tokens, range(self.chunk_size, len(tokens), self.chunk_size))

    def _split_table(self, table: Tensor, like: Tensor) -> Iterator[tuple[int, Tensor]]:
        for begin in TILE_SAMPLER.select_tiles(table, self.chunk_size):
            yield begin, convert(read_rows(table, slice(begin, begin + self.chunk_size)), like.dtype)


def _select_tokens(rows: Tensor) -> Array:
    """Return the indexes of the tokens to compute, of which there is at least one."""
    is_skipped = read_tensor(rows)[:, 0] < 0
    count = max(1, len(rows) - int(is_skipped.sum()))
    padded_count = math.ceil(count / TOKEN_MULTIPLE) * TOKEN_MULTIPLE
    return np.argsort(is_skipped, kind="stable")[:padded_count]


def _scale_rows(x: Tensor, factors: Tensor) -> Tensor:
    return x * expand_column(factors, x)
