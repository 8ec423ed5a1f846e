"""Compilation of the decoding step, with one graph for each kind of layer, as in blocks mode.

For a single token, dispatching a layer's operators from Python takes several times as long as computing them.
"""

from collections.abc import Hashable
from functools import partial
from typing import Any

from mindspore import Parameter, Tensor, nn

from workers.compute.blocks.structure import Block
from workers.compute.internals import autograd
from workers.compute.internals.runtime import share_memory


class SharedGraph:
    """The graph of a block, which can run on the weights of any block of its kind."""

    def __init__(self, template: Block) -> None:
        self._template = template
        self._marker = Parameter(Tensor([0.0]), "marker", requires_grad=False)
        self._graph: autograd.Graph | None = None

    def run(self, weights: list[Tensor], *inputs: Tensor) -> Tensor:
        """Return the output of the block with these weights. Several tokens run as Python, in any shape."""
        cell = self._template.function
        for item, memory in zip(self._template.parameters, weights, strict=True):
            autograd.rebind(item, memory)
        if inputs[0].shape[0] > 1:
            return cell(*inputs)
        # With a Parameter among its arguments, the runtime looks up the addresses of all weights in every run.
        arguments = (*inputs, self._marker)

        def decode_token(*tensors: Tensor) -> Tensor:
            return cell(*tensors[:-1])

        self._graph = self._graph or autograd.Graph(decode_token, arguments)
        return self._graph(*arguments)


class Compiler:
    """Replaces the layers of one network by functions that run a single token as a graph."""

    def __init__(self) -> None:
        self._kinds: dict[Hashable, int] = {}
        self._graphs: dict[int, SharedGraph] = {}

    def compile_layer(self, layer: nn.Cell) -> Any:
        """Return the replacement of a layer. If it has cells that must run as Python, its other children compile."""
        compiled = self._compile_cell(layer)
        if compiled is layer:
            vars(layer).update({name: self._compile_cell(child) for name, child in layer.name_cells().items()})
        return compiled

    def _compile_cell(self, cell: nn.Cell) -> Any:
        block = Block("", cell, self._kinds)
        if not block.is_compilable:
            return cell
        graph = self._graphs.setdefault(block.get_kind(is_training=False, changes=()), SharedGraph(block))
        return partial(graph.run, [share_memory(item) for item in block.parameters])
