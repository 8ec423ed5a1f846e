"""The matrix products of decoding on CPUs, whose few rows make them depend on the speed of reading the weights."""

import numpy as np
from mindspore import Tensor, bfloat16

from workers.compute.cells.half_storage import get_storage, has_half_storage, upcast_to_tensor
from workers.compute.device.arrays import to_host, view_tensor
from workers.compute.internals.matmul_kernel import (
    MIN_UPCAST_WIDTH,
    Problem,
    can_multiply,
    find_half_primitive,
    get_primitive,
)
from workers.numerics.state import Array
from workers.numerics.upcasting import upcast


def read_weight(weight: Tensor) -> Array:
    """Return the values of a weight for `multiply`, or of any other tensor.

    A half-stored weight stays in bfloat16 if oneDNN can read that. Otherwise, it is upcast for the whole rollout.
    """
    stored = view_tensor(get_storage(weight))
    return to_host(view_tensor(upcast_to_tensor(stored)) if is_upcast_for_rollouts(weight) else stored)


def is_upcast_for_rollouts(weight: Tensor) -> bool:
    """Return whether `read_weight` makes a float32 copy."""
    return has_half_storage(weight) and not (get_storage(weight).dtype == bfloat16 and _reads_bfloat16())


def multiply(x: Array, weight: Array) -> Array:
    """Return x Wᵀ."""
    if not can_multiply():  # for few rows, OpenBLAS is faster with the weight as its left operand
        return np.ascontiguousarray((weight @ x.T).T)
    problem = Problem(x.shape, weight.shape, False, True)
    primitive = get_primitive(problem) if weight.dtype == np.float32 else find_half_primitive(problem)
    if primitive is None:
        return multiply(x, upcast(weight, "bfloat16"))
    product = np.empty(problem.result, np.float32)
    primitive.run(np.ascontiguousarray(x), weight, product)
    return product


def _reads_bfloat16() -> bool:
    shape = MIN_UPCAST_WIDTH, MIN_UPCAST_WIDTH
    return can_multiply() and find_half_primitive(Problem(shape, shape, False, True)) is not None
