"""Gathers, scatters and embeddings. An index out of range fails, and repeated indices add in their order."""

import numpy as np

from tests.cann.declarations import MIB, InPlace, Input, Output, Scalar, Tiling, aclnn, aclop
from tests.cann.kernels.rules import (
    ALL,
    BOOL,
    COMMON,
    FLOATS,
    INDICES,
    INT64,
    MASKS,
    NUMBERS,
    check_range,
    read_as,
    read_indices,
    read_ints,
    read_number,
    resolve_axis,
)
from tests.cann.tensors import Tensor, require

INDEX = "ops-nn/index/"
SCATTER = INDEX + "scatter_elements_v2"


def add_rows(rows, indices, updates):
    """Add each update to its row. One-dimensional `add.at` is many times faster than the general one."""
    width = rows[:1].size
    positions = indices.reshape(-1, 1) * width + np.arange(width)
    total = np.ascontiguousarray(rows)
    np.add.at(total.reshape(-1), positions.reshape(-1), updates.reshape(-1))
    return total


@aclnn("IndexSelect", INDEX + "gather_v2")
def select_rows(x: Input(ALL), axis: int, index: Input(INDICES, [0, 1]), out: Output("x")):
    out.store(x.stored.take(read_indices(index, x.shape[axis]).reshape(-1), axis))


@aclop("GatherV2", INDEX + "gather_v2")
def gather_rows(
    x: Input(ALL),
    index: Input(INDICES),
    axis: Input(INDICES),
    out: Output("x"),
    *,
    batch_dims=0,
    negative_index_support=False,
):
    require(batch_dims == 0, "batch_dims is not emulated")
    along = int(read_number(axis))
    out.store(x.stored.take(read_indices(index, x.shape[along], wraps=negative_index_support), along))


@aclnn("Embedding", INDEX + "embedding")
def embed(table: Input(COMMON, [2]), index: Input(INDICES), out: Output("table")):
    out.store(table.stored[read_indices(index, table.shape[0])])


def tile_embedding_gradient(gradient, index, scales_by_frequency, out, **_):
    """Unless they are large, half-precision operands are widened to float32 (index/embedding_dense_grad_v2)."""
    elements = gradient.size + out.size
    is_widened = gradient.dtype != "float32" and (2 * elements < 100 * MIB or index.size < 512 or scales_by_frequency)
    return Tiling(workspace_bytes=16 * MIB + 4 * elements * is_widened, length=index.size)


@aclnn("EmbeddingDenseBackward", INDEX + "embedding_dense_grad", tile=tile_embedding_gradient)
def differentiate_embedding(
    gradient: Input(FLOATS, range(2, 9)),
    index: Input(COMMON - {"bfloat16"}, range(1, 9)),
    rows: int,
    padding_row: int,
    scales_by_frequency: bool,
    out: Output("gradient", [2]),
):
    indices = read_indices(index, rows).reshape(-1)
    total = add_rows(np.zeros((rows, gradient.shape[-1]), np.float32), indices, gradient.read())
    if scales_by_frequency:
        total /= np.maximum(np.bincount(indices, minlength=rows), 1)[:, None]
    if 0 <= padding_row < rows:
        total[padding_row] = 0
    out.write(total)


@aclop("UnsortedSegmentSum", INDEX + "unsorted_segment_sum")
def sum_segments(x: Input(NUMBERS), segments: Input(INDICES), count: Input(INDICES), out: Output("x")):
    require(x.shape[: segments.ndim] == segments.shape, f"{segments} does not match {x}")
    values = x.read()
    total = np.zeros((read_number(count), *x.shape[segments.ndim :]), values.dtype)
    out.write(add_rows(total, read_indices(segments, len(total)), values))


@aclnn("IndexAdd", INDEX + "inplace_scatter_add")
def add_at_rows(
    x: Input(COMMON), axis: int, index: Input(INDICES, [0, 1]), source: Input("x"), alpha: Scalar, out: Output("x")
):
    rows = np.moveaxis(x.read(), axis, 0)
    updates = np.moveaxis(source.read(), axis, 0)
    require(updates.shape == (index.size, *rows.shape[1:]), f"{source} does not match {x} and {index}")
    total = add_rows(rows, read_indices(index, len(rows)), updates * updates.dtype.type(alpha))
    out.write(np.moveaxis(total, 0, axis))


@aclop("InplaceIndexAdd", INDEX + "inplace_index_add")
def add_at_rows_compiled(
    x: InPlace(NUMBERS),
    index: Input(INDICES, [1]),
    source: Input("x"),
    alpha: Input("x", optional=True),
    out: Output("x"),
    *,
    axis,
):
    add_at_rows(x, axis, index, source, read_number(alpha) if alpha else 1, x)
    out.store(x.stored)


@aclnn("InplaceIndexCopy", INDEX + "scatter_update")
def copy_to_rows(x: InPlace(COMMON), axis: int, index: Input(INDICES, [0, 1]), source: Input("x")):
    np.moveaxis(x.stored, axis, 0)[read_indices(index, x.shape[axis])] = np.moveaxis(source.stored, axis, 0)


def check_elements(x, axis, index, source=None, **_):
    axis = resolve_axis(axis, x.ndim)
    require(index.ndim == x.ndim, f"{index} and {x} differ in rank")
    require(all(index.shape[each] <= x.shape[each] for each in range(x.ndim) if each != axis), f"{index} exceeds {x}")
    if isinstance(source, Tensor):
        require(source.ndim == x.ndim and np.less_equal(index.shape, source.shape).all(), f"{index} exceeds {source}")


def locate_elements(x, axis, index):
    positions = list(np.indices(index.shape, sparse=True))
    positions[axis] = read_indices(index, x.shape[axis])
    return tuple(positions)


@aclnn("Gather", INDEX + "gather_elements_v2", check=check_elements)
def gather(x: Input(ALL), axis: int, index: Input(INDICES), out: Output("x")):
    out.store(x.stored[locate_elements(x, axis, index)])


def scatter(x, axis, index, source, out=None, reduction=1):
    """The reductions are replacement, sum and product."""
    require(reduction in (0, 1, 2), f"reduce is {reduction}")
    values = x.read()
    updates = read_as(source, x.dtype)
    if isinstance(source, Tensor):
        updates = updates[tuple(map(slice, index.shape))]
    if reduction:
        (np.add if reduction == 1 else np.multiply).at(values, locate_elements(x, axis, index), updates)
    else:
        values[locate_elements(x, axis, index)] = updates
    (out or x).write(values)


for name, source in ("Scatter", Input("x")), ("ScatterValue", Scalar):
    shared = {"axis": int, "index": Input(INDICES), "source": source, "reduction": int}
    copying = {"x": Input(COMMON), **shared, "out": Output("x")}
    aclnn(name, SCATTER, check=check_elements, parameters=copying)(scatter)
    aclnn(f"Inplace{name}", SCATTER, check=check_elements, parameters={"x": InPlace(COMMON), **shared})(scatter)


@aclnn("ScatterAdd", INDEX + "scatter_add", check=check_elements)
def scatter_add(x: Input(COMMON), axis: int, index: Input(INDICES), source: Input("x"), out: Output("x")):
    scatter(x, axis, index, source, out)


def locate_slices(shape, index, wraps=False):
    """Return NumPy's index for coordinates along the last axis."""
    coordinates = tuple(np.moveaxis(index.read(), -1, 0))
    require(len(coordinates) <= len(shape), f"{index} has too many coordinates")
    for values, length in zip(coordinates, shape, strict=False):
        check_range(np.asarray(values), -length if wraps else 0, length)
    return coordinates


@aclop("GatherNd", INDEX + "gather_nd")
def gather_slices(x: Input(ALL), index: Input(INDICES), out: Output("x"), *, negative_index_support=False):
    out.store(x.stored[locate_slices(x.shape, index, negative_index_support)])


@aclop("ScatterNd", INDEX + "scatter_nd")
def scatter_slices(index: Input(INDICES), updates: Input(NUMBERS), shape: Input(INDICES), out: Output("updates")):
    values = updates.read()
    total = np.zeros(read_ints(shape), values.dtype)
    np.add.at(total, locate_slices(total.shape, index), values)
    out.write(total)


@aclop("TensorScatterUpdate", INDEX + "tensor_scatter_update")
def replace_slices(x: Input(ALL), index: Input(INDICES), updates: Input("x"), out: Output("x")):
    elements = x.stored.copy()
    elements[locate_slices(x.shape, index)] = updates.stored
    out.store(elements)


def build_advanced_index(indices):
    """Return NumPy's index, which checks the range itself. An empty tensor stands for a whole axis."""
    return tuple(slice(None) if index.shape == (0,) else index.read() for index in indices)


@aclnn("Index", INDEX + "index")
def index_tensor(x: Input(COMMON, range(1, 9)), indices: Input(INDICES | BOOL, many=True), out: Output("x")):
    out.store(x.stored[build_advanced_index(indices)] if out.size else 0)


@aclnn("IndexPutImpl", INDEX + "index_put_v2")
def put(
    x: InPlace(COMMON, range(1, 9)),
    indices: Input(INDICES | BOOL, many=True),
    updates: Input("x"),
    accumulates: bool,
    unsafe: bool,
):
    if not updates.size:
        return
    if accumulates:
        values = x.read()
        np.add.at(values, build_advanced_index(indices), updates.read())
        x.write(values)
    else:
        x.stored[build_advanced_index(indices)] = updates.stored


def write_resized(out, elements):
    out.resize(elements.shape)
    out.store(elements)


@aclnn("Nonzero", INDEX + "non_zero")
def list_nonzero(x: Input(COMMON), out: Output(INT64, [2], contiguous=True)):
    write_resized(out, np.argwhere(x.read()))


@aclnn("MaskedSelect", "ops-math/conversion/masked_select_v3")
def select_masked(x: Input(COMMON), mask: Input(MASKS), out: Output("x", [1], contiguous=True)):
    elements, is_selected = np.broadcast_arrays(x.stored, mask.read().astype(bool))
    write_resized(out, elements[is_selected])
