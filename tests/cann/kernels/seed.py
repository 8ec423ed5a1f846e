"""First kernels."""

from tests.cann.declarations import InPlace, Input, Int8, Output, Scalar, aclnn, aclop

FLOATS = {"float32", "float16", "bfloat16"}


@aclnn("Matmul", "ops-nn/matmul/mat_mul_v3", flops=lambda x, out, **_: 2 * out.size * x.shape[-1])
def matmul(x: Input(FLOATS), other: Input(FLOATS), out: Output(FLOATS), cube_math_type: Int8):
    out.write(x.read() @ other.read())


@aclnn("Adds", "ops-math/math/add")
def add_scalar(x: Input(FLOATS), other: Scalar, alpha: Scalar, out: Output(FLOATS)):
    out.write(x.read() + alpha * other)


@aclnn("InplaceZero", "ops-math/math/zero_op")
def set_zero(x: InPlace(FLOATS)):
    x.write(0)


@aclop("Add", "ops-math/math/add")
def add(x: Input(FLOATS), other: Input(FLOATS), out: Output(FLOATS)):
    out.write(x.read() + other.read())
