"""The sets of types, the type promotion and the checks that kernels share. Complex types are not emulated.

The rules follow ops-math/docs/zh/context: deduction_relationship.md and broadcast_relationship.md.
"""

import numpy as np

from tests.cann.tensors import Tensor, require, round_to_bfloat16, widen

FLOAT32 = frozenset({"float32"})
FLOATS = FLOAT32 | {"float16", "bfloat16"}
REALS = FLOATS | {"float64"}
INT32 = frozenset({"int32"})
INT64 = frozenset({"int64"})
INDICES = INT32 | INT64
BYTES = frozenset({"int8", "uint8"})
INTEGERS = INDICES | BYTES | {"int16"}
UNSIGNED = frozenset({"uint16", "uint32", "uint64"})
"""The types that few kernels accept, and that mix with no other type."""
BOOL = frozenset({"bool"})
MASKS = BOOL | {"uint8"}
NUMBERS = REALS | INTEGERS
COMMON = NUMBERS | BOOL
ALL = COMMON | UNSIGNED

UNDOCUMENTED = (
    "no public prototype; MindSpore's adapter in op_adapter/op_declare, and its documentation of the operator"
)


def promote(*operands):
    """Return the type in which an operation on tensors and scalars computes."""
    dtypes = {operand.dtype for operand in operands if isinstance(operand, Tensor)}
    require(len(dtypes) == 1 or not dtypes & UNSIGNED, f"the types {sorted(dtypes)} cannot be promoted")
    if floats := dtypes & REALS:
        return "float64" if "float64" in floats else "float32" if len(floats) > 1 else floats.pop()
    if any(isinstance(operand, float) for operand in operands):
        return "float32"
    if dtypes == BOOL and any(type(operand) is int for operand in operands):
        return "int64"
    return np.result_type(*dtypes).name


def read_as(operand, dtype):
    """Return a tensor's or a scalar's values, converted to a type. Half-precision values appear as float32."""
    if isinstance(operand, Tensor) and operand.dtype == dtype:
        return operand.read()
    values = operand.read() if isinstance(operand, Tensor) else np.asarray(operand)
    return widen(round_to_bfloat16(values) if dtype == "bfloat16" else values.astype(dtype), dtype)


def read_number(tensor):
    """Return the only element of a tensor, as a NumPy scalar."""
    require(tensor.size == 1, f"{tensor} must have one element")
    return tensor.read().reshape(())[()]


def read_ints(tensor):
    return tuple(tensor.read().reshape(-1).tolist())


def read_indices(tensor, length, *, wraps=False):
    """Return indices into an axis. With `wraps`, a negative index counts from the end."""
    indices = tensor.read().astype(np.int64, copy=False)
    check_range(indices, -length if wraps else 0, length)
    return indices


def check_range(indices, start, end):
    outside = indices[(indices < start) | (indices >= end)]
    require(not outside.size, f"the index {outside[:1].tolist()} is outside [{start}, {end})")


def check_shape(tensor, shape):
    require(tensor.shape == tuple(shape), f"{tensor} must have the shape {list(shape)}")


def check_broadcast(out, *operands):
    check_shape(out, np.broadcast_shapes(*(operand.shape for operand in operands if isinstance(operand, Tensor))))


def check_cast(dtype, out):
    """Refuse a conversion of the result to a lower category, as op_api's CanCast does."""
    ranks = [(name in REALS) + (name != "bool") for name in (dtype, out.dtype)]
    require(ranks[0] <= ranks[1], f"a result of type {dtype} cannot be converted to {out}")


def check_same_shapes(**arguments):
    shapes = {value.shape for value in arguments.values() if isinstance(value, Tensor)}
    require(len(shapes) == 1, "the operands must have one shape")


def resolve_axis(axis, rank):
    rank = max(rank, 1)
    require(-rank <= axis < rank, f"the axis {axis} is outside [{-rank}, {rank})")
    return axis % rank


def resolve_axes(axes, rank):
    """Return the axes of a reduction. An empty list means all axes."""
    resolved = tuple(resolve_axis(axis, rank) for axis in axes or ())
    require(len(set(resolved)) == len(resolved), f"the axes {axes} repeat")
    return resolved if resolved and rank else tuple(range(rank))


def sum_to_shape(values, shape):
    """Sum a gradient over the axes along which an operand was broadcast."""
    padded = (1,) * (values.ndim - len(shape)) + tuple(shape)
    return values.sum(tuple(axis for axis, length in enumerate(padded) if length == 1)).reshape(shape)


def sigmoid(x):
    return 1 / (1 + np.exp(-x))


def softmax(x, axis):
    powers = np.exp(x - x.max(axis, keepdims=True))
    return powers / powers.sum(axis, keepdims=True)


def log_softmax(x, axis):
    shifted = x - x.max(axis, keepdims=True)
    return shifted - np.log(np.exp(shifted).sum(axis, keepdims=True))


def erf(x):
    from scipy import special  # its import takes longer than most tests' kernels

    return special.erf(x)
