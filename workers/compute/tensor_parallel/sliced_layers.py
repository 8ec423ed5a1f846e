"""How is an `nn.Dense` or an `nn.Embedding` computed in parts, of which each rank may hold some?

A layer cut by its outputs gives zeros for others' parts; one that is cut by its inputs, or by its rows, adds what all
parts give, along the tree of `ctx.Sum`. Each part has the same shapes on whichever rank. It must not choose layers.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.collectives.row import Row
from workers.compute.tensor_parallel.sums import Gather, Pair, Spread, tree
from workers.numerics.reduction import cover
from workers.numerics.slices import SliceInfo

Span = tuple[int, int]


class One(nn.Cell):  # type: ignore[misc]
    """A part as a leaf of a tree of `Pair`: it gives a tuple, and to add tuples is to join them."""

    def __init__(self, part: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.part = part

    def construct(self, x: Tensor) -> tuple[Tensor]:
        """Return the only output."""
        return (self.part(x),)


class Plus(nn.Cell):  # type: ignore[misc]
    """A node of the tree: adds what parts give that have inputs of their own."""

    def __init__(self, left: nn.Cell, right: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.left, self.right = left, right

    def construct(self, inputs: Any) -> Tensor:
        """Return the sum."""
        return self.left(inputs) + self.right(inputs)


class Of(nn.Cell):  # type: ignore[misc]
    """A part as a leaf of a tree of `Plus`: it takes one of the inputs."""

    def __init__(self, part: nn.Cell, number: int) -> None:
        super().__init__(auto_prefix=False)
        self.part, self.number = part, number

    def construct(self, inputs: Any) -> Tensor:
        """Return what the part gives."""
        return self.part(inputs[self.number])


class Outputs(nn.Cell):  # type: ignore[misc]
    """Some neighbouring outputs of a layer, cut into spans; of spans that other ranks hold it gives zeros."""

    def __init__(self, layer: nn.Dense, spans: Sequence[Span], row: Row) -> None:
        super().__init__(auto_prefix=False)
        begin, end = row.parts(len(spans))
        self.parts = nn.CellList([_dense(layer, outputs=span) for span in spans[begin:end]], auto_prefix=False)
        leaves = dict(zip(range(begin, end), map(One, self.parts), strict=True))
        nodes = cover(len(spans), begin, end)
        self.subtrees = [tree(Pair, leaves, node) for node in nodes]
        self.is_whole = row.ranks == 1
        self.before, self.behind = spans[begin][0] - spans[0][0], spans[-1][1] - spans[end - 1][1]
        if not self.is_whole:
            self.spread = Spread(row, len(spans), len(nodes))

    def construct(self, x: Tensor) -> Tensor:
        """Return all outputs."""
        if self.is_whole:
            return ops.concat(self.subtrees[0](x), -1)
        inputs, found = self.spread(x), ()
        for index, subtree in enumerate(self.subtrees):
            found += subtree(inputs[index])
        if self.before:
            found = (ops.zeros((*x.shape[:-1], self.before), x.dtype), *found)  # type: ignore[assignment]
        if self.behind:
            found = (*found, ops.zeros((*x.shape[:-1], self.behind), x.dtype))  # type: ignore[assignment]
        return ops.concat(found, -1)


class ByOutputs(nn.Cell):  # type: ignore[misc]
    """A layer that is cut by its outputs. `groups`: the spans of each of the things that it gives side by side."""

    def __init__(self, layer: nn.Dense, groups: Sequence[Sequence[Span]], row: Row) -> None:
        super().__init__(auto_prefix=False)
        self.groups = nn.CellList([Outputs(layer, spans, row) for spans in groups], auto_prefix=False)
        self.activation = layer.activation

    def construct(self, x: Tensor) -> Tensor:
        """Return all outputs."""
        found = ()
        for group in self.groups:
            found += (group(x),)  # type: ignore[assignment]
        x = ops.concat(found, -1)
        return x if self.activation is None else self.activation(x)


class ByInputs(nn.Cell):  # type: ignore[misc]
    """A layer whose inputs are cut into spans; it adds what all parts give, and its bias."""

    def __init__(self, layer: nn.Dense, spans: Sequence[Span], row: Row) -> None:
        super().__init__(auto_prefix=False)
        begin, end = row.parts(len(spans))
        self.parts = nn.CellList([_dense(layer, inputs=span) for span in spans[begin:end]], auto_prefix=False)
        self.sizes = [high - low for low, high in spans]
        self.bias, self.activation = layer.bias, layer.activation
        self.total = Total({number: Of(part, number) for number, part in enumerate(self.parts, begin)}, spans, row)

    def construct(self, x: Tensor) -> Tensor:
        """Return the outputs."""
        x = self.total(ops.split(x, self.sizes, -1))
        if self.bias is not None:
            x = x + self.bias
        return x if self.activation is None else self.activation(x)


class Total(nn.Cell):  # type: ignore[misc]
    """Adds what the parts of all ranks give."""

    def __init__(self, leaves: dict[int, nn.Cell], spans: Sequence[Span], row: Row) -> None:
        super().__init__(auto_prefix=False)
        nodes = cover(len(spans), *row.parts(len(spans)))
        self.subtrees = [tree(Plus, leaves, node) for node in nodes]
        self.is_whole = row.ranks == 1
        if not self.is_whole:
            self.gather = Gather(row, len(spans))

    def construct(self, inputs: Any) -> Tensor:
        """Return the sum."""
        if self.is_whole:
            return self.subtrees[0](inputs)
        sums = ()
        for subtree in self.subtrees:
            sums += (subtree(inputs),)  # type: ignore[assignment]
        return self.gather(sums)


class Rows(nn.Cell):  # type: ignore[misc]
    """Some rows of an embedding; it gives zeros for the numbers of others."""

    def __init__(self, table: Parameter, span: Span) -> None:
        super().__init__(auto_prefix=False)
        self.low, self.high = span
        self.table = _cut(table, span)

    def construct(self, numbers: Tensor) -> Tensor:
        """Return the rows of the numbers."""
        is_here = ops.logical_and(numbers >= self.low, numbers < self.high)
        rows = ops.gather(self.table, ops.where(is_here, numbers - self.low, 0), 0)
        return rows * is_here.expand_dims(-1).astype(rows.dtype)


class ByRows(nn.Cell):  # type: ignore[misc]
    """An embedding whose table is cut into spans of rows."""

    def __init__(self, layer: nn.Embedding, spans: Sequence[Span], row: Row) -> None:
        super().__init__(auto_prefix=False)
        begin, end = row.parts(len(spans))
        self.parts = nn.CellList([Rows(layer.embedding_table, span) for span in spans[begin:end]], auto_prefix=False)
        self.total = Total({number: Of(part, 0) for number, part in enumerate(self.parts, begin)}, spans, row)

    def construct(self, numbers: Tensor) -> Tensor:
        """Return the rows of the numbers."""
        return self.total((numbers,))


def _dense(layer: nn.Dense, outputs: Span | None = None, inputs: Span | None = None) -> nn.Dense:
    """Return a layer with some of another one's outputs, or inputs, and the weights of these."""
    weight = _cut(layer.weight, outputs, inputs)
    has_bias = layer.has_bias and inputs is None
    made = nn.Dense(weight.shape[1], weight.shape[0], "zeros", "zeros", has_bias)
    made.weight = weight
    if has_bias:
        made.bias = _cut(layer.bias, outputs)
    return made


def _cut(parameter: Parameter, *spans: Span | None) -> Parameter:
    """Return a slice of a parameter. It is named by its offset, so that the name is the same in every layout."""
    values = np.ascontiguousarray(parameter.asnumpy()[tuple(slice(*span or (None,)) for span in spans)])
    axis, offset = next((axis, span[0]) for axis, span in enumerate(spans) if span is not None)
    made = Parameter(Tensor(values, parameter.dtype), f"{parameter.name}.{offset}", parameter.requires_grad)
    made.muster_slice = SliceInfo(parameter.name, tuple(parameter.shape), axis, offset)
    return made


def get_slice_info(parameter: Parameter) -> SliceInfo | None:
    """Return the position of a slice in the user's parameter, or None if the parameter is not a slice."""
    return getattr(parameter, "muster_slice", None)
