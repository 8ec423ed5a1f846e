"""Test cases for the determinism check of `muster doctor --device`: operators, their inputs, and optimizers."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

Shape = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Case:
    """An operator under test and the shapes of its differentiable inputs."""

    name: str
    shapes: tuple[Shape, ...]
    function: Callable[..., Any]


def _codes(count: int, most: int) -> Tensor:
    return Tensor(np.random.default_rng(3).integers(0, most, count).astype(np.int32))


def _cell(make: Callable[[], nn.Cell]) -> Callable[..., Any]:
    """Build a cell from a fixed seed, so that cases are independent."""
    ms.set_seed(11)
    np.random.seed(11)
    cell = make().set_train()

    def run(*inputs: Tensor) -> Any:
        return cell(*inputs)

    return run


IMAGE: Shape = (7, 16, 23, 25)
ROWS: Shape = (131, 301)
"""Odd sizes leave remainders when kernels split their work among threads and vector lanes."""
LABELS = _codes(131, 301)
PICKED = _codes(499, 127)


def _attention(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    scores = ops.matmul(query, key.swapaxes(-1, -2)) * 0.125
    return ops.matmul(ops.softmax(scores, -1), value)


def _rms_norm(x: Tensor, gain: Tensor) -> Tensor:
    return x * ops.rsqrt((x * x).mean(-1, keep_dims=True) + 1e-6) * gain


def _interpolate(x: Tensor) -> Tensor:
    return ops.interpolate(x, size=(48, 48), mode="bilinear", align_corners=False)


def _tensor_scatter(x: Tensor, update: Tensor) -> Tensor:
    return ops.index_add(x, PICKED, update, 0)


# Named functions, because MindSpore cannot parse a lambda that shares its line.


def _transposed_batch_matmul(x: Tensor, y: Tensor) -> Tensor:
    return ops.BatchMatMul(transpose_a=True)(x, y)


def _matmul_of_denormals(x: Tensor, y: Tensor) -> Tensor:
    return ops.matmul(x * 1e-20, y * 1e-20)


def _product_of_denormals(x: Tensor, y: Tensor) -> Tensor:
    return (x * 1e-20) * (y * 1e-20)


def _sum_over_all(x: Tensor) -> Tensor:
    return x.sum()


def _sum_over_rows(x: Tensor) -> Tensor:
    return x.sum(0)


def _mean_over_columns(x: Tensor) -> Tensor:
    return x.mean(1)


def _max_over_columns(x: Tensor) -> Tensor:
    return x.max(axis=1)


def _prod_over_columns(x: Tensor) -> Tensor:
    return ops.prod(x * 0.01 + 1.0, 1)


def _logsumexp(x: Tensor) -> Tensor:
    return ops.logsumexp(x, 1)


def _cumsum(x: Tensor) -> Tensor:
    return ops.cumsum(x, 1)


def _norm(x: Tensor) -> Tensor:
    return ops.sqrt((x * x).sum())


def _softmax(x: Tensor) -> Tensor:
    return ops.softmax(x, -1)


def _log_softmax(x: Tensor) -> Tensor:
    return ops.log_softmax(x, -1)


def _bias_add(x: Tensor, bias: Tensor) -> Tensor:
    return x + bias


def _cross_entropy_mean(x: Tensor) -> Tensor:
    return ops.cross_entropy(x, LABELS)


def _cross_entropy_sum(x: Tensor) -> Tensor:
    return ops.cross_entropy(x, LABELS, reduction="sum")


def _smooth_l1_loss(x: Tensor, y: Tensor) -> Tensor:
    return ops.smooth_l1_loss(x, y, reduction="mean")


def _kl_div(x: Tensor, y: Tensor) -> Tensor:
    return ops.kl_div(ops.log_softmax(x, -1), ops.softmax(y, -1))


def _embedding(x: Tensor) -> Tensor:
    return ops.gather(x, PICKED, 0)


def _concat(x: Tensor, y: Tensor) -> Tensor:
    return ops.cat((x, y), 0)


def _stack(x: Tensor, y: Tensor) -> Tensor:
    return ops.stack((x, y))


def _transpose(x: Tensor) -> Tensor:
    return x.transpose(0, 2, 3, 1)


def _tile(x: Tensor) -> Tensor:
    return ops.tile(x, (2, 3))


def _where(x: Tensor, y: Tensor) -> Tensor:
    return ops.where(x > 0, x, y)


def _clip(x: Tensor) -> Tensor:
    return ops.clamp(x, -0.5, 0.5)


def _clip_by_global_norm(x: Tensor, y: Tensor) -> Tensor:
    return ops.clip_by_global_norm((x, y), 1.0)[0]


def _topk(x: Tensor) -> Tensor:
    return ops.topk(x, 10)[0]


def _sort(x: Tensor) -> Tensor:
    return ops.sort(x)[0]


class _First(nn.Cell):  # type: ignore[misc]
    def __init__(self, inner: nn.Cell) -> None:
        super().__init__()
        self.inner = inner

    def construct(self, x: Tensor) -> Tensor:
        return self.inner(x)[0]


def cases() -> list[Case]:
    """Return every operator's case."""
    elementwise: dict[str, Callable[[Tensor], Tensor]] = {
        "relu": ops.relu,
        "gelu": ops.gelu,
        "silu": ops.silu,
        "sigmoid": ops.sigmoid,
        "tanh": ops.tanh,
        "exp": ops.exp,
        "erf": ops.erf,
        "sin": ops.sin,
        "square": ops.square,
        "abs": ops.abs,
        "leaky_relu": ops.leaky_relu,
        "softplus": ops.softplus,
        "elu": ops.elu,
        "hardswish": ops.hardswish,
    }
    heads = (3, 3, 67, 33)
    table = (127, 65)
    return [
        *(Case(name, (ROWS,), function) for name, function in elementwise.items()),
        # Reductions, which are sensitive to summation order
        Case("sum over all", (ROWS,), _sum_over_all),
        Case("sum over rows", (ROWS,), _sum_over_rows),
        Case("mean over columns", (ROWS,), _mean_over_columns),
        Case("max over columns", (ROWS,), _max_over_columns),
        Case("prod over columns", (ROWS,), _prod_over_columns),
        Case("logsumexp", (ROWS,), _logsumexp),
        Case("cumsum", (ROWS,), _cumsum),
        Case("norm", (ROWS,), _norm),
        Case("softmax", (ROWS,), _softmax),
        Case("log_softmax", (ROWS,), _log_softmax),
        # Matmuls and attention
        Case("matmul", (ROWS, (301, 199)), ops.matmul),
        Case("matmul, long inner dimension", ((5, 4099), (4099, 7)), ops.matmul),
        Case("batch matmul, transposed", ((9, 128, 64), (9, 128, 128)), _transposed_batch_matmul),
        Case("matmul of denormals", (ROWS, (301, 199)), _matmul_of_denormals),
        Case("product of denormals", (ROWS, ROWS), _product_of_denormals),
        Case("batch matmul", ((15, 67, 49), (15, 49, 33)), ops.matmul),
        Case("Dense", (ROWS,), _cell(lambda: nn.Dense(301, 257))),
        Case("bias add", (ROWS, (301,)), _bias_add),
        Case("attention", (heads, heads, heads), _attention),
        # Convolutions and pooling
        Case("Conv2d same", (IMAGE,), _cell(lambda: nn.Conv2d(16, 24, 3))),
        Case("Conv2d valid, stride 2", (IMAGE,), _cell(lambda: nn.Conv2d(16, 24, 3, stride=2, pad_mode="valid"))),
        Case("Conv2d with bias", (IMAGE,), _cell(lambda: nn.Conv2d(16, 24, 1, has_bias=True))),
        Case("Conv2d, large", ((3, 64, 57, 55),), _cell(lambda: nn.Conv2d(64, 67, 3))),
        Case("Conv1d", ((7, 16, 199),), _cell(lambda: nn.Conv1d(16, 24, 5))),
        Case("Conv2dTranspose", (IMAGE,), _cell(lambda: nn.Conv2dTranspose(16, 8, 3))),
        Case("Conv2d by groups", (IMAGE,), _cell(lambda: nn.Conv2d(16, 16, 3, group=16))),
        Case("MaxPool2d", (IMAGE,), _cell(lambda: nn.MaxPool2d(2, 2))),
        Case("AvgPool2d", (IMAGE,), _cell(lambda: nn.AvgPool2d(2, 2))),
        Case("AdaptiveAvgPool2d", (IMAGE,), _cell(lambda: nn.AdaptiveAvgPool2d(6))),
        Case("interpolate bilinear", (IMAGE,), _interpolate),
        # Normalization, in training mode
        Case("BatchNorm2d", (IMAGE,), _cell(lambda: nn.BatchNorm2d(16))),
        Case("BatchNorm1d", (ROWS,), _cell(lambda: nn.BatchNorm1d(301))),
        Case("LayerNorm", (ROWS,), _cell(lambda: nn.LayerNorm((301,)))),
        Case("GroupNorm", (IMAGE,), _cell(lambda: nn.GroupNorm(4, 16))),
        Case("RMS norm", (ROWS, (301,)), _rms_norm),
        # Losses
        Case("cross_entropy mean", (ROWS,), _cross_entropy_mean),
        Case("cross_entropy sum", (ROWS,), _cross_entropy_sum),
        Case("mse_loss", (ROWS, ROWS), ops.mse_loss),
        Case("smooth_l1_loss", (ROWS, ROWS), _smooth_l1_loss),
        Case("kl_div", (ROWS, ROWS), _kl_div),
        # Indexing and data movement. The gradient of a gather is a sum.
        Case("Embedding", (table,), _embedding),
        Case("index_add", (table, (499, 65)), _tensor_scatter),
        Case("concat", (ROWS, ROWS), _concat),
        Case("stack", (ROWS, ROWS), _stack),
        Case("transpose", (IMAGE,), _transpose),
        Case("tile", (ROWS,), _tile),
        Case("where", (ROWS, ROWS), _where),
        Case("clip", (ROWS,), _clip),
        Case("clip by global norm", (ROWS, (301,)), _clip_by_global_norm),
        Case("topk", (ROWS,), _topk),
        Case("sort", (ROWS,), _sort),
        Case("LSTM", ((19, 7, 33),), _cell(lambda: _First(nn.LSTM(33, 25)))),
    ]


OPTIMIZERS: dict[str, Callable[[list[Parameter]], nn.Optimizer]] = {
    "SGD": lambda weights: nn.SGD(weights, 0.01),
    "Momentum": lambda weights: nn.Momentum(weights, 0.01, 0.9),
    "Adam": lambda weights: nn.Adam(weights, 0.01),
    "AdamWeightDecay": lambda weights: nn.AdamWeightDecay(weights, 0.01),
    "RMSProp": lambda weights: nn.RMSProp(weights, 0.01),
    "Adagrad": lambda weights: nn.Adagrad(weights, learning_rate=0.01),
    "AdaMax": lambda weights: nn.AdaMax(weights, 0.01),
    "Lamb": lambda weights: nn.Lamb(weights, 0.01),
    "ASGD": lambda weights: nn.ASGD(weights, 0.01),
}
