"""Tensor-parallel layers: column- and row-parallel `nn.Dense`, and vocabulary-parallel `nn.Embedding`.

A column-parallel layer outputs zeros for remote partitions. The other two all-reduce their partial outputs in the tree
order of `ctx.Sum`. A partition's shapes do not depend on the tensor-parallel degree.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.compute.tensor_parallel.sums import CopyToPartitions, Pair, ReduceFromPartitions, tree
from workers.numerics.reduction import cover
from workers.numerics.slices import SliceInfo
from workers.weights.pretrained.binding import inherit_binding

Span = tuple[int, int]


class TupleLeaf(nn.Cell):  # type: ignore[misc]
    """Wraps a partition's output in a tuple, so that a tree of `Pair` cells concatenates instead of summing."""

    def __init__(self, part: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.part = part

    def construct(self, x: Tensor) -> tuple[Tensor]:
        """Return the only output."""
        return (self.part(x),)


class SumNode(nn.Cell):  # type: ignore[misc]
    """A summation tree node over partitions that have separate inputs."""

    def __init__(self, left: nn.Cell, right: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.left = left
        self.right = right

    def construct(self, inputs: Any) -> Tensor:
        """Return the sum."""
        return self.left(inputs) + self.right(inputs)


class InputLeaf(nn.Cell):  # type: ignore[misc]
    """A leaf below `SumNode` that passes one of the inputs to its partition."""

    def __init__(self, part: nn.Cell, number: int) -> None:
        super().__init__(auto_prefix=False)
        self.part = part
        self.number = number

    def construct(self, inputs: Any) -> Tensor:
        """Return the partition's output."""
        return self.part(inputs[self.number])


class ColumnProjection(nn.Cell):  # type: ignore[misc]
    """One partitioned projection of a column-parallel layer. Remote partitions output zeros."""

    def __init__(self, layer: nn.Dense, spans: Sequence[Span], tp_group: TensorParallelGroup) -> None:
        super().__init__(auto_prefix=False)
        begin, end = tp_group.parts(len(spans))
        self.parts = nn.CellList([_dense(layer, outputs=span) for span in spans[begin:end]], auto_prefix=False)
        leaves = dict(zip(range(begin, end), map(TupleLeaf, self.parts), strict=True))
        nodes = cover(len(spans), begin, end)
        self.subtrees = [tree(Pair, leaves, node) for node in nodes]
        self.is_whole = tp_group.ranks == 1
        self.before = spans[begin][0] - spans[0][0]
        self.behind = spans[-1][1] - spans[end - 1][1]
        if not self.is_whole:
            self.spread = CopyToPartitions(tp_group, len(spans), len(nodes))

    def construct(self, x: Tensor) -> Tensor:
        """Return all outputs."""
        if self.is_whole:
            return ops.concat(self.subtrees[0](x), -1)
        inputs = self.spread(x)
        found = ()
        for index, subtree in enumerate(self.subtrees):
            found += subtree(inputs[index])
        if self.before:
            found = (ops.zeros((*x.shape[:-1], self.before), x.dtype), *found)  # type: ignore[assignment]
        if self.behind:
            found = (*found, ops.zeros((*x.shape[:-1], self.behind), x.dtype))  # type: ignore[assignment]
        return ops.concat(found, -1)


class ColumnParallelDense(nn.Cell):  # type: ignore[misc]
    """A dense layer partitioned by output features. `groups` lists the spans of each fused projection, as in QKV."""

    def __init__(self, layer: nn.Dense, groups: Sequence[Sequence[Span]], tp_group: TensorParallelGroup) -> None:
        super().__init__(auto_prefix=False)
        self.groups = nn.CellList([ColumnProjection(layer, spans, tp_group) for spans in groups], auto_prefix=False)
        self.activation = layer.activation

    def construct(self, x: Tensor) -> Tensor:
        """Return all outputs."""
        found = ()
        for group in self.groups:
            found += (group(x),)  # type: ignore[assignment]
        x = ops.concat(found, -1)
        return x if self.activation is None else self.activation(x)


class RowParallelDense(nn.Cell):  # type: ignore[misc]
    """A dense layer partitioned by input features. The bias is added after the all-reduce."""

    def __init__(self, layer: nn.Dense, spans: Sequence[Span], tp_group: TensorParallelGroup) -> None:
        super().__init__(auto_prefix=False)
        begin, end = tp_group.parts(len(spans))
        self.parts = nn.CellList([_dense(layer, inputs=span) for span in spans[begin:end]], auto_prefix=False)
        self.sizes = [high - low for low, high in spans]
        self.bias = layer.bias
        self.activation = layer.activation
        self.total = PartitionSum(
            {number: InputLeaf(part, number) for number, part in enumerate(self.parts, begin)}, spans, tp_group
        )

    def construct(self, x: Tensor) -> Tensor:
        """Return the outputs."""
        x = self.total(ops.split(x, self.sizes, -1))
        if self.bias is not None:
            x = x + self.bias
        return x if self.activation is None else self.activation(x)


class PartitionSum(nn.Cell):  # type: ignore[misc]
    """Sums the outputs of all partitions across the tensor-parallel group."""

    def __init__(self, leaves: dict[int, nn.Cell], spans: Sequence[Span], tp_group: TensorParallelGroup) -> None:
        super().__init__(auto_prefix=False)
        nodes = cover(len(spans), *tp_group.parts(len(spans)))
        self.subtrees = [tree(SumNode, leaves, node) for node in nodes]
        self.is_whole = tp_group.ranks == 1
        if not self.is_whole:
            self.gather = ReduceFromPartitions(tp_group, len(spans))

    def construct(self, inputs: Any) -> Tensor:
        """Return the sum."""
        if self.is_whole:
            return self.subtrees[0](inputs)
        sums = ()
        for subtree in self.subtrees:
            sums += (subtree(inputs),)  # type: ignore[assignment]
        return self.gather(sums)


class VocabPartition(nn.Cell):  # type: ignore[misc]
    """A vocabulary range of an embedding. Ids outside the range map to zeros."""

    def __init__(self, table: Parameter, span: Span) -> None:
        super().__init__(auto_prefix=False)
        self.low, self.high = span
        self.table = _slice_parameter(table, span)

    def construct(self, numbers: Tensor) -> Tensor:
        """Look up the ids."""
        is_here = ops.logical_and(numbers >= self.low, numbers < self.high)
        rows = ops.gather(self.table, ops.where(is_here, numbers - self.low, 0), 0)
        return rows * is_here.unsqueeze(-1).to(rows.dtype)


class VocabParallelEmbedding(nn.Cell):  # type: ignore[misc]
    """An embedding partitioned along the vocabulary."""

    def __init__(self, layer: nn.Embedding, spans: Sequence[Span], tp_group: TensorParallelGroup) -> None:
        super().__init__(auto_prefix=False)
        begin, end = tp_group.parts(len(spans))
        self.parts = nn.CellList(
            [VocabPartition(layer.embedding_table, span) for span in spans[begin:end]], auto_prefix=False
        )
        self.total = PartitionSum(
            {number: InputLeaf(part, 0) for number, part in enumerate(self.parts, begin)}, spans, tp_group
        )

    def construct(self, numbers: Tensor) -> Tensor:
        """Look up the ids."""
        return self.total((numbers,))


def _dense(layer: nn.Dense, outputs: Span | None = None, inputs: Span | None = None) -> nn.Dense:
    """Return a dense layer with a slice of another's output or input features."""
    weight = _slice_parameter(layer.weight, outputs, inputs)
    has_bias = layer.has_bias and inputs is None
    made = nn.Dense(weight.shape[1], weight.shape[0], "zeros", "zeros", has_bias)
    made.weight = weight
    if has_bias:
        made.bias = _slice_parameter(layer.bias, outputs)
    return made


def _slice_parameter(parameter: Parameter, *spans: Span | None) -> Parameter:
    """Return a slice of a parameter. It is named by its offset, so that the name is the same in every layout."""
    values = np.ascontiguousarray(parameter.asnumpy()[tuple(slice(*span or (None,)) for span in spans)])
    axis, offset = next((axis, span[0]) for axis, span in enumerate(spans) if span is not None)
    made = Parameter(Tensor(values, parameter.dtype), f"{parameter.name}.{offset}", parameter.requires_grad)
    made.muster_slice = SliceInfo(parameter.name, tuple(parameter.shape), axis, offset)
    inherit_binding(made, parameter, made.muster_slice)
    return made


def get_slice_info(parameter: Parameter) -> SliceInfo | None:
    """Return the position of a slice in the user's parameter, or None if the parameter is not a slice."""
    return getattr(parameter, "muster_slice", None)
