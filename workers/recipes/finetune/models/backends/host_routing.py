"""The permutation of tokens between experts in NumPy, which gives the results of `MoveRows` without its copies."""

from typing import Any

import numpy as np
from mindspore import Tensor, float32, mint

from ..experts import MoveRows, Tensors
from ..long_context import split_rows

BLOCK_ELEMENTS = 1 << 16
"""The operands of one block stay in the L2 cache."""


class HostMoveRows(MoveRows):
    """See `MoveRows`."""

    def construct(self, x: Tensor, rows: Tensors, inverse: Tensors) -> Tensor:
        return sum_rows(x, rows)

    def bprop(self, x: Tensor, rows: Tensors, inverse: Tensors, out: Tensor, gradient: Tensor) -> Any:
        return sum_rows(gradient, inverse), (None,) * len(rows), (None,) * len(inverse)


def sum_rows(x: Tensor, rows: Tensors) -> Tensor:
    """See experts.sum_rows."""
    values = np.ascontiguousarray(x.asnumpy())
    result = mint.empty((len(rows[0]), x.shape[1]), dtype=float32)
    for total, first, *others in split_rows(BLOCK_ELEMENTS, result.asnumpy(), *(each.asnumpy() for each in rows)):
        take_rows(values, first, total)
        for each in others:
            with np.errstate(all="ignore"):  # Muster detects non-finite gradients itself
                total += take_rows(values, each, np.empty_like(total))
    return result


def take_rows(values: Any, rows: Any, out: Any) -> Any:
    """Write some rows to `out`, and return that. The row after the last is zero."""
    values.take(rows, 0, out, "clip")
    out[rows == len(values)] = 0
    return out
