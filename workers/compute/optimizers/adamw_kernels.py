"""The AdamW update of one tensor outside graph mode: on the host, with portable operators, or with Ascend's kernel.

On Ascend, `ctx.AdamW` launches one fused kernel per tensor (`aclnnApplyAdamWV2`) if it matches the host's update at
startup. The host computes the bias correction, and passes a step so large that the kernel's own is 1: CANN's reference
and its source disagree on whether steps count from 0. The kernel takes its learning rate as a number, which a graph
would freeze, so graph mode uses `ops.Adam`, as GPUs do. CANN compiles that operator for each shape.
"""

from collections.abc import Callable, Iterator
from dataclasses import astuple
from functools import cache
from typing import Any

import numpy as np
from mindspore import Tensor, ops

from workers.compute.device.arrays import copy_tensor, upload, view_tensor
from workers.compute.internals.adam_kernel import Coefficients, update_in_place
from workers.compute.operators.fused import LONG_ROWS, Case, FusedOperator
from workers.kernels.bindings import Kernels

Kernel = Callable[[Tensor, Tensor, Tensor, Tensor], None]
"""Updates a weight and its two moments, given these and the gradient."""
UNBIASED_STEP = 2.0**40
"""The fused kernel's own bias correction is 1 at this step, for any float32 beta below 1."""
CASE_SHAPES = (), (LONG_ROWS + 1, 7)
CASE_COEFFICIENTS = Coefficients(step_size=0.5, beta1=0.9, beta2=0.95, eps=0.1, decay_factor=0.8)
"""Large values, so that each term has a visible effect on the weight."""

_adam = ops.Adam()
_mul = ops.Mul()


def create_host_kernel(coefficients: Coefficients) -> Kernel:
    """Return the update of tensors that NumPy arrays can alias."""

    def update(weight: Tensor, mean: Tensor, square: Tensor, gradient: Tensor) -> None:
        values = np.asarray(gradient.asnumpy(), order="C")
        update_in_place(weight.asnumpy(), mean.asnumpy(), square.asnumpy(), values, coefficients)

    return update


def create_cpu_kernel(kernels: Kernels, coefficients: Coefficients) -> Kernel:
    """Return the update that is bitwise identical on every CPU."""
    from ..operators.kernels.tape import read  # older versions of MindSpore cannot import it

    factors = astuple(coefficients)

    def update(weight: Tensor, mean: Tensor, square: Tensor, gradient: Tensor) -> None:
        kernels.adamw((read(weight), read(mean), read(square)), read(gradient), factors)

    return update


def create_portable_kernel(coefficients: Coefficients) -> Kernel:
    """Return the operators whose CPU kernels do the same arithmetic as `update_in_place`."""
    zero, step_size, beta1, beta2, eps, decay_factor = map(_upload_scalar, (0, *astuple(coefficients)))

    def update(weight: Tensor, mean: Tensor, square: Tensor, gradient: Tensor) -> None:
        if coefficients.decay_factor != 1:
            copy_tensor(weight, _mul(weight, decay_factor))
        _adam(weight, mean, square, zero, zero, step_size, beta1, beta2, eps, gradient)

    return update


def create_fused_kernel(coefficients: Coefficients) -> Kernel:
    """Return a call of aclnnApplyAdamWV2, which needs no compilation and no upload."""
    operator, step = _load_fused_operator()
    step_size, beta1, beta2, eps, decay_factor = map(float, astuple(coefficients))
    decay = (1 - decay_factor) / step_size if step_size else 0.0

    def update(weight: Tensor, mean: Tensor, square: Tensor, gradient: Tensor) -> None:
        if weight.ndim == 0:  # the kernel needs a dimension
            weight, mean, square, gradient = (_view_flat(each) for each in (weight, mean, square, gradient))
        operator(weight, mean, square, square, gradient, step, step_size, beta1, beta2, decay, eps, False, False)

    return update


@cache
def _load_fused_operator() -> tuple[Any, Tensor]:
    return ops.auto_generate.AdamW(), upload(np.array([UNBIASED_STEP], np.float32)).tensor


def _view_flat(tensor: Tensor) -> Tensor:
    return view_tensor(tensor).tensor.view(1)  # type: ignore[union-attr]


def _upload_scalar(value: float) -> Tensor:
    return upload(np.array(value, np.float32)).tensor


def _list_cases(_: Any) -> Iterator[Case]:
    rng = np.random.default_rng(0)
    for shape in CASE_SHAPES:
        weight, mean, root, gradient = (np.array(rng.standard_normal(shape), np.float32) for _ in range(4))
        yield (), (weight, mean, np.array(root * root), gradient)


def _update_with_fused_kernel(*arrays: Any) -> tuple[Tensor, ...]:
    tensors = [upload(array).tensor for array in arrays]
    create_fused_kernel(CASE_COEFFICIENTS)(*tensors)
    return tuple(tensors[:3])


def _update_on_host(*arrays: Any) -> tuple[Tensor, ...]:
    """NumPy is the reference, because CANN would have to compile the portable operator for each case."""
    weight, mean, square, gradient = arrays
    step_size, beta1, beta2, eps, decay_factor = astuple(CASE_COEFFICIENTS)
    mean = beta1 * mean + (1 - beta1) * gradient
    square = beta2 * square + (1 - beta2) * gradient**2
    weight = decay_factor * weight - step_size * mean / (np.sqrt(square) + eps)
    return tuple(upload(np.array(array, np.float32)).tensor for array in (weight, mean, square))


FUSED_ADAMW = FusedOperator("adamw", _update_with_fused_kernel, _update_on_host, _list_cases, tolerance=1e-5)
