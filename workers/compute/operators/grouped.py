"""Grouped matrix multiplication, for the experts of a mixture.

Ascend has one kernel for all groups, which reads their sizes on the device. The portable code has one for each group.
On one CPU thread, it calls oneDNN without MindSpore's dispatch.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, mint, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.cells.half_storage import get_storage, has_half_storage, read_rows, upcast_into
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import (
    LINK,
    DeviceArray,
    Value,
    allocate_tensor,
    convert,
    make_tensor,
    read_tensor,
    view_tensor,
)
from workers.compute.device.runtime import is_cpu_target
from workers.compute.internals.cells import get_own_parameters
from workers.compute.internals.matmul_kernel import (
    Primitive,
    Problem,
    can_multiply,
    find_upcasting_primitive,
    get_primitive,
)
from workers.compute.operators.fused import LONG_ROWS, Case, FusedOperator, OperatorSelector, draw_tensors
from workers.compute.operators.tiles import AB, ABT, ATB, TiledOperator
from workers.numerics.state import Array

Weights = tuple[Tensor, ...]
Sizes = tuple[int, ...]
MAX_FUSED_GROUPS = 1024
MAX_FUSED_WIDTH = 65535
"""The limits of aclnnGroupedMatmulV4 in CANN's reference."""
BY_ROWS = 0
BY_INNER_AXIS = 2
"""The values of its `group_type`: the axis of the left operand that is divided into groups."""


class GroupedLinear(TiledOperator):
    """Projects each group of consecutive rows with its own weight, as experts do. See Context.GroupedLinear."""

    _reads_stored_weights = True
    _weight_rank = 2

    def __init__(self, selector: OperatorSelector, weights: Sequence[Parameter]) -> None:
        super().__init__()
        shapes = {item.shape if isinstance(item, Parameter) else () for item in weights}
        if [*map(len, shapes)] != [self._weight_rank]:
            raise ProgramError(Reason.of("grouped_weights", shapes=str(sorted(shapes))))
        for index, weight in enumerate(weights):
            weight.name = f"weight_{index}"
            self.insert_param_to_cell(weight.name, weight)
        # On CPUs, the gradients stay in float32, which the hashes of existing jobs depend on.
        self.dtype = ms.float32 if is_cpu_target() else selector.dtype
        self.count, *self.matrix_shape = _get_stack_shape(weights)
        fits_kernel = self.count <= MAX_FUSED_GROUPS and max(self.matrix_shape) <= MAX_FUSED_WIDTH
        self.is_fused = fits_kernel and selector.accepts(GROUPED_MATMUL)
        self.cpu_kernels = selector.cpu_kernels
        self.frozen_product = FusedFrozenProduct() if self.is_fused else FrozenProduct()
        self.trained_product = FusedTrainedProduct() if self.is_fused else TrainedProduct()

    def construct(self, x: Tensor, sizes: Sequence[int] | Tensor, covers_all: bool = False) -> Tensor:
        """Return the products."""
        weights = tuple(get_own_parameters(self).values())
        first = weights[0]
        is_trained = any(map(needs_gradient, weights))
        result_type = self.dtype if isinstance(sizes, Tensor) else ms.float32
        if not self.is_fused:
            weights = self._list_matrices(weights)
            sizes = read_tensor(sizes).tolist() if isinstance(sizes, Tensor) else sizes
        _check_sizes(x.shape, sizes, self.count, self.matrix_shape[1])
        if self.cpu_kernels:
            self.cpu_kernels.inherit_precision(first, *weights)
            return self.cpu_kernels.project_groups(x, weights, sizes)
        is_empty = not (len(x) if isinstance(sizes, Tensor) else any(sizes))
        if is_empty:
            return ops.zeros((x.shape[0], self.matrix_shape[0]), result_type)
        groups = _describe_groups(x, weights, sizes, covers_all) if self.is_fused else _skip_empty(weights, sizes)
        product = self.trained_product if is_trained else self.frozen_product
        return convert(product(convert(x, self.dtype), *groups), result_type)

    def stack_weights(self) -> Callable[[Tensor, Tensor, bool], Tensor]:
        """Return the fused `construct` without a gradient. It stacks and casts the present weights only once."""
        stack = _stack(tuple(get_own_parameters(self).values()), self.dtype).transpose(1, 2)

        def multiply(x: Tensor, sizes: Tensor, covers_all: bool = False) -> Tensor:
            unused = _describe_groups(x, (), sizes, covers_all)[2]
            return _clear_rows(_launch(convert(x, self.dtype), stack, sizes, BY_ROWS), unused)

        return multiply

    def _list_matrices(self, weights: Weights) -> Weights:
        return weights


class StackedLinear(GroupedLinear):
    """Has one parameter for all groups, so that no work of the engine or the optimizer grows with their number."""

    _weight_rank = 3

    def __init__(self, selector: OperatorSelector, stack: Parameter) -> None:
        super().__init__(selector, [stack])

    def _list_matrices(self, weights: Weights) -> Weights:
        [stack] = weights
        values = read_rows(stack, slice(None), self.dtype) if has_half_storage(stack) else stack
        rows = (values if needs_gradient(stack) else ops.stop_gradient(values)).reshape(-1, self.matrix_shape[1])
        return tuple(mint.split(rows, self.matrix_shape[0]))  # on CPUs, the gradient of `unbind` fails


class FrozenProduct(TiledOperator):
    """Keeps neither its input nor an upcast weight for the backward pass."""

    def construct(self, x: Tensor, weights: Weights, sizes: Sizes) -> Tensor:
        """Return x Wᵀ for each group."""
        return _multiply_groups(ABT, x, weights, sizes)

    def bprop(self, x: Tensor, weights: Weights, sizes: Sizes, out: Tensor, gradient: Tensor) -> Any:
        """Return the gradient of the input."""
        return _multiply_groups(AB, gradient, weights, sizes), (None,) * len(weights), (None,) * len(sizes)


class TrainedProduct(FrozenProduct):
    """Also differentiates the weights."""

    def bprop(self, x: Tensor, weights: Weights, sizes: Sizes, out: Tensor, gradient: Tensor) -> Any:
        """Return the gradients of the input and the weights."""
        d_weights = _differentiate_weights(x, gradient, sizes)
        return _multiply_groups(AB, gradient, weights, sizes), d_weights, (None,) * len(sizes)


class FusedFrozenProduct(TiledOperator):
    """Like `FrozenProduct`, with the arguments of `_describe_groups`."""

    def construct(self, x: Tensor, weights: Weights, sizes: Tensor, unused: Tensor | None) -> Tensor:
        """Return x Wᵀ for each group."""
        return _clear_rows(_launch(x, _stack(weights, x.dtype).transpose(1, 2), sizes, BY_ROWS), unused)

    def bprop(self, x: Tensor, weights: Weights, sizes: Tensor, unused: Any, out: Tensor, gradient: Tensor) -> Any:
        """Return the gradient of the input."""
        d_x = _launch(gradient, _stack(weights, x.dtype), sizes, BY_ROWS)
        return _clear_rows(d_x, unused), (None,) * len(weights), None, None


class FusedTrainedProduct(FusedFrozenProduct):
    """Also differentiates the weights."""

    def bprop(self, x: Tensor, weights: Weights, sizes: Tensor, unused: Any, out: Tensor, gradient: Tensor) -> Any:
        """Return the gradients of the input and the weights. Those of matrices are views of one tensor."""
        d_x = super().bprop(x, weights, sizes, unused, None, gradient)[0]
        d_stack = _launch(gradient, x, sizes, BY_INNER_AXIS)
        d_weights = (convert(d_stack, weights[0].dtype),) if is_stack(weights[0]) else mint.unbind(convert(d_stack))
        return d_x, d_weights, None, None


class StackedArray(DeviceArray):
    """One matrix of a `stack`, which is a single allocation that the fused kernel reads without a copy."""

    __slots__ = ("index", "stack")

    def __init__(self, stack: DeviceArray, index: int) -> None:
        super().__init__(stack.tensor[index])
        self.stack = stack
        self.index = index


def copy_weights(values: Mapping[str, Value]) -> dict[str, Value]:
    """Return copies, in which the matrices of a stack are those of one new stack."""
    stacks = {id(each.stack): each.stack for each in values.values() if isinstance(each, StackedArray)}
    copies = {key: stack.copy() for key, stack in stacks.items()}
    return {
        name: StackedArray(copies[id(each.stack)], each.index) if isinstance(each, StackedArray) else each.copy()
        for name, each in values.items()
    }


def list_frozen_stacks(cells: Iterable[Any]) -> list[list[str]]:
    """Return the names of the weights that should be the matrices of one stack. An optimizer gets no views."""
    fused = (cell for cell in cells if type(cell) is GroupedLinear and cell.is_fused)
    groups = ([*get_own_parameters(cell).values()] for cell in fused)
    return [[item.name for item in group] for group in groups if not any(map(needs_gradient, group))]


def note_stack(weight: Parameter, array: Any) -> None:
    """Record whether a weight's present memory is part of a stack."""
    weight.muster_stacked = array if isinstance(array, StackedArray) else None


def is_stack(weight: Tensor) -> bool:
    """Return whether a weight is that of a `StackedLinear`."""
    return bool(weight.ndim == 3)


def _get_stack_shape(weights: Sequence[Tensor]) -> tuple[int, ...]:
    return tuple(weights[0].shape) if is_stack(weights[0]) else (len(weights), *weights[0].shape)


def _read_stored(weight: Tensor) -> Tensor:
    return make_tensor(view_tensor(get_storage(weight))) if has_half_storage(weight) else weight


def _stack(weights: Weights, dtype: Any) -> Tensor:
    """Return the weights as one tensor. They are copied unless their memory is a stack."""
    if is_stack(weights[0]):
        return convert(_read_stored(weights[0]), dtype)
    arrays: list[Any] = [getattr(item, "muster_stacked", None) for item in weights]
    stack = arrays[0] and arrays[0].stack
    is_in_order = all(array and array.stack is stack and array.index == at for at, array in enumerate(arrays))
    if is_in_order and stack.shape[0] == len(weights):
        return convert(stack.tensor, dtype)
    stored = [*map(_read_stored, weights)]
    if any(item.dtype != stored[0].dtype for item in stored):
        stored = [convert(item, dtype) for item in stored]
    return convert(mint.stack(stored), dtype)


def _launch(left: Tensor, right: Tensor, sizes: Tensor, group_type: int) -> Tensor:
    """Return each group's left × right or, by the inner axis, a stack of leftᵀ × right."""
    left = left.contiguous()  # the kernel finds out from the strides which operands are transposed
    if group_type == BY_INNER_AXIS:
        left = left.transpose(0, 1)
        right = right.contiguous()
    options = {"split_item": 3, "group_type": group_type, "group_list_type": 1}  # one result; sizes instead of ends
    return ops.auto_generate.grouped_matmul_v4([left], [right], group_list=sizes, **options)[0]


def _clear_rows(x: Tensor, unused: Tensor | None) -> Tensor:
    """Write zeros to the rows after the last group, which the kernel leaves undefined."""
    return x if unused is None else x.masked_fill_(unused, 0)


def _describe_groups(x: Tensor, weights: Weights, sizes: Any, covers_all: bool) -> tuple[Weights, Tensor, Any]:
    """Return the weights, the sizes on the device, and a column that flags any rows after the last group."""
    if not isinstance(sizes, Tensor):
        covers_all = sum(sizes) == len(x)
        sizes = make_tensor(np.array(sizes, np.int64))
    unused = None if covers_all else mint.arange(len(x)).reshape(-1, 1) >= mint.sum(sizes)
    return weights, sizes, unused


def _skip_empty(weights: Weights, sizes: Sequence[int]) -> tuple[Any, ...]:
    """Return the weights and the sizes of the groups that have rows."""
    return tuple(zip(*((weight, int(size)) for weight, size in zip(weights, sizes, strict=True) if size), strict=True))


def _check_sizes(shape: Sequence[int], sizes: Any, count: int, width: int) -> None:
    if isinstance(sizes, Tensor):  # to read its values, the host would have to wait for the device
        is_valid = shape[1:] == (width,) and sizes.shape == (count,) and sizes.dtype == ms.int64
    else:
        are_counts = np.shape(sizes) == (count,) and all(isinstance(n, int | np.integer) and n >= 0 for n in sizes)
        is_valid = are_counts and shape[1:] == (width,) and sum(sizes) <= shape[0]
    if not is_valid:
        raise ProgramError(Reason.of("grouped_sizes", shape=str(shape), sizes=str(sizes), count=count, width=width))


def _multiply_groups(product: ops.MatMul, x: Tensor, weights: Weights, sizes: Sizes) -> Tensor:
    """Return the products in the type of `x`. Mixed precision ends before `bprop`, so the weights are converted too."""
    shape = x.shape[0], weights[0].shape[product is AB]
    if not _can_skip_dispatch(x):
        pairs = zip(_split_rows(x, sizes), (_read_weight(each, x.dtype) for each in weights), strict=True)
        return _join_rows((convert(product(*pair), x.dtype) for pair in pairs), sizes, shape)
    joined, out = _allocate_rows(shape, sizes)
    values = _view_values(x)
    buffer = read_tensor(allocate_tensor(weights[0].shape, ms.float32))
    for rows, weight in zip(_list_slices(sizes), weights, strict=True):
        problem = Problem(values[rows].shape, buffer.shape, False, product is ABT)
        primitive, matrix = _prepare_weight(weight, problem, buffer)
        primitive.run(values[rows], matrix, out[rows])
    return joined


def _can_skip_dispatch(x: Tensor) -> bool:
    """Return whether oneDNN can be called on the tensor's memory, and computes what the operator would."""
    is_in_host_memory = is_cpu_target() and not LINK.is_copying
    return is_in_host_memory and x.dtype == ms.float32 and can_multiply()


def _read_weight(weight: Tensor, dtype: Any) -> Tensor:
    return read_rows(weight, slice(None), dtype) if has_half_storage(weight) else convert(weight, dtype)


def _prepare_weight(weight: Tensor, problem: Problem, buffer: Array) -> tuple[Primitive, Array]:
    """Return a kernel and its operand. A weight is upcast into `buffer`, unless the kernel can read it as it is."""
    stored = _view_values(get_storage(weight) if has_half_storage(weight) else convert(weight))
    if stored.dtype == np.float32:
        return get_primitive(problem), stored
    if stored.dtype != np.float16 and (primitive := find_upcasting_primitive(problem)):
        return primitive, stored
    upcast_into(stored, buffer)
    return get_primitive(problem), buffer


def _differentiate_weights(x: Tensor, gradient: Tensor, sizes: Sizes) -> Weights:
    if not (_can_skip_dispatch(x) and gradient.dtype == x.dtype):
        return tuple(map(convert, map(ATB, _split_rows(gradient, sizes), _split_rows(x, sizes))))
    left, right = map(_view_values, (gradient, x))
    return tuple(_multiply_transposed(left[rows], right[rows]) for rows in _list_slices(sizes))


def _multiply_transposed(left: Array, right: Array) -> Tensor:
    problem = Problem(left.shape, right.shape, True, False)
    product = allocate_tensor(problem.result, ms.float32)
    get_primitive(problem).run(left, right, read_tensor(product))
    return product


def _view_values(x: Tensor) -> Array:
    return np.ascontiguousarray(read_tensor(x))


def _list_slices(sizes: Sizes) -> list[slice]:
    return [slice(*pair) for pair in pairwise(accumulate(sizes, initial=0))]


def _split_rows(x: Tensor, sizes: Sizes) -> Iterator[Tensor]:
    if LINK.is_copying:
        return (x[rows] for rows in _list_slices(sizes))
    values = _view_values(x)  # MindSpore's CPU kernels would copy each of its own views
    return (make_tensor(values[rows]) for rows in _list_slices(sizes))


def _join_rows(parts: Iterable[Tensor], sizes: Sizes, shape: tuple[int, int]) -> Tensor:
    if LINK.is_copying:
        rest = shape[0] - sum(sizes)
        tensors = list(parts)
        if rest:
            tensors.append(ops.zeros((rest, shape[1]), tensors[0].dtype))
        return ops.concat(tensors)
    joined, values = _allocate_rows(shape, sizes)
    for rows, part in zip(_list_slices(sizes), parts, strict=True):
        values[rows] = part.asnumpy()
    return joined


def _allocate_rows(shape: tuple[int, int], sizes: Sizes) -> tuple[Tensor, Array]:
    """Return a result with zeros after the last group, and its memory."""
    joined = allocate_tensor(shape, ms.float32)
    values = read_tensor(joined)
    values[sum(sizes) :] = 0
    return joined, values


def _run_fused(x: Tensor, weights: Weights, sizes: Sizes, gradient: Tensor) -> Weights:
    groups = _describe_groups(x, weights, sizes, covers_all=False)
    product = FusedTrainedProduct()
    d_x, d_weights, *_ = product.bprop(x, *groups, None, gradient)
    return product.construct(x, *groups), d_x, *d_weights


def _run_portably(x: Tensor, weights: Weights, sizes: Sizes, gradient: Tensor) -> Weights:
    groups = _skip_empty(weights, sizes)
    found = iter(_differentiate_weights(x, gradient, groups[1]))
    d_weights = [next(found) if size else ops.zeros(weights[0].shape, ms.float32) for size in sizes]
    return _multiply_groups(ABT, x, *groups), _multiply_groups(AB, gradient, *groups), *d_weights


def _list_cases(dtype: Any) -> Iterator[Case]:
    """Yield empty groups and unused rows, for widths like those of an expert and of both factors of an adapter."""
    for rows, outputs, inputs in (200, 96, 200), (200, 3, 200), (200, 96, 3), (LONG_ROWS + 59, 48, 32):
        sizes = 0, rows - 59, 1, 0, 50, 0
        x, gradient = draw_tensors([(rows, inputs), (rows, outputs)], dtype)
        yield [], [x, tuple(draw_tensors([(outputs, inputs)] * len(sizes), seed=2)), sizes, gradient]


GROUPED_MATMUL = FusedOperator("grouped_matmul", _run_fused, _run_portably, _list_cases)
