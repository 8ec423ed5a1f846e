"""`Functions` on the CPU kernels, which have the same results on every CPU."""

from functools import partial
from typing import Any

from mindspore import Parameter, Tensor


class KernelFunctions:
    """See `Functions` for the members."""

    def __init__(self, kernels: Any) -> None:
        self.kernels = kernels
        self.exp = partial(kernels.apply_function, "exp")
        self.sigmoid = partial(kernels.apply_function, "sigmoid")
        self.softplus = partial(kernels.apply_function, "softplus")
        self.softmax = kernels.softmax
        self.logsumexp = kernels.logsumexp

    def tile(self, x: Tensor, repeats: tuple[int, ...]) -> Tensor:
        """Only axes of size 1 can be repeated."""
        for axis, count in enumerate(repeats):
            x = x if count == 1 else self.kernels.repeat_axis(x, axis, count)
        return x

    def project(self, x: Tensor, weight: Parameter) -> Tensor:
        return self.kernels.project(x, self.kernels.Projection(weight))[0]

    def sum(self, x: Tensor, axis: int | None = None, keepdims: bool = False) -> Tensor:
        if axis is None:
            return self.kernels.sum(x)
        sums = self.kernels.sum_axis(x, axis)
        return sums if keepdims else sums.squeeze(axis)

    def mean(self, x: Tensor, axis: int | None = None) -> Tensor:
        return self.sum(x, axis) / (x.size if axis is None else x.shape[axis])

    def scale_rows(self, x: Tensor, column: Tensor) -> Tensor:
        return x * self.tile(column, (1, x.shape[1]))

    def divide_rows(self, x: Tensor, column: Tensor) -> Tensor:
        return x / self.tile(column, (1, x.shape[1]))
