"""Sequence parallelism: tensor-parallel ranks divide the tokens of a layer's norms and residual connections.

A layer has one chunk of tokens for each partition, in any layout. Each chunk is normalized on its own, and the chunks'
gradients of the norm's weight are added along the fixed tree. A `ctx.Sum` gets an all-gather of the normalized chunks,
and its all-reduce becomes a reduce-scatter. Between the layers, a rank holds only its own chunks.

A model keeps whole tokens on each rank if it has experts, latent attention, norms after its branches, or fewer
key-value heads than `parts`. So do users' programs, and jobs on CPUs.
"""

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from mindspore import Parameter, Tensor

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.compute.blocks.partitions import add_local, all_reduce_terms, take_or_zeros
from workers.compute.blocks.structure import Block, Sublayer
from workers.compute.blocks.tape import Tape, Variable, add
from workers.compute.blocks.trees import Tree, unflatten
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import DeviceArray, Value, make_empty, to_device, view_tensor
from workers.compute.internals import autograd
from workers.compute.transport.partitions import all_gather_rows, reduce_scatter_rows
from workers.compute.transport.sums import join_rows, split_rows
from workers.numerics.sampling import split_evenly

Outputs = tuple[list[Variable], Tree]
Column = Mapping[int, Variable]
"""A value's variable in each local partition or chunk."""
RunSublayer = Callable[[Sublayer, Tree, Mapping[int, Sequence[Variable]]], Column]
"""Takes the arguments of some partitions, and returns their outputs."""
MAX_UNSPLIT_BYTES = 1 << 20
"""Up to this size, the gradients of a layer's replicated weights take one exchange, which saves launches."""


@dataclass(frozen=True, slots=True)
class Chunks:
    """The division of a micro-batch's tokens in one call of a layer. A rank has the chunks of its partitions."""

    tp_group: TensorParallelGroup
    tape: Tape
    number: int
    """Identifies the layer in exchanges."""
    tokens: int
    count: int
    partitions: range
    sizes: Mapping[int, int]
    """The tokens of each local chunk. A rank without its peers has all chunks."""
    rows: Mapping[int, int]
    """The number of tokens by rank. It is empty if this rank has all."""

    @classmethod
    def find(
        cls, block: Block, inputs: Sequence[Variable], tree: Tree, tape: Tape, tp_group: TensorParallelGroup
    ) -> "Chunks | None":
        """Return the chunks of a call, or None if the block is no split layer, or a chunk would be empty."""
        if block.split is None:
            return None
        args, _ = unflatten(tree, (item.array for item in inputs))
        tokens = block.split.count_tokens(*args)
        count = len(block.split.sublayers[0].parts)
        if tokens < count:
            return None
        bounds = split_evenly(tokens, count)
        ranges = tp_group.list_ranges(count) if tp_group.has_peers else {}
        rows = {rank: bounds[end - 1][1] - bounds[begin][0] for rank, (begin, end) in ranges.items()}
        partitions = range(*tp_group.get_range(count))
        sizes = {index: bounds[index][1] - bounds[index][0] for index in (partitions if rows else range(count))}
        return cls(tp_group, tape, zlib.crc32(block.path.encode()), tokens, count, partitions, sizes, rows)

    def gather(self, own: Value) -> Value:
        """Return the rows of all ranks."""
        return all_gather_rows(self.tp_group, self.number, _on_device(own), self.rows) if self.rows else own

    def reduce(self, terms: Mapping[int, Value]) -> Value:
        """Return this rank's rows of the sum over all partitions."""
        if not self.rows:
            return all_reduce_terms(self.tp_group, self.number, self.count, [terms])[0]
        sums = [*map(_on_device, add_local(self.tp_group, self.count, terms))]
        return reduce_scatter_rows(self.tp_group, self.number, self.count, sums, self.rows)

    def divide(self, own: Value) -> dict[int, DeviceArray]:
        """Return views of the chunks in this rank's rows."""
        return dict(zip(self.sizes, split_rows(_on_device(own), [*self.sizes.values()]), strict=True))

    def to_own(self, variable: Variable) -> Variable:
        """Return this rank's rows of a variable that has these or all."""
        is_whole = self.rows and variable.array.shape[0] == self.tokens
        return self._convert(variable, self._select, self.gather) if is_whole else variable

    def to_whole(self, variable: Variable) -> Variable:
        """Return all rows of a variable that has these or this rank's."""
        is_whole = variable.array.shape[0] == self.tokens
        return variable if is_whole else self._convert(variable, self.gather, self._select)

    def _select(self, whole: Value) -> Value:
        """Return a copy of this rank's rows. A view would keep the others."""
        return split_rows(_on_device(whole), [*self.rows.values()])[self.tp_group.place].copy()

    def _convert(
        self, variable: Variable, forward: Callable[[Value], Value], backward: Callable[[Value], Value]
    ) -> Variable:
        converted = Variable(forward(variable.array), variable.requires_grad)

        def differentiate() -> None:
            if (gradient := converted.take_gradient()) is not None:
                variable.add_gradient(backward(gradient))

        self.tape.records[-1].segments.append(differentiate)
        return converted

    def showing_whole(self, compute: Callable[[list[Variable]], Outputs], inputs: list[Variable]) -> Outputs:
        """Compute a layer from and to all rows, for an observer."""
        [output], tree = compute([self.to_own(inputs[0]), *inputs[1:]])
        return [self.to_whole(output)], tree


def drop_values(variables: Iterable[Variable]) -> None:
    """Free the values of variables that the tape keeps only for their gradients."""
    for variable in variables:
        variable.array = make_empty((0,), variable.array.dtype)


class SplitLayerPass:
    """Both passes of one call of a layer. They compute x + sum(norm(x)) for each sublayer, as its `construct` does."""

    def __init__(self, chunks: Chunks, call_cell: Callable[..., Tensor], run_sublayer: RunSublayer) -> None:
        self._chunks = chunks
        self._call_cell = call_cell
        self._run_sublayer = run_sublayer
        self._tape = chunks.tape
        self._segments = chunks.tape.records[-1].segments
        self._replicated: dict[str, Column] = {}
        """The trained weights that every rank holds, with a variable for the gradient of each chunk or partition."""

    def run(self, sublayers: Sequence[Sublayer], inputs: Sequence[Variable], tree: Tree) -> Outputs:
        """Return the layer's output. It has this rank's rows, like the first input."""
        self._segments.append(partial(_reduce_replicated, self._chunks, self._replicated))
        x = inputs[0]
        for sublayer in sublayers:
            x = self._add_branch(sublayer, x, inputs[1:], tree)
        self._tape.note_uses(self._replicated)
        return [x], Tree(Tensor, None, (0,))

    def _add_branch(self, sublayer: Sublayer, x: Variable, others: Sequence[Variable], tree: Tree) -> Variable:
        chunks = self._chunks
        normalized = self._normalize(sublayer.norm, x)
        needs_input = any(item.requires_grad for item in normalized.values())
        whole = chunks.gather(join_rows([_on_device(item.array) for item in normalized.values()]))
        copies = {index: Variable(whole, needs_input) for index in chunks.partitions}
        if needs_input:
            self._segments.append(partial(_scatter_gradients, chunks, copies, normalized))
        shared = [self._replicate(weight) for weight in sublayer.shared]
        others = others if sublayer.takes_others else ()
        inputs = {index: [copies[index], *others, *(each[index] for each in shared)] for index in copies}
        terms = self._run_sublayer(sublayer, _describe_arguments(sublayer, tree, len(others)), inputs)
        total = chunks.reduce({index: item.array for index, item in terms.items()})
        # This must not depend on which partitions are local, or the ranks would run different exchanges.
        requires_grad = needs_input or (autograd.is_recording() and sublayer.is_trained)
        y = Variable(add(x.array, total.astype(x.array.dtype, copy=False)), requires_grad)
        self._segments.append(partial(_gather_gradient, chunks, y, x, terms))
        return y

    def _normalize(self, norm: Block, x: Variable) -> Column:
        pieces = {index: Variable(view, x.requires_grad) for index, view in self._chunks.divide(x.array).items()}
        if x.requires_grad:
            self._segments.append(partial(_join_gradients, pieces, x))
        weights = [(self._replicate(weight, pieces), weight) for weight in norm.parameters if needs_gradient(weight)]
        requires_grad = x.requires_grad or (autograd.is_recording() and bool(weights))
        normalized = {}
        for index, piece in pieces.items():
            leaf = piece.make_leaf()
            output = self._call_cell(norm.function, leaf)
            normalized[index] = Variable(view_tensor(output), requires_grad)
            if requires_grad:
                leaves = [(piece, leaf), *((column[index], weight) for column, weight in weights)]
                self._tape.record([output], [normalized[index]], leaves)
        return normalized

    def _replicate(self, weight: Parameter, indices: Mapping[int, Any] | None = None) -> Column:
        is_trained = autograd.is_recording() and needs_gradient(weight)
        values = view_tensor(weight)
        column = {index: Variable(values, is_trained) for index in indices or self._chunks.partitions}
        if is_trained:
            self._replicated[weight.name] = column
        return column


def _describe_arguments(sublayer: Sublayer, layer: Tree, others: int) -> Tree:
    """Return the structure of a partition's arguments: x, any other arguments of the layer, and `shared`."""
    args, kwargs = layer.children or ()
    given = (args.children or ())[: None if sublayer.takes_others else 1]
    shared = tuple(Tree(Tensor, None, (1 + others + index,)) for index in range(len(sublayer.shared)))
    return Tree(tuple, (Tree(tuple, (*given, Tree(tuple, shared))), kwargs))


def _gather_gradient(chunks: Chunks, y: Variable, x: Variable, terms: Column) -> None:
    if (gradient := y.take_gradient()) is None:
        return
    x.add_gradient(gradient)
    whole = chunks.gather(gradient.astype(next(iter(terms.values())).array.dtype, copy=False))
    for term in terms.values():
        term.add_gradient(whole)


def _scatter_gradients(chunks: Chunks, copies: Column, normalized: Column) -> None:
    total = chunks.reduce({index: take_or_zeros(copy) for index, copy in copies.items()})
    for index, gradient in chunks.divide(total).items():
        normalized[index].add_gradient(gradient)


def _join_gradients(pieces: Column, x: Variable) -> None:
    x.add_gradient(join_rows([_on_device(take_or_zeros(piece)) for piece in pieces.values()]))


def _reduce_replicated(chunks: Chunks, replicated: Mapping[str, Column]) -> None:
    """All-reduce the gradients of a layer's replicated weights together."""
    terms = [{index: take_or_zeros(column[index]) for index in chunks.partitions} for column in replicated.values()]
    totals = all_reduce_terms(chunks.tp_group, chunks.number, chunks.count, terms, MAX_UNSPLIT_BYTES)
    gradients = chunks.tape.gradients
    for name, total in zip(replicated, totals, strict=True):
        gradients[name] = add(gradients.get(name), to_device(total))


def _on_device(value: Value) -> DeviceArray:
    """A sum is on the host if the device would add differently."""
    return cast(DeviceArray, to_device(value))
