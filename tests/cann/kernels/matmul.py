"""Matrix products and triangular systems. HFLOAT32 is not emulated: float32 operands keep their precision."""

import numpy as np

from tests.cann.declarations import Input, Int8, Output, Scalar, aclnn, aclop
from tests.cann.kernels.rules import FLOAT32, FLOATS, NUMBERS, check_broadcast, check_shape
from tests.cann.tensors import require

MATMUL = "ops-nn/matmul/mat_mul_v3"
BATCH_MATMUL = "ops-nn/matmul/batch_mat_mul_v3"
USE_FP16 = 2


def check_product(x, other, out, math_type, base=None, **_):
    require(math_type in range(5) and math_type != USE_FP16, f"cubeMathType {math_type} is not emulated")
    require((x.dtype == "bfloat16") == (other.dtype == "bfloat16"), "bfloat16 cannot be multiplied with another type")
    require(x.shape[-1] == other.shape[-min(other.ndim, 2)], "the inner dimensions differ")
    columns = other.shape[-1:] if other.ndim > 1 else ()
    check_shape(out, np.broadcast_shapes(x.shape[:-2], other.shape[:-2]) + x.shape[-2:-1] + columns)
    check_broadcast(out, out, base)


def count_flops(x, out, **_):
    return 2 * out.size * x.shape[-1]


def declare_product(name, source, ranks):
    @aclnn(name, source, check=check_product, flops=count_flops)
    def multiply(x: Input(FLOATS, ranks), other: Input(FLOATS, ranks), out: Output(FLOATS), math_type: Int8):
        out.write(x.read() @ other.read())


def declare_sum_with_product(name, source, rank):
    @aclnn(name, source, check=check_product, flops=count_flops)
    def add_product(
        base: Input(FLOATS, range(rank + 1)),
        x: Input(FLOATS, [rank]),
        other: Input(FLOATS, [rank]),
        beta: Scalar,
        alpha: Scalar,
        out: Output(FLOATS),
        math_type: Int8,
    ):
        product = alpha * (x.read() @ other.read())
        out.write(beta * base.read() + product if beta else product)


declare_product("Matmul", MATMUL, range(1, 7))
declare_product("Mm", MATMUL, [2])
declare_product("BatchMatMul", BATCH_MATMUL, [3])
declare_sum_with_product("Addmm", MATMUL, 2)
declare_sum_with_product("Baddbmm", BATCH_MATMUL, 3)


def check_system(right, matrix, has_unit_diagonal, **_):
    require(matrix.shape[-2] == matrix.shape[-1] == right.shape[-2], f"{matrix} does not match {right}")
    require(matrix.dtype == "float32" or not has_unit_diagonal, "a unit diagonal needs float32")


@aclnn("TriangularSolve", "ops-math/math/triangular_solve", check=check_system)
def solve_triangular(
    right: Input(FLOAT32 | {"float64"}, range(2, 9)),
    matrix: Input("right", range(2, 9)),
    is_upper: bool,
    transposes: bool,
    has_unit_diagonal: bool,
    out: Output("right"),
    matrix_copy: Output("right"),
):
    coefficients = matrix.read().swapaxes(-1, -2) if transposes else matrix.read()
    solution = np.broadcast_to(right.read(), out.shape).copy()
    rows = range(matrix.shape[-1])
    is_backward = is_upper != transposes
    for row in reversed(rows) if is_backward else rows:
        known = slice(row + 1, None) if is_backward else slice(row)
        solution[..., row, :] -= (coefficients[..., row, None, known] @ solution[..., known, :])[..., 0, :]
        if not has_unit_diagonal:
            solution[..., row, :] /= coefficients[..., row, row, None]
    out.write(solution)
    matrix_copy.write(np.broadcast_to(matrix.read(), matrix_copy.shape))


def get_channel_axis(x, data_format):
    return 1 if data_format.startswith("NC") else x.ndim - 1


@aclop("BiasAdd", "ops-math/math/bias_add")
def add_bias(x: Input(NUMBERS, range(2, 9)), bias: Input("x", [1]), out: Output("x"), *, data_format="NHWC"):
    axis = get_channel_axis(x, data_format)
    out.write(x.read() + bias.read().reshape(x.shape[axis], *[1] * (x.ndim - 1 - axis)))


@aclop("BiasAddGrad", "ops-math/math/bias_add_grad")
def differentiate_bias(gradient: Input(NUMBERS, range(2, 9)), out: Output("gradient"), *, data_format="NHWC"):
    axis = get_channel_axis(gradient, data_format)
    out.write(gradient.read().sum(tuple(each for each in range(gradient.ndim) if each != axis)))
