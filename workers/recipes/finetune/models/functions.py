"""The functions and reductions of routers, gates and losses. The last bits of MindSpore's depend on the CPU.

A cell gets them from `Backend.functions`. That includes each broadcast of a tensor that has a gradient, which is a sum.
"""

from mindspore import Tensor, get_current_device, mint, ops

from .linear import matmul_transposed
from .operators import broadcast, softmax

IS_ASCEND = get_current_device().device_target == "Ascend"


class Functions:
    """MindSpore's own operators. A compiled cell must keep each function that it calls in an attribute."""

    exp = staticmethod(ops.exp)
    sigmoid = staticmethod(ops.sigmoid)
    # CANN would compile `ops.softplus` for each shape.
    softplus = staticmethod(mint.nn.functional.softplus if IS_ASCEND else ops.softplus)
    softmax = staticmethod(softmax)
    tile = staticmethod(ops.tile)
    project = staticmethod(matmul_transposed)

    @staticmethod
    def logsumexp(x: Tensor) -> Tensor:
        """Return a column with the logsumexp of each row."""
        return ops.logsumexp(x, 1, True)

    @staticmethod
    def sum(x: Tensor, *axis: int, **options: bool) -> Tensor:
        """Return the sum of all elements, or the sums along one axis. The only option is `keepdims`."""
        return x.sum(*axis, **options)

    @staticmethod
    def mean(x: Tensor, *axis: int) -> Tensor:
        """Return the mean of all elements, or the means along one axis."""
        return x.mean(*axis)

    @staticmethod
    def scale_rows(x: Tensor, column: Tensor) -> Tensor:
        """Multiply each row by its factor."""
        return x * broadcast(column, (1, x.shape[1]))

    @staticmethod
    def divide_rows(x: Tensor, column: Tensor) -> Tensor:
        """Divide each row by its divisor."""
        return x / column


PLAIN = Functions()
