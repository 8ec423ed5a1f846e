"""Compatibility cases for programming patterns. Each is a small, complete program that uses one pattern."""

# ruff: noqa: D102 - the class docstrings describe `construct`

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, amp, nn, ops

from workers.program import Program

X = np.random.default_rng(7).standard_normal((16, 6)).astype(np.float32)
Y = np.random.default_rng(8).integers(0, 5, 16).astype(np.int32)


class Network(nn.Cell):
    """Two layers; `first` may be replaced."""

    def __init__(self, first: nn.Cell | None = None) -> None:
        super().__init__()
        self.first = first or nn.Dense(6, 8)
        self.last = nn.Dense(8, 5)

    def construct(self, x: Tensor) -> Tensor:
        return self.last(ops.tanh(self.first(x)))


def momentum(parameters: Sequence[Any]) -> Any:
    """Return the default optimizer of these cases."""
    return nn.Momentum(parameters, 0.1, 0.9)


def program(network: Any = None, **changes: Any) -> Program:
    """Return the default program with the given overrides."""
    fields = {"loss": nn.CrossEntropyLoss(), "optimizer": momentum, "dataset": (X, Y)} | changes
    return Program(network=network or Network(), **fields)


class Losing(nn.Cell):
    """Computes its own loss, in the format selected by `returned`."""

    def __init__(self, returned: str) -> None:
        super().__init__()
        self.inner = Network()
        self.returned = returned

    def construct(self, x: Tensor, y: Tensor) -> Any:
        logits = self.inner(x)
        loss = ops.cross_entropy(logits, y)
        if self.returned == "loss and logits":
            return loss, logits
        if self.returned == "two losses":
            return loss, (logits * logits).mean()
        if self.returned == "sum and weight":
            weight = (y > 0).astype(ms.float32)
            return (ops.cross_entropy(logits, y, reduction="none") * weight).sum(), weight.sum()
        if self.returned == "weighted mean":
            weight = (y > 0).astype(ms.float32)
            return (ops.cross_entropy(logits, y, reduction="none") * weight).sum() / weight.sum()
        if self.returned == "one a sample":
            return ops.cross_entropy(logits, y, reduction="none")
        return loss


class Tied(nn.Cell):
    """Ties one weight between two layers."""

    def __init__(self) -> None:
        super().__init__()
        self.down = nn.Dense(6, 5)
        self.up = nn.Dense(5, 6)
        self.up.weight = self.down.weight

    def construct(self, x: Tensor) -> Tensor:
        return self.down(x + ops.matmul(ops.tanh(self.down(x)), self.up.weight))


class RunningMean(nn.Cell):
    """Updates a buffer in every forward pass, like a moving average."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = Network()
        self.mean = Parameter(Tensor(np.zeros(6, np.float32)), name="running_mean", requires_grad=False)

    def construct(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * ops.stop_gradient(x.mean(0))
        return self.inner(x - self.mean)


class Halved(nn.Cell):
    """Defines a custom `bprop`."""

    def construct(self, x: Tensor) -> Tensor:
        return x * 1.0

    def bprop(self, x: Tensor, out: Tensor, dout: Tensor) -> tuple[Tensor]:
        return (dout * 0.5,)


class Centres(nn.Cell):
    """A loss with trainable parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.centres = Parameter(Tensor(np.ones((5, 5), np.float32)), name="centres")

    def construct(self, logits: Tensor, labels: Tensor) -> Tensor:
        return ops.cross_entropy(logits, labels) + ((logits - self.centres[labels]) ** 2).mean()


def _with_amp(level: str, kind: Any = ms.float16) -> Program:
    # No bias: before a normalization layer, its gradient is only rounding noise.
    network = Network(nn.SequentialCell(nn.Dense(6, 8, has_bias=False), nn.BatchNorm1d(8)))
    return program(amp.auto_mixed_precision(network, level, dtype=kind))


def _frozen(uses_statistics: bool | None = None) -> Program:
    norm = nn.BatchNorm1d(8, use_batch_statistics=uses_statistics)
    network = Network(nn.SequentialCell(nn.Dense(6, 8), norm))
    for item in network.first.get_parameters():
        item.requires_grad = False
    network.first.set_train(False)
    return program(network)


def _recomputed() -> Program:
    network = Network()
    network.first.recompute()
    return program(network)


def _noisy(x: Tensor) -> Tensor:
    return x + 0.1 * ops.standard_normal(x.shape)


class Noisy(nn.Cell):
    """Adds noise to its input."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = Network()

    def construct(self, x: Tensor) -> Tensor:
        return self.inner(_noisy(x))


def _clipped(gradients: tuple[Tensor, ...]) -> Any:
    return ops.clip_by_global_norm(gradients, 0.1)


def _clipped_by_value(gradients: tuple[Tensor, ...]) -> Any:
    return ops.clip_by_value(gradients, -0.01, 0.01)


class TwoOptimizers(nn.Optimizer):
    """Two optimizers over disjoint parameter sets."""

    def __init__(self, parameters: Sequence[Any]) -> None:
        super().__init__(0.1, parameters)
        self.early = nn.Momentum(parameters[:2], 0.1, 0.9)
        self.late = nn.Adam(parameters[2:], 0.01)

    def construct(self, gradients: tuple[Tensor, ...]) -> Any:
        return self.early(gradients[:2]), self.late(gradients[2:])


def _wrapped() -> Any:
    network = Network()
    inner = nn.WithLossCell(network, nn.CrossEntropyLoss())
    return nn.TrainOneStepCell(inner, momentum(network.trainable_params()))


@dataclass(frozen=True, slots=True)
class Pattern:
    """A program factory, and an equivalent reference if plain MindSpore would interpret it differently."""

    make: Callable[[], Program]
    plain: Callable[[], Program] | None = None
    is_random: bool = False


PROGRAMS: dict[str, Pattern] = {
    "loss=nn.CrossEntropyLoss()": Pattern(program),
    "the network returns its loss": Pattern(lambda: program(Losing("loss"), loss=None)),
    "nn.WithLossCell": Pattern(lambda: program(nn.WithLossCell(Network(), nn.CrossEntropyLoss()), loss=None)),
    "nn.TrainOneStepCell": Pattern(lambda: program(_wrapped(), loss=None), program),
    "returns (sum, weight)": Pattern(
        lambda: program(Losing("sum and weight"), loss=None),
        lambda: program(Losing("weighted mean"), loss=None),
    ),
    "returns (loss, logits)": Pattern(
        lambda: program(Losing("loss and logits"), loss=None),
        lambda: program(Losing("loss"), loss=None),
    ),
    "returns two losses": Pattern(
        lambda: program(Losing("two losses"), loss=None),
        lambda: program(Losing("loss"), loss=None),
    ),
    "returns a loss for each sample": Pattern(lambda: program(Losing("one a sample"), loss=None)),
    "a loss with weights": Pattern(lambda: program(loss=Centres())),
    "one weight at two places": Pattern(lambda: program(Tied())),
    "a buffer that a forward pass changes": Pattern(lambda: program(RunningMean())),
    "the same, in buffers={...: 'mean'}": Pattern(lambda: program(RunningMean(), buffers={"running_mean": "mean"})),
    "a bprop of its own": Pattern(lambda: program(Network(nn.SequentialCell(nn.Dense(6, 8), Halved())))),
    "recompute()": Pattern(_recomputed),
    "frozen layers in evaluation mode": Pattern(_frozen, lambda: _frozen(False)),
    "noise by ops.standard_normal": Pattern(lambda: program(Noisy()), is_random=True),
    "to_float(float16)": Pattern(lambda: program(Network().to_float(ms.float16))),
    "amp O1": Pattern(lambda: _with_amp("O1")),
    "amp O2": Pattern(lambda: _with_amp("O2")),
    "amp O3": Pattern(lambda: _with_amp("O3")),
    "amp auto": Pattern(lambda: _with_amp("auto")),
    "amp O2, bfloat16": Pattern(lambda: _with_amp("O2", ms.bfloat16)),
    "weights of float16": Pattern(lambda: program(Network(nn.Dense(6, 8, dtype=ms.float16)).to_float(ms.float16))),
    "weights of float64": Pattern(lambda: program(nn.Dense(6, 5, dtype=ms.float64), dataset=(X.astype(np.float64), Y))),
    "weights of bfloat16": Pattern(lambda: program(Network(nn.Dense(6, 8, dtype=ms.bfloat16)).to_float(ms.bfloat16))),
    "two optimizers in one": Pattern(lambda: program(optimizer=TwoOptimizers)),
    "on_gradients: clip_by_global_norm": Pattern(lambda: program(on_gradients=_clipped)),
    "on_gradients: clip_by_value": Pattern(lambda: program(on_gradients=_clipped_by_value)),
}
