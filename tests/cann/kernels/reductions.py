"""Reductions, scans, sorting and counting."""

import numpy as np

from tests.cann.declarations import DType, InPlace, Input, Ints, Output, Scalar, aclnn, aclop
from tests.cann.kernels.rules import (
    BOOL,
    COMMON,
    FLOATS,
    INDICES,
    INT64,
    INTEGERS,
    MASKS,
    NUMBERS,
    REALS,
    UNSIGNED,
    check_range,
    check_same_shapes,
    check_shape,
    read_as,
    read_ints,
    read_number,
    resolve_axes,
    resolve_axis,
)
from tests.cann.tensors import require

MATH = "ops-math/math/"


def logsumexp(x, axis):
    largest = x.max(axis, keepdims=True)
    largest = np.where(np.isfinite(largest), largest, 0)
    return np.log(np.exp(x - largest).sum(axis, keepdims=True)) + largest


def norm(x, axis, order):
    if np.isinf(order):
        return (np.max if order > 0 else np.min)(np.abs(x), axis)
    return np.count_nonzero(x, axis) if order == 0 else (np.abs(x) ** order).sum(axis) ** (1 / order)


AXES = {"axes": Ints, "keep": bool}
AXIS = {"axis": int, "keep": bool}
TYPED = {"dtype": DType}
REDUCTIONS = {
    # name: source, function, input types, output types, further parameters
    "ReduceSum": (MATH + "reduce_sum", np.sum, COMMON, COMMON, AXES | TYPED),
    "Mean": (MATH + "reduce_mean", np.mean, NUMBERS, NUMBERS, AXES | TYPED),
    "Prod": (MATH + "reduce_prod", np.prod, COMMON, COMMON, TYPED),
    "ProdDim": (MATH + "reduce_prod", np.prod, COMMON, COMMON, AXIS | TYPED),
    "Amax": (MATH + "reduce_max", np.max, COMMON, "x", AXES),
    "Amin": (MATH + "reduce_min", np.min, COMMON, "x", AXES),
    "Max": (MATH + "reduce_max", np.max, COMMON, "x", {}),
    "Min": (MATH + "reduce_min", np.min, COMMON, "x", {}),
    "All": (MATH + "reduce_all", np.all, COMMON, MASKS, AXES),
    "Any": (MATH + "reduce_any", np.any, COMMON, BOOL, AXES),
    "ArgMax": (MATH + "arg_max_v2", lambda x, axes: x.argmax(*axes), NUMBERS, INDICES, AXIS),
    "ArgMin": (MATH + "arg_min", lambda x, axes: x.argmin(*axes), NUMBERS, INDICES, AXIS),
    "LogSumExp": (MATH + "reduce_log_sum_exp", logsumexp, COMMON - {"float64"}, FLOATS, AXES),
    "VarCorrection": (MATH + "reduce_var", np.var, FLOATS, FLOATS, {"axes": Ints, "ddof": int, "keep": bool}),
    "LinalgVectorNorm": ("ops-nn/norm/lp_norm_v2", norm, FLOATS, FLOATS, {"order": Scalar} | AXES | TYPED),
}


def list_reduced_axes(x, axes, axis):
    return resolve_axes(axes if axis is None else [axis], x.ndim)


def check_reduction(x, out, axes=(), axis=None, keep=False, dtype=None, **_):
    reduced = list_reduced_axes(x, axes, axis)
    require(dtype in (None, out.dtype), f"dtype is {dtype}, but the output is {out}")
    lengths = enumerate(x.shape)
    check_shape(out, [1 if index in reduced else length for index, length in lengths if keep or index not in reduced])


def declare_reduction(name, source, function, inputs, outputs, further):
    @aclnn(name, source, check=check_reduction, parameters={"x": Input(inputs), **further, "out": Output(outputs)})
    def compute(x, out, axes=(), axis=None, keep=False, dtype=None, **options):
        values = read_as(x, dtype or (out.dtype if out.dtype in REALS else x.dtype))
        out.write(np.reshape(function(values, list_reduced_axes(x, axes, axis), **options), out.shape))


def declare_extremum(name, folder, locate):
    @aclnn(name, MATH + folder, check=check_reduction)
    def compute(x: Input(FLOATS | INT64 | BOOL), axis: int, keep: bool, out: Output("x"), indices: Output(INDICES)):
        values = np.atleast_1d(x.read())
        positions = locate(values, axis, keepdims=True)
        out.write(np.take_along_axis(values, positions, axis).reshape(out.shape))
        indices.write(positions.reshape(out.shape))


for name, row in REDUCTIONS.items():
    declare_reduction(name, *row)
declare_extremum("MaxDim", "arg_max_with_value", np.argmax)
declare_extremum("MinDim", "arg_min_with_value", np.argmin)


def declare_compiled_reduction(name, folder, function, dtypes):
    @aclop(name, MATH + folder)
    def compute(
        x: Input(dtypes), axes: Input(INDICES), out: Output("x"), *, keep_dims=False, noop_with_empty_axes=True
    ):
        reduced = resolve_axes(read_ints(axes), x.ndim) if axes.size or not noop_with_empty_axes else ()
        out.write(function(x.read(), reduced, keepdims=keep_dims))


declare_compiled_reduction("ReduceSum", "reduce_sum", np.sum, NUMBERS)
declare_compiled_reduction("ReduceMean", "reduce_mean", np.mean, NUMBERS)


@aclop("ArgMaxV2", MATH + "arg_max_v2")
def locate_maximum(x: Input(NUMBERS), axis: Input(INDICES), out: Output(INDICES), *, dtype):
    out.write(x.read().argmax(int(read_number(axis))))


@aclnn("Cumsum", MATH + "cumsum", check=check_same_shapes)
def accumulate(x: Input(COMMON), axis: int, dtype: DType, out: Output(NUMBERS)):
    require(dtype == out.dtype, f"dtype is {dtype}, but the output is {out}")
    out.write(np.cumsum(read_as(x, dtype), axis).reshape(x.shape))


@aclop("Cumsum", MATH + "cumsum")
def accumulate_compiled(
    x: Input(NUMBERS | UNSIGNED), axis: Input(INDICES), out: Output("x"), *, exclusive=False, reverse=False
):
    along = int(read_number(axis))
    step = -1 if reverse else 1
    sums = np.cumsum(np.moveaxis(x.read(), along, 0)[::step], 0)
    if exclusive:
        sums = np.concatenate([np.zeros_like(sums[:1]), sums[:-1]])
    out.write(np.moveaxis(sums[::step], 0, along))


def write_sorted(x, axis, descending, count, out, indices):
    """Write the first elements in order, and their positions. Equal elements keep their order."""
    values = x.read()
    if descending:
        order = x.shape[axis] - 1 - np.flip(np.argsort(np.flip(values, axis), axis, "stable"), axis)
    else:
        order = np.argsort(values, axis, "stable")
    order = order.take(range(count), axis)
    out.write(np.take_along_axis(values, order, axis))
    indices.write(order)


def check_sort(x, axis, **_):
    length = x.shape[resolve_axis(axis, x.ndim)]
    require(x.dtype != "bfloat16" or length != 1, "bfloat16 cannot be sorted along an axis of length 1")


@aclnn("Sort", MATH + "sort", check=check_sort)
def sort(
    x: Input(COMMON - {"float64"}, range(1, 9)),
    stable: bool,
    axis: int,
    descending: bool,
    out: Output(COMMON),
    indices: Output(INT64),
):
    write_sorted(x, axis, descending, x.shape[axis], out, indices)


def check_count(x, count, axis, **_):
    require(0 <= count <= x.shape[resolve_axis(axis, x.ndim)], f"k is {count}")


@aclnn("Topk", MATH + "topk", check=check_count)
def select_top(
    x: Input(NUMBERS, range(1, 9)),
    count: int,
    axis: int,
    largest: bool,
    is_sorted: bool,
    out: Output("x"),
    indices: Output(INT64),
):
    write_sorted(x, axis, largest, count, out, indices)


@aclop("TopK", MATH + "topk")
def select_top_compiled(
    x: Input(NUMBERS),
    count: Input(INDICES),
    out: Output("x"),
    indices: Output(INDICES),
    *,
    sorted=True,
    dim=-1,
    largest=True,
):
    write_sorted(x, dim, largest, int(read_number(count)), out, indices)


@aclop("Sort", MATH + "sort")
def sort_compiled(
    x: Input(NUMBERS - {"float64"}),
    out: Output("x"),
    indices: Output(INDICES),
    *,
    axis=-1,
    descending=False,
    stable=False,
):
    write_sorted(x, axis, descending, x.shape[axis], out, indices)


@aclnn("Histc", MATH + "histogram_v2")
def count_in_bins(
    x: Input(INTEGERS | {"float16", "float32"}),
    bins: int,
    low: Scalar,
    high: Scalar,
    out: Output(INTEGERS | {"float16", "float32"}, [1]),
):
    out.write(np.histogram(x.read(), bins, (low, high) if low != high else None)[0])


@aclnn("Bincount", MATH + "bincount")
def count_values(
    x: Input(INTEGERS, [1]),
    weights: Input(COMMON - {"bfloat16"}, [1], optional=True),
    least: int,
    out: Output(INDICES | {"float32", "float64"}, [1]),
):
    values = x.read()
    check_range(values, 0, out.size)
    out.write(np.bincount(values, weights and weights.read(), out.size))


@aclnn("SearchSorted", MATH + "search_sorted")
def search_sorted(
    sequence: Input(NUMBERS - {"bfloat16"}, range(1, 9)),
    x: Input(NUMBERS - {"bfloat16"}),
    gives_int32: bool,
    right: bool,
    sorter: Input(INT64, optional=True),
    out: Output(INDICES),
):
    # The count of smaller elements does not depend on their order, so the sorter is not needed.
    rows = sequence.read() if sequence.ndim == 1 else sequence.read()[..., None, :]
    out.write((np.less_equal if right else np.less)(rows, x.read()[..., None]).sum(-1))


# Despite its name, it flags an infinite or NaN element. MindSpore clears the flag, and passes it to a call per tensor.
@aclnn("AllFinite", "MindSpore's own kernel, in lib/plugin/ascend/custom_ascendc_910b")
def flag_overflow(x: Input(FLOATS, contiguous=True), flag: InPlace(BOOL)):
    flag.write(flag.read() | (not np.isfinite(x.read()).all()))
