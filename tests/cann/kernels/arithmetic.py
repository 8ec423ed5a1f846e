"""Elementwise arithmetic, comparisons and selection, with broadcasting and type promotion."""

import numpy as np

from tests.cann.declarations import Float32, InPlace, Input, Int32, Output, Scalar, aclnn, aclop
from tests.cann.kernels.rules import (
    ALL,
    BOOL,
    BYTES,
    COMMON,
    FLOATS,
    INDICES,
    INT64,
    INTEGERS,
    MASKS,
    NUMBERS,
    REALS,
    UNSIGNED,
    check_broadcast,
    check_cast,
    check_same_shapes,
    erf,
    promote,
    read_as,
    read_number,
)
from tests.cann.tensors import Tensor, require

MATH = "ops-math/math/"
CLIP = "ops-math/conversion/clip_by_value_v2"
MASKED_FILL = "ops-math/conversion/masked_fill"
SUMMABLE = REALS | INDICES | BYTES
FILLABLE = FLOATS | INDICES | BOOL | {"int8"}

UNARY = {
    # name: folder, function, input types, output types
    "Abs": ("abs", np.abs, COMMON, "x"),
    "Neg": ("neg", np.negative, REALS | INDICES | {"int8"}, "x"),
    "Sign": ("sign", np.sign, REALS | INDICES | BOOL, "x"),
    "Floor": ("floor", np.floor, NUMBERS | UNSIGNED, "x"),
    "Ceil": ("ceil", np.ceil, REALS, "x"),
    "Exp": ("exp", np.exp, REALS | INT64 | BOOL, REALS),
    "Expm1": ("expm1", np.expm1, FLOATS | INT64 | BOOL, REALS),
    "Log": ("log", np.log, COMMON, REALS),
    "Log2": ("log", np.log2, COMMON, REALS),
    "Log1p": ("log1p", np.log1p, COMMON, REALS),
    "Sqrt": ("sqrt", np.sqrt, COMMON, REALS),
    "Rsqrt": ("rsqrt", lambda x: np.reciprocal(np.sqrt(x)), COMMON, REALS),
    "Reciprocal": ("reciprocal", np.reciprocal, COMMON, REALS),
    "Sin": ("sin", np.sin, COMMON, REALS),
    "Cos": ("cos", np.cos, COMMON, REALS),
    "Tanh": ("tanh", np.tanh, COMMON - {"float64"}, FLOATS),
    "Erf": ("erf", erf, REALS | INT64 | BOOL, REALS),
    "IsFinite": ("is_finite", np.isfinite, COMMON, BOOL),
    "LogicalNot": ("logical_not", np.logical_not, COMMON, COMMON),
    "BitwiseNot": ("bitwise_not", np.invert, INTEGERS | BOOL, "x"),
}


def declare_unary(name, folder, function, inputs, outputs):
    @aclnn(name, MATH + folder, check=check_same_shapes)
    def compute(x: Input(inputs), out: Output(outputs)):
        gives_float = out.dtype in REALS and x.dtype not in REALS
        out.write(function(read_as(x, "float32") if gives_float else x.read()))


for name, row in UNARY.items():
    declare_unary(name, *row)


def divide(x, other):
    return np.divide(x, other, dtype=np.float64 if x.dtype == np.float64 else np.float32)


def floor_divide(x, other):
    return np.floor(x / other) if x.dtype.kind == "f" else x // other


def divide_rounding(x, other, mode):
    """The modes are no rounding, towards zero, and downwards."""
    if mode == 1:
        return np.trunc(x / other) if x.dtype.kind == "f" else (x - np.fmod(x, other)) // other
    return floor_divide(x, other) if mode == 2 else divide(x, other)


def scale(values, alpha):
    return values if alpha == 1 else values * values.dtype.type(alpha)


ALPHA = {"alpha": Scalar}
COMPARABLE = COMMON | {"uint16"}
BITS = INTEGERS | BOOL
BINARY = [
    # The names for two tensors and for a tensor and a scalar; folder; function; types; further parameters.
    ("Add InplaceAdd", "Adds InplaceAdds", "add", lambda x, other, alpha: x + scale(other, alpha), COMMON, ALPHA),
    ("Sub InplaceSub", "Subs InplaceSubs", "sub", lambda x, other, alpha: x - scale(other, alpha), COMMON, ALPHA),
    ("Mul InplaceMul", "Muls InplaceMuls", "mul", np.multiply, COMMON, {}),
    ("Div InplaceDiv", "Divs InplaceDivs", "div", divide, COMMON, {}),
    ("DivMod", "DivMods", "div", divide_rounding, COMMON, {"mode": Int32}),
    ("FloorDivide", "FloorDivides", "floor_div", floor_divide, COMMON, {}),
    ("RemainderTensorTensor", "RemainderTensorScalar", "floor_mod", np.remainder, REALS | INDICES, {}),
    ("PowTensorTensor", "PowTensorScalar", "pow", np.power, COMMON, {}),
    ("Maximum", "", "maximum", np.maximum, COMMON, {}),
    ("Minimum", "", "minimum", np.minimum, COMMON, {}),
    ("BitwiseAndTensor", "BitwiseAndScalar", "bitwise_and", np.bitwise_and, BITS | {"uint16"}, {}),
    ("BitwiseOrTensor", "BitwiseOrScalar", "bitwise_or", np.bitwise_or, BITS | UNSIGNED, {}),
    ("BitwiseXorTensor", "BitwiseXorScalar", "bitwise_xor", np.bitwise_xor, BITS, {}),
]
PREDICATES = [
    ("EqTensor", "EqScalar", "equal", np.equal, COMMON, {}),
    ("NeTensor", "", "not_equal", np.not_equal, COMMON, {}),
    ("LtTensor", "LtScalar", "less", np.less, ALL, {}),
    ("LeTensor", "", "less_equal", np.less_equal, COMPARABLE, {}),
    ("GtTensor", "", "greater", np.greater, ALL, {}),
    ("GeTensor", "GeScalar", "greater_equal", np.greater_equal, ALL, {}),
    ("LogicalAnd", "", "logical_and", np.logical_and, COMMON, {}),
    ("LogicalOr", "", "logical_or", np.logical_or, COMMON, {}),
    ("LogicalXor", "", "not_equal", np.logical_xor, COMMON, {}),
]
KEEPS_SCALAR = {"Muls", "InplaceMuls", "PowTensorScalar"}
"""These compute a bfloat16 tensor and a scalar in float32. The others round the scalar to the tensor's type."""


def declare_binary(name, other_kind, folder, function, dtypes, further, is_predicate):
    def check(x, other, out=None, **_):
        check_broadcast(out or x, x, other)
        dtype = promote(x, other)
        check_cast("bool" if is_predicate else dtype, out or x)

    def compute(x, other, out=None, **options):
        dtype = promote(x, other)
        dtype = "float32" if dtype == "bfloat16" and name in KEEPS_SCALAR else dtype
        (out or x).write(function(read_as(x, dtype), read_as(other, dtype), **options))

    if name.startswith("Inplace"):
        parameters = {"x": InPlace(dtypes), "other": other_kind, **further}
    else:
        parameters = {"x": Input(dtypes), "other": other_kind, **further, "out": Output(dtypes)}
    aclnn(name, MATH + folder, check=check, parameters=parameters)(compute)


for table in BINARY, PREDICATES:
    for with_tensor, with_scalar, folder, function, dtypes, further in table:
        for names, other_kind in (with_tensor, Input(dtypes)), (with_scalar, Scalar):
            for name in names.split():
                declare_binary(name, other_kind, folder, function, dtypes, further, table is PREDICATES)


def check_operands(out, **arguments):
    """Check the broadcasting and promotion of all tensors."""
    operands = [value for value in arguments.values() if isinstance(value, Tensor)]
    check_broadcast(out, *operands)
    check_cast(promote(*operands), out)


def read_promoted(*operands):
    dtype = promote(*operands)
    return [None if operand is None else read_as(operand, dtype) for operand in operands]


@aclnn("PowScalarTensor", MATH + "pow", check=check_operands)
def raise_scalar(base: Scalar, exponent: Input(NUMBERS), out: Output(NUMBERS)):
    out.write(np.power(*read_promoted(base, exponent)))


@aclnn("Addcmul", MATH + "addcmul", check=check_operands)
def add_product(
    x: Input(SUMMABLE), first: Input(SUMMABLE), second: Input(SUMMABLE), value: Scalar, out: Output(SUMMABLE)
):
    base, left, right = read_promoted(x, first, second)
    out.write(base + scale(left * right, value))


@aclnn("Addcdiv", MATH + "addcdiv", check=check_operands)
def add_quotient(
    x: Input(REALS | INT64),
    first: Input(REALS | INT64),
    second: Input(REALS | INT64),
    value: Scalar,
    out: Output(REALS),
):
    base, left, right = read_promoted(x, first, second)
    out.write(base + scale(left / right, value))


@aclnn("Lerp", MATH + "lerp", check=check_operands)
def interpolate(x: Input(FLOATS), end: Input("x"), weight: Input("x"), out: Output("x")):
    start = x.read()
    out.write(start + weight.read() * (end.read() - start))


def check_bounds(low, high, **arguments):
    require(low is not None or high is not None, "both bounds are null")
    check_operands(low=low, high=high, **arguments)


@aclnn("Clamp", CLIP, check=check_bounds)
def clamp(x: Input(NUMBERS), low: Scalar, high: Scalar, out: Output(NUMBERS)):
    out.write(np.clip(*read_promoted(x, low, high)))


@aclnn("ClampTensor", CLIP, check=check_bounds)
def clamp_between(
    x: Input(NUMBERS), low: Input(COMMON, optional=True), high: Input(COMMON, optional=True), out: Output(NUMBERS)
):
    clamp(x, low, high, out)


@aclnn("RoundDecimals", MATH + "round", check=check_same_shapes)
def round_decimals(x: Input(REALS | INDICES), decimals: int, out: Output("x")):
    out.write(np.round(x.read(), decimals))


@aclop("IsNan", MATH + "is_nan", check=check_same_shapes)
def find_nan(x: Input(REALS), out: Output(BOOL)):
    out.write(np.isnan(x.read()))


@aclnn("NanToNum", MATH + "nan_to_num", check=check_same_shapes)
def replace_non_finite(x: Input(COMMON - {"float64"}), nan: Float32, high: Float32, low: Float32, out: Output("x")):
    out.write(np.nan_to_num(x.read(), nan=nan, posinf=high, neginf=low))


def check_selection(condition, x, other, out):
    check_broadcast(out, condition, x, other)
    check_cast(promote(x, other), out)


@aclnn("SWhere", MATH + "select", check=check_selection)
def select(condition: Input(MASKS), x: Input(ALL), other: Input(ALL), out: Output(ALL)):
    out.write(np.where(condition.stored, *read_promoted(x, other)))


def check_mask(x, mask, **_):
    check_broadcast(x, x, mask)


@aclnn("InplaceMaskedFillScalar", MASKED_FILL, check=check_mask)
def fill_masked(x: InPlace(FILLABLE), mask: Input(BOOL), value: Scalar):
    x.write(np.where(mask.stored, read_as(value, x.dtype), x.read()))


@aclnn("InplaceMaskedFillTensor", MASKED_FILL, check=check_mask)
def fill_masked_from_tensor(x: InPlace(FILLABLE), mask: Input(BOOL), value: Input(FILLABLE, [0])):
    fill_masked(x, mask, value)


COMPILED_BINARY = {
    # name: source, function, types. Compiled operators promote no types.
    "RightShift": (MATH + "right_shift", np.right_shift, INTEGERS | UNSIGNED),
    "BitwiseAnd": (MATH + "bitwise_and", np.bitwise_and, INTEGERS | UNSIGNED),
    "BitwiseOr": (MATH + "bitwise_or", np.bitwise_or, INTEGERS | UNSIGNED),
    "BitwiseXor": (MATH + "bitwise_xor", np.bitwise_xor, INTEGERS | UNSIGNED),
    "Sub": (MATH + "sub", np.subtract, NUMBERS),
    "RealDiv": (MATH + "real_div", divide, REALS),
    "FloorMod": (MATH + "floor_mod", np.remainder, REALS | INDICES),
    "RsqrtGrad": (MATH + "rsqrt_grad", lambda y, gradient: -0.5 * y * y * y * gradient, REALS),
    "SqrtGrad": (MATH + "sqrt_grad", lambda y, gradient: 0.5 * gradient / y, REALS - {"bfloat16"}),
}


def declare_compiled_binary(name, source, function, dtypes):
    @aclop(name, source, check=check_operands)
    def compute(x: Input(dtypes), other: Input("x"), out: Output("x")):
        out.write(function(x.read(), other.read()))


for name, row in COMPILED_BINARY.items():
    declare_compiled_binary(name, *row)


@aclop("AddN", MATH + "add_n")
def add_all(terms: Input(NUMBERS, many=True), out: Output("terms"), *, N):
    require(
        len(terms) == N and {(term.shape, term.dtype) for term in terms} == {(out.shape, out.dtype)}, "terms differ"
    )
    out.write(sum(term.read() for term in terms))


@aclop("Addcmul", MATH + "addcmul")
def add_scaled_product(
    x: Input(SUMMABLE), first: Input("x"), second: Input("x"), value: Input(SUMMABLE), out: Output("x")
):
    out.write(x.read() + first.read() * second.read() * read_number(value))
