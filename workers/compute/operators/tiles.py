"""The base class and the primitives of operators that compute a large matrix tile by tile."""

from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.device.arrays import make_tensor
from workers.numerics.state import Array

MASKED = np.float32(-1e30)
"""A score whose exponential is zero. Unlike -inf, it can be subtracted from itself."""
AB = ops.MatMul()
ABT = ops.MatMul(transpose_b=True)
ATB = ops.MatMul(transpose_a=True)
"""The matrix products A B, A Bᵀ and Aᵀ B."""
_cast = ops.Cast()


class TiledOperator(nn.Cell):  # type: ignore[misc]
    """A cell whose Python loop selects tiles by the data, so that neither it nor a block around it can be compiled."""


def check_tile_size(name: str, size: object) -> None:
    """Raise ProgramError unless the argument `name` is a positive integer."""
    if not isinstance(size, int | np.integer) or size < 1:
        raise ProgramError(Reason.of("operator_tile_size", name=name, size=repr(size)))


def convert(x: Tensor, dtype: Any = ms.float32) -> Tensor:
    """Return a tensor in a type, without copying one that has it."""
    return x if x.dtype == dtype else _cast(x, dtype)


def multiply(product: ops.Primitive, left: Tensor, right: Tensor) -> Tensor:
    """Return a matrix product in float32, also if mixed precision computes it in 16 bits."""
    return convert(product(left, right))


def take_rows(x: Tensor, rows: Array) -> Tensor:
    """Return some rows of a matrix."""
    return ops.gather(x, make_tensor(rows.astype(np.int32)), 0)


def expand_column(column: Tensor, like: Tensor) -> Tensor:
    """Repeat a column to the width of a matrix. MindSpore's CPU kernels do not vectorize a broadcast."""
    return ops.tile(column, (1, like.shape[1]))
