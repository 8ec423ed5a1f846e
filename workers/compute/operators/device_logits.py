"""Chunked reduction of an output head's logits to each token's logsumexp and target logit, on accelerators.

A chunk has some tokens and the whole table, so that one cross-entropy kernel reduces it. The forward pass also
multiplies the loss's gradient by the table, so the backward pass recomputes the logits only for a trained table.
Nothing is read or uploaded, because the host would wait for the device. Ignored tokens are therefore computed too.

The cross-entropy kernel gets fp32 logits, because it returns the loss in the type of its input.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import mindspore as ms
from mindspore import Parameter, Tensor, ops

from workers.compute.cells.half_storage import read_rows
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import convert
from workers.compute.internals.runtime import is_tracked
from workers.compute.operators.fused import Operator
from workers.compute.operators.logits import Wanted
from workers.compute.operators.tiles import AB, ABT, ATB, TiledOperator, count_up, multiply

CHUNK_LOGITS = 40 << 20
"""About 12 bytes exist for each. At a vocabulary of 151,936, a chunk has 256 tokens, and takes 0.5 GB."""
ALIGNMENT = 128
"""Chunks are a multiple of this if possible, to fill the tiles of the matrix products."""


class DeviceLogits(TiledOperator):
    """Computes the matrix products in `dtype`, and `cross_entropy` in float32. See ascend.compute_cross_entropy."""

    def __init__(self, dtype: Any, cross_entropy: Operator) -> None:
        super().__init__()
        self.compute_dtype = dtype
        self.cross_entropy = cross_entropy

    def reduce(self, hidden: Tensor, table: Parameter, rows: Tensor, counted: Tensor) -> Sequence[Tensor]:
        """Return columns of the logsumexps, and of the logits at `rows`. The caller masks those not `counted`."""
        wanted = is_tracked(hidden), needs_gradient(table)
        return self(hidden, table, convert(rows, ms.int64), wanted)[:2]  # type: ignore[no-any-return]

    def construct(self, hidden: Tensor, table: Tensor, rows: Tensor, wanted: Wanted) -> tuple[Tensor, ...]:
        """Return the results of `_reduce_chunk` for all tokens."""
        inputs = convert(hidden, self.compute_dtype)
        weight = self._read_table(table, slice(None))
        chunks = _list_chunks(hidden.shape[0], table.shape[0])
        results = [self._reduce_chunk(inputs[chunk], weight, rows[chunk], wanted[0]) for chunk in chunks]
        return tuple(map(_join_rows, zip(*results, strict=True)))

    def bprop(
        self, hidden: Tensor, table: Tensor, rows: Tensor, wanted: Wanted, out: Sequence[Tensor], d: Sequence[Tensor]
    ) -> tuple[Tensor | None, ...]:
        """Return the gradients of the hidden states and the table, given those of the outputs."""
        d_hidden = None
        d_table = None
        if wanted[0]:
            # With one partition, the two gradients cancel. A confident token's small gradient then stays exact.
            targets = convert(self._read_table(table, rows.reshape(-1)))
            d_hidden = convert(convert(out[2]) * d[0] + targets * (d[0] + d[1]), hidden.dtype)
        if wanted[1]:
            d_table = convert(_join_rows([*self._differentiate_table(hidden, table, rows, out[0], d)]), table.dtype)
        return d_hidden, d_table, None, None

    def _read_table(self, table: Tensor, rows: slice | Tensor) -> Tensor:
        return convert(read_rows(table, rows, self.compute_dtype), self.compute_dtype)

    def _reduce_chunk(self, hidden: Tensor, weight: Tensor, rows: Tensor, with_gradient: bool) -> tuple[Tensor, ...]:
        """Return the logsumexps, the target logits and, if asked, the gradients of their differences by `hidden`."""
        logits = multiply(ABT, hidden, weight)
        targets = ops.gather_elements(logits, 1, rows)
        losses, *gradient = self.cross_entropy(logits, rows.reshape(-1), with_gradient)
        del logits  # lowers the peak memory
        return losses.reshape(-1, 1) + targets, targets, *(AB(convert(each, weight.dtype), weight) for each in gradient)

    def _differentiate_table(
        self, hidden: Tensor, table: Tensor, rows: Tensor, logsumexps: Tensor, d: Sequence[Tensor]
    ) -> Iterator[Tensor]:
        """Yield the gradient of each range of rows. It has all tokens, so that no partial gradients are added."""
        inputs = convert(hidden, self.compute_dtype)
        ids = count_up(table.shape[0], ms.int64)
        for chunk in _list_chunks(table.shape[0], hidden.shape[0]):
            weight = self._read_table(table, chunk)
            d_logits = ops.exp(multiply(ABT, inputs, weight) - logsumexps) * d[0]
            d_logits = d_logits + convert(ids[chunk] == rows) * d[1]
            yield ATB(convert(d_logits, self.compute_dtype), inputs)


def _list_chunks(count: int, width: int) -> list[slice]:
    """Divide `count` rows of `width` logits each."""
    size = max(1, CHUNK_LOGITS // width)
    size = size // ALIGNMENT * ALIGNMENT or size
    return [slice(begin, begin + size) for begin in range(0, count, size)]


def _join_rows(parts: Sequence[Tensor]) -> Tensor:
    return ops.concat(parts) if len(parts) > 1 else parts[0]
