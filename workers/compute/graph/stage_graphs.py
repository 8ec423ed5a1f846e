"""The compiled graphs of a pipeline stage: forward, backward with recomputation, and both with the loss.

The gradient graphs return ((loss sum, weight), gradients, (input gradient,)), with zeros or empty tuples where a value
does not apply.
"""

from collections.abc import Sequence
from typing import Any

import mindspore as ms
from mindspore import Parameter, ParameterTuple, Tensor, nn, ops

from workers.compute.cells.graphs import make_loss_function
from workers.compute.cells.loss_reader import LossReader
from workers.compute.cells.loss_scale import Scaling
from workers.program import Program


class StageForward(nn.Cell):  # type: ignore[misc]
    """The forward pass of a stage."""

    def __init__(self, network: nn.Cell) -> None:
        super().__init__()
        self.network = _held(network)

    def construct(self, *batch: Tensor) -> Any:
        """Return the activations."""
        return self.network(*batch)


def _held(network: nn.Cell) -> Any:
    """Return the network in a closure, so that its parameters keep their names."""

    def run(*batch: Tensor) -> Any:
        return network(*batch)

    return run


class StageBackward(nn.Cell):  # type: ignore[misc]
    """The gradients of a stage, given its input and the gradient of its output."""

    def __init__(self, network: nn.Cell, weights: Sequence[Parameter], *, is_first: bool) -> None:
        super().__init__()
        self.run = _held(network)
        self.weights = ParameterTuple(weights)
        self.is_first = is_first
        self.is_frozen = not weights
        self.differentiate = ops.GradOperation(get_all=not is_first, get_by_list=bool(weights), sens_param=True)
        self.nothing = Tensor(0.0, ms.float32)

    def construct(self, *batch: Tensor) -> Any:
        """Return the gradients, with zeros in place of the loss."""
        if self.is_frozen and self.is_first:  # the forward pass still updates buffers, such as BatchNorm statistics
            return (ops.depend(self.nothing, self.run(*batch[:-1])), self.nothing), (), ()
        if self.is_frozen:
            return (self.nothing, self.nothing), (), self.differentiate(self.run)(*batch)
        found = self.differentiate(self.run, self.weights)(*batch)
        if self.is_first:
            return (self.nothing, self.nothing), found, ()
        return (self.nothing, self.nothing), found[1], found[0]


class LastStage(nn.Cell):  # type: ignore[misc]
    """The loss of the last stage, and its gradients."""

    def __init__(
        self, program: Program, weights: Sequence[Parameter], reader: LossReader, scaling: Scaling | None = None
    ) -> None:
        super().__init__()
        self.both = ms.value_and_grad(make_loss_function(program, reader, scaling), 0, weights or None, has_aux=True)
        self.is_frozen = not weights

    def construct(self, *batch: Tensor) -> Any:
        """Return the loss, the gradients, and the gradient of the input."""
        if self.is_frozen:
            loss, of_input = self.both(*batch)
            return loss, (), (of_input,)
        loss, (of_input, gradients) = self.both(*batch)
        return loss, gradients, (of_input,)
