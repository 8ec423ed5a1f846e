"""Kernels that create, copy, convert and rearrange tensors."""

import math

import numpy as np

from tests.cann.declarations import DType, InPlace, Input, Int32, Ints, Output, Scalar, aclnn, aclop
from tests.cann.kernels.rules import (
    ALL,
    BOOL,
    BYTES,
    COMMON,
    FLOATS,
    INDICES,
    REALS,
    UNDOCUMENTED,
    check_broadcast,
    check_same_shapes,
    check_shape,
    promote,
    read_as,
    read_ints,
    read_number,
    resolve_axis,
)
from tests.cann.tensors import DTYPES, require

MATH = "ops-math/math/"
CONVERSION = "ops-math/conversion/"
SLICEABLE = FLOATS | INDICES | BYTES | BOOL
REPEATABLE = COMMON - {"float64"}


@aclnn("InplaceCopy", CONVERSION + "view_copy", check=lambda out, x: check_broadcast(out, out, x))
def copy(out: Output(ALL), x: Input(ALL)):
    if x.dtype == out.dtype:
        out.store(np.broadcast_to(x.stored, out.shape))
    else:
        out.write(np.broadcast_to(x.read(), out.shape))


@aclnn("Cast", MATH + "cast", check=check_same_shapes)
def cast(x: Input(ALL), dtype: DType, out: Output(ALL)):
    require(dtype == out.dtype, f"dtype is {dtype}, but the output is {out}")
    copy(out, x)


@aclop("Cast", MATH + "cast", check=check_same_shapes)
def cast_compiled(x: Input(ALL), out: Output(ALL), *, dst_type):
    cast(x, DTYPES.get(dst_type), out)


@aclnn("InplaceZero", MATH + "zero_op")
def set_zero(out: Output(COMMON | {"uint16"})):
    out.write(0)


@aclnn("InplaceOne", MATH + "ones_like")
def set_one(out: Output(COMMON | {"uint16"})):
    out.write(1)


@aclnn("InplaceFillScalar", CONVERSION + "fill")
def fill(out: Output(ALL), value: Scalar):
    out.write(read_as(value, out.dtype))


@aclnn("InplaceFillTensor", CONVERSION + "fill")
def fill_from_tensor(out: Output(COMMON), value: Input(ALL, [0, 1])):
    out.write(read_number(value))


@aclnn("Arange", MATH + "range")
def arange(start: Scalar, end: Scalar, step: Scalar, out: Output(REALS | INDICES, [1])):
    out.write(start + step * np.arange(math.ceil((end - start) / step)))


@aclnn("Eye", MATH + "eye")
def eye(rows: int, columns: int, out: Output(COMMON - {"float64"}, [2])):
    out.write(np.eye(rows, columns, dtype=np.float32))


@aclnn("OneHot", MATH + "one_hot")
def one_hot(
    x: Input(INDICES, range(8)),
    classes: Int32,
    on: Input(INDICES | {"float16", "float32"}),
    off: Input("on"),
    axis: int,
    out: Output("on"),
):
    is_on = np.moveaxis(x.read()[..., None] == np.arange(classes), -1, axis)
    out.write(np.where(is_on, read_number(on), read_number(off)))


@aclop("OneHot", MATH + "one_hot")
def one_hot_compiled(
    x: Input(INDICES | {"uint8"}),
    classes: Input(INDICES),
    on: Input(ALL),
    off: Input("on"),
    out: Output("on"),
    *,
    axis=-1,
):
    one_hot(x, read_number(classes), on, off, axis, out)


def slice_axis(x, axis, start, end, step):
    require(step > 0, f"the step is {step}")
    return x[(slice(None),) * resolve_axis(axis, x.ndim) + (slice(start, end, step),)]


def expand(x, shape):
    padded = (1,) * (len(shape) - x.ndim) + x.shape
    return np.broadcast_to(x, [own if length == -1 else length for own, length in zip(padded, shape, strict=True)])


DIAGONAL = {"k": int}
REARRANGEMENTS = {
    # name: source, function, input, further parameters
    "Permute": (CONVERSION + "transpose", np.transpose, Input(ALL), {"axes": Ints}),
    "Expand": (MATH + "expand", expand, Input(SLICEABLE), {"shape": Ints}),
    "Repeat": (MATH + "tile", np.tile, Input(ALL), {"reps": Ints}),
    "Slice": (CONVERSION + "slice", slice_axis, Input(SLICEABLE), dict.fromkeys(["axis", "start", "end", "step"], int)),
    "Flip": ("ops-nn/index/reverse_v2", np.flip, Input(COMMON), {"axis": Ints}),
    "Roll": (
        CONVERSION + "roll",
        lambda x, shifts, axes: np.roll(x, shifts, axes or None),
        Input(REPEATABLE | {"uint32"}),
        {"shifts": Ints, "axes": Ints},
    ),
    "Tril": (CONVERSION + "tril", np.tril, Input(ALL, range(2, 9)), DIAGONAL),
    "Triu": (CONVERSION + "triu", np.triu, Input(ALL, range(2, 9)), DIAGONAL),
    "RepeatInterleaveIntWithDim": (
        "ops-nn/index/repeat_interleave",
        lambda x, repeats, axis, length: np.repeat(x, repeats, axis),
        Input(REPEATABLE, range(1, 9)),
        {"repeats": int, "axis": int, "length": int},
    ),
    "RepeatInterleaveWithDim": (
        "ops-nn/index/repeat_interleave",
        lambda x, repeats, axis, length: np.repeat(x, repeats.read(), axis),
        Input(REPEATABLE, range(1, 9)),
        {"repeats": Input(INDICES, [0, 1]), "axis": int, "length": int},
    ),
}


def declare_rearrangement(name, source, function, kind, further):
    @aclnn(name, source, parameters={"x": kind, **further, "out": Output("x")})
    def compute(x, out, **options):
        out.store(function(x.stored, **options))


for name, row in REARRANGEMENTS.items():
    declare_rearrangement(name, *row)


def join(function, parts, axis, out):
    if all(part.dtype == out.dtype for part in parts):
        out.store(function([part.stored for part in parts], axis))
    else:
        out.write(function([read_as(part, promote(*parts)) for part in parts], axis))


@aclnn("Cat", CONVERSION + "concat_d")
def concatenate(parts: Input(COMMON, range(1, 9), many=True), axis: int, out: Output(COMMON)):
    join(np.concatenate, [part for part in parts if part.shape != (0,)] or parts, axis, out)


@aclnn("Stack", CONVERSION + "pack")
def stack(parts: Input(ALL, range(8), many=True), axis: int, out: Output(ALL)):
    join(np.stack, parts, axis, out)


@aclnn("SplitWithSize", CONVERSION + "split_v")
def split(x: Input(ALL, range(1, 9)), lengths: Ints, axis: int, parts: Output("x", many=True)):
    for part, elements in zip(parts, np.split(x.stored, np.cumsum(lengths)[:-1], axis), strict=True):
        part.store(elements)


@aclnn("SplitTensor", CONVERSION + "split_v")
def split_evenly(x: Input(ALL, range(1, 9)), length: int, axis: int, parts: Output("x", many=True)):
    split(x, [length] * len(parts), axis, parts)


def write_padded(x, widths, value, out):
    """A negative width removes elements."""
    lengths = zip(widths, x.shape, strict=True)
    kept = tuple(slice(max(-before, 0), length + min(after, 0)) for (before, after), length in lengths)
    out.write(np.pad(x.read()[kept], np.maximum(widths, 0), constant_values=read_as(value, x.dtype)))


@aclnn("ConstantPadNd", CONVERSION + "pad_v3")
def pad(x: Input(ALL, range(1, 9)), widths: Ints, value: Scalar, out: Output("x")):
    pairs = np.reshape(widths + (0,) * (2 * x.ndim - len(widths)), (x.ndim, 2))
    write_padded(x, pairs[::-1], value, out)


@aclop("PadV3", CONVERSION + "pad_v3")
def pad_compiled(
    x: Input(ALL),
    widths: Input(INDICES),
    value: Input("x", optional=True),
    out: Output("x"),
    *,
    mode="constant",
    paddings_contiguous=True,
):
    require(mode == "constant" and paddings_contiguous, "only constant padding with contiguous pairs is emulated")
    write_padded(x, widths.read().reshape(x.ndim, 2), read_number(value) if value else 0, out)


@aclop("Identity", CONVERSION + "identity", check=check_same_shapes)
@aclop("TensorMove", CONVERSION + "tensor_move", check=check_same_shapes)
def copy_compiled(x: Input(ALL), out: Output("x")):
    out.store(x.stored)


@aclop("Assign", CONVERSION + "assign")
def assign(x: InPlace(ALL), value: Input("x"), out: Output("x"), *, validate_shape=True, use_locking=False):
    require(x.size == value.size, f"{value} cannot be assigned to {x}")
    x.store(value.stored.reshape(x.shape))
    out.store(x.stored)


@aclop("ZerosLike", MATH + "zero_op", check=check_same_shapes)
def zeros_like(x: Input(ALL), out: Output("x")):
    out.write(0)


@aclop("OnesLike", MATH + "ones_like", check=check_same_shapes)
def ones_like(x: Input(COMMON | {"uint16"}), out: Output("x")):
    out.write(1)


@aclop("Fill", CONVERSION + "fill")
def fill_compiled(shape: Input(INDICES), value: Input(ALL), out: Output("value")):
    check_shape(out, read_ints(shape))
    out.write(read_number(value))


@aclop("Range", MATH + "range")
def arange_compiled(start: Input(REALS | INDICES), end: Input("start"), step: Input("start"), out: Output("start")):
    arange(*(read_number(each).item() for each in (start, end, step)), out)


@aclop("Pack", CONVERSION + "pack")
def stack_compiled(parts: Input(ALL, many=True), out: Output("parts"), *, N, axis=0):
    require(len(parts) == N, f"N is {N}")
    out.store(np.stack([part.stored for part in parts], axis))


@aclop("Unpack", CONVERSION + "unpack")
def unstack(x: Input(ALL), parts: Output("x", many=True), *, num, axis=0):
    require(len(parts) == num, f"num is {num}")
    for part, elements in zip(parts, np.moveaxis(x.stored, axis, 0), strict=True):
        part.store(elements)


@aclop("Slice", CONVERSION + "slice")
def slice_compiled(x: Input(ALL), starts: Input(INDICES), lengths: Input(INDICES), out: Output("x")):
    spans = zip(read_ints(starts), read_ints(lengths), strict=True)
    out.store(x.stored[tuple(slice(start, None if length == -1 else start + length) for start, length in spans)])


@aclop("CustSliceGrad", UNDOCUMENTED)
def differentiate_slice(
    gradient: Input(ALL), x: Input("gradient"), starts: Input(INDICES), lengths: Input(INDICES), out: Output("x")
):
    widths = [
        (start, whole - start - part)
        for start, whole, part in zip(read_ints(starts), x.shape, gradient.shape, strict=True)
    ]
    write_padded(gradient, widths, 0, out)


@aclop("Split", CONVERSION + "split")
def split_compiled(axis: Input(INDICES), x: Input(ALL), parts: Output("x", many=True), *, num_split):
    along = int(read_number(axis))
    split_evenly(x, x.shape[along] // num_split, along, parts)


def build_index(starts, ends, steps, begin_mask=0, end_mask=0, ellipsis_mask=0, new_axis_mask=0, shrink_axis_mask=0):
    """Return NumPy's index for a strided slice. Each mask has a bit for each entry."""
    index = []
    for position, (start, end, step) in enumerate(zip(*map(read_ints, (starts, ends, steps)), strict=True)):
        bit = 1 << position
        if (ellipsis_mask | new_axis_mask) & bit:
            index.append(... if ellipsis_mask & bit else None)
        elif shrink_axis_mask & bit:
            index.append(start)
        else:
            index.append(slice(None if begin_mask & bit else start, None if end_mask & bit else end, step))
    return tuple(index)


@aclop("StridedSlice", CONVERSION + "strided_slice")
def slice_strided(
    x: Input(ALL),
    starts: Input(INDICES),
    ends: Input(INDICES),
    steps: Input(INDICES),
    out: Output("x"),
    *,
    begin_mask=0,
    end_mask=0,
    ellipsis_mask=0,
    new_axis_mask=0,
    shrink_axis_mask=0,
):
    masks = begin_mask, end_mask, ellipsis_mask, new_axis_mask, shrink_axis_mask
    out.store(x.stored[build_index(starts, ends, steps, *masks)])


@aclop("StridedSliceGrad", CONVERSION + "strided_slice_grad")
def differentiate_strided_slice(
    shape: Input(INDICES),
    starts: Input(INDICES),
    ends: Input(INDICES),
    steps: Input(INDICES),
    gradient: Input(ALL),
    out: Output("gradient"),
    *,
    begin_mask=0,
    end_mask=0,
    ellipsis_mask=0,
    new_axis_mask=0,
    shrink_axis_mask=0,
):
    masks = begin_mask, end_mask, ellipsis_mask, new_axis_mask, shrink_axis_mask
    elements = np.zeros(read_ints(shape), out.stored.dtype)
    elements[build_index(starts, ends, steps, *masks)] = gradient.stored
    out.store(elements)
