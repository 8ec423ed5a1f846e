"""Compare `ctx.GroupedLinear`'s direct calls of oneDNN with `ops.MatMul`, in a process that is set up like a rank."""

from itertools import product
from unittest.mock import patch

import numpy as np
from mindspore import Parameter, Tensor, amp, bfloat16, float16, nn

from workers.compute.cells.half_storage import attach_storage
from workers.compute.device.arrays import make_tensor, to_numpy_type
from workers.compute.device.runtime import choose_device, set_mode
from workers.compute.internals import matmul_kernel
from workers.compute.internals.thread_pools import run_kernels_inline
from workers.compute.operators import grouped
from workers.numerics.upcasting import narrow

SIZES = 1, 3, 13, 72, 260
"""oneDNN selects other kernels for one row, few rows and many. With few, it rounds bfloat16 weights' sums otherwise."""
SHAPES = (67, 1030), (1, 5), (3, 1)
rng = np.random.default_rng(0)


def draw(*shape):
    return rng.standard_normal(shape, np.float32)


def create_weight(shape, stored_type):
    weight = Parameter(draw(*shape))
    if stored_type != "float32":
        attach_storage(weight)
        dtype = to_numpy_type(bfloat16) if stored_type == "bfloat16" else np.float16
        weight.muster_storage = make_tensor(narrow(draw(*shape), stored_type).view(dtype))
    return weight


class Products(nn.Cell):
    def construct(self, x, weights, gradient):
        cell = grouped.TrainedProduct()
        d_x, d_weights, _ = cell.bprop(x, weights, SIZES, None, gradient)
        return cell.construct(x, weights, SIZES), d_x, *d_weights


def compute(cell, *arguments):
    """Return the bytes of the results, and the number of direct calls."""
    run = matmul_kernel.Primitive.run
    with patch.object(matmul_kernel.Primitive, "run", autospec=True, side_effect=run) as counted:
        return [each.asnumpy().tobytes() for each in cell(*arguments)], counted.call_count


def compare(cell, shape, stored_type):
    """Require equal bits, and return the number of direct calls."""
    weights = tuple(create_weight(shape, stored_type) for _ in SIZES)
    gradient, x = (Tensor(draw(sum(SIZES) + 2, width)) for width in shape)
    found, calls = compute(cell, x, weights, gradient)
    with patch.object(grouped, "can_multiply", lambda: False):
        assert compute(cell, x, weights, gradient) == (found, 0), (shape, stored_type)
    return calls


def main():
    choose_device(1)
    set_mode("blocks")
    assert not matmul_kernel.can_multiply(), "the kernels still use the thread pool"
    run_kernels_inline()
    for case in product(SHAPES, ("float32", "bfloat16", "float16")):
        assert compare(Products(), *case) >= 3 * len(SIZES), case
    assert compare(amp.auto_mixed_precision(Products(), "auto", float16), SHAPES[1], "float32") == 0


if __name__ == "__main__":
    main()
