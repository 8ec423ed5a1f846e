"""Minimal programs that exercise one layer, loss or optimizer.

A trainable elementwise gain precedes the tested cell, so that its gradient is checked even if it has no parameters.
"""

# ruff: noqa: D102 - the class docstrings describe `construct`

from collections.abc import Sequence
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from tests.numerics.support_matrix.columns import generate_columns
from tests.numerics.support_matrix.layers import Layer
from tests.numerics.support_matrix.losses import Loss
from tests.numerics.support_matrix.optimizers import MakeOptimizer
from tests.numerics.support_matrix.trial import Make
from workers.program import Program


def _sgd(parameters: Sequence[Any]) -> Any:
    return nn.SGD(parameters, 0.1)


class Gain(nn.Cell):  # type: ignore[misc]
    """Trainable elementwise scaling."""

    def __init__(self, column: Any) -> None:
        super().__init__()
        self.gain = Parameter(Tensor(np.ones(column.shape[1:], np.float32)), name="gain")

    def construct(self, x: Tensor) -> Tensor:
        return x * self.gain


class ScalarOutput(nn.Cell):  # type: ignore[misc]
    """Reduces a layer's first output to a scalar. A plain mean would be constant after softmax or normalization."""

    def __init__(self, layer: nn.Cell, column: Any) -> None:
        super().__init__()
        self.before = Gain(column) if column.dtype == np.float32 else nn.Identity()
        self.layer = layer

    def construct(self, x: Tensor, *rest: Tensor) -> Tensor:
        out = self.layer(self.before(x), *rest)
        while isinstance(out, (tuple, list)):  # noqa: UP038 - MindSpore's compiler does not support union types
            out = out[0]
        return ops.sin(out.astype(ms.float32)).mean()


class SumOfLayers(nn.Cell):  # type: ignore[misc]
    """Sums several layers, each applied to its own columns."""

    def __init__(self, layers: Sequence[ScalarOutput], ranges: tuple[tuple[int, int], ...]) -> None:
        super().__init__()
        self.layers = nn.CellList(layers)
        self.ranges = ranges

    def construct(self, *batch: Tensor) -> Tensor:
        total = 0.0
        for number in range(len(self.ranges)):
            begin, end = self.ranges[number]
            total = total + self.layers[number](*batch[begin:end])
        return total


def layers_program(layers: Sequence[Layer], is_plain: bool) -> Make:
    """Return a program factory that trains the layers side by side, or their references if `is_plain`."""

    def make() -> Program:
        columns = []
        ranges = []
        cells = []
        for layer in layers:
            inputs = generate_columns(layer.columns)
            ranges.append((len(columns), len(columns) + len(inputs)))
            columns += inputs
            factory = layer.plain if is_plain and layer.plain is not None else layer.make
            cells.append(ScalarOutput(factory(), inputs[0]))
        return Program(network=SumOfLayers(cells, tuple(ranges)), optimizer=_sgd, dataset=tuple(columns))

    return make


class WithInnerLoss(nn.Cell):  # type: ignore[misc]
    """A network that ends with a loss of several inputs."""

    def __init__(self, loss: nn.Cell, column: Any) -> None:
        super().__init__()
        self.before = Gain(column)
        self.loss = loss

    def construct(self, x: Tensor, *rest: Tensor) -> Any:
        return self.loss(self.before(x), *rest)


def loss_program(loss: Loss) -> Make:
    """Return a program that trains with this loss."""

    def make() -> Program:
        columns = generate_columns(loss.columns)
        if loss.inside:
            return Program(network=WithInnerLoss(loss.make(), columns[0]), optimizer=_sgd, dataset=columns)
        return Program(network=Gain(columns[0]), loss=loss.make(), optimizer=_sgd, dataset=columns)

    return make


def _distance(outputs: Tensor, labels: Tensor) -> Tensor:
    return ops.sin(outputs - labels).mean()


def optimizer_program(optimizer: MakeOptimizer) -> Make:
    """Return a program that trains with this optimizer."""

    def make() -> Program:
        return Program(
            network=nn.Dense(6, 5), loss=_distance, optimizer=optimizer, dataset=generate_columns(((6,), (5,)))
        )

    return make
