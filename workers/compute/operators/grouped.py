"""Grouped matrix multiplication, with which a mixture of experts launches only its products once per expert."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, ops

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.compute.cells.half_storage import has_half_storage, read_rows
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import LINK, allocate_tensor, make_tensor, read_tensor
from workers.compute.internals.cells import get_own_parameters
from workers.compute.operators.tiles import AB, ABT, ATB, TiledOperator, convert, multiply

Weights = tuple[Tensor, ...]
Sizes = tuple[int, ...]


class GroupedLinear(TiledOperator):
    """See Context.GroupedLinear."""

    def __init__(self, weights: Sequence[Parameter]) -> None:
        super().__init__()
        shapes = {item.shape if isinstance(item, Parameter) else () for item in weights}
        if [*map(len, shapes)] != [2]:
            raise ProgramError(Reason.of("grouped_weights", shapes=str(sorted(shapes))))
        for index, weight in enumerate(weights):
            weight.name = f"weight_{index}"
            self.insert_param_to_cell(weight.name, weight)
        self.frozen_product = FrozenProduct()
        self.trained_product = TrainedProduct()

    def construct(self, x: Tensor, sizes: Sequence[int]) -> Tensor:
        """Return the products. The weights of empty groups are not read."""
        weights = list(get_own_parameters(self).values())
        _check_sizes(x.shape, sizes, weights)
        active = [(weight, int(size)) for weight, size in zip(weights, sizes, strict=True) if size]
        if not active:
            return ops.zeros((x.shape[0], weights[0].shape[0]), ms.float32)
        product = self.trained_product if any(map(needs_gradient, weights)) else self.frozen_product
        return product(convert(x), *zip(*active, strict=True))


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
        d_weights = tuple(map(ATB, _split_rows(gradient, sizes), _split_rows(x, sizes)))
        return _multiply_groups(AB, gradient, weights, sizes), d_weights, (None,) * len(sizes)


def _check_sizes(shape: Sequence[int], sizes: Any, weights: Sequence[Parameter]) -> None:
    count = len(weights)
    width = weights[0].shape[1]
    are_counts = np.shape(sizes) == (count,) and all(isinstance(n, int | np.integer) and n >= 0 for n in sizes)
    is_valid = are_counts and shape[1:] == (width,) and sum(sizes) <= shape[0]
    if not is_valid:
        raise ProgramError(Reason.of("grouped_sizes", shape=str(shape), sizes=str(sizes), count=count, width=width))


def _multiply_groups(product: ops.MatMul, x: Tensor, weights: Weights, sizes: Sizes) -> Tensor:
    matrices = (read_rows(item, slice(None)) if has_half_storage(item) else convert(item) for item in weights)
    parts = (multiply(product, *pair) for pair in zip(_split_rows(x, sizes), matrices, strict=True))
    width = weights[0].shape[1] if product is AB else weights[0].shape[0]
    return _join_rows(parts, sizes, (x.shape[0], width))


def _list_slices(sizes: Sizes) -> list[slice]:
    return [slice(*pair) for pair in pairwise(accumulate(sizes, initial=0))]


def _split_rows(x: Tensor, sizes: Sizes) -> Iterator[Tensor]:
    if LINK.is_copying:
        return (x[rows] for rows in _list_slices(sizes))
    values = np.ascontiguousarray(read_tensor(x))  # MindSpore's CPU kernels would copy each of its own views
    return (make_tensor(values[rows]) for rows in _list_slices(sizes))


def _join_rows(parts: Iterable[Tensor], sizes: Sizes, shape: tuple[int, int]) -> Tensor:
    if LINK.is_copying:
        rest = shape[0] - sum(sizes)
        tensors = list(parts)
        if rest:
            tensors.append(ops.zeros((rest, shape[1]), ms.float32))
        return ops.concat(tensors)
    joined = allocate_tensor(shape, ms.float32)
    values = read_tensor(joined)
    for rows, part in zip(_list_slices(sizes), parts, strict=True):
        values[rows] = part.asnumpy()
    values[sum(sizes) :] = 0
    return joined
