"""A mixture of experts with dropless top-k routing.

Each partition of a `ctx.Sum` holds some experts and gets all tokens, so expert parallelism needs no all-to-all.
An expert computes only the tokens of one micro-batch that chose it, which no layout changes.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from mindspore import Tensor, float32, from_numpy, nn, ops

from .config import ExpertsConfig
from .layers import MLP
from .linear import Linear
from .operators import IS_CPU, broadcast, cast, softmax
from .scope import COLUMN_PARALLEL, ROW_PARALLEL, Scope, TensorParallel, create_mlp

AXES = {"gate_proj": COLUMN_PARALLEL, "up_proj": COLUMN_PARALLEL, "down_proj": ROW_PARALLEL}
Tensors = tuple[Tensor, ...]
scatter_add = ops.ScatterAdd()


class MixtureOfExperts(nn.Cell):  # type: ignore[misc]
    """Returns the weighted sum of each token's experts, and their load if it gets the positions."""

    def __init__(self, scope: Scope, config: ExpertsConfig) -> None:
        super().__init__()
        [gate] = scope.create_linear("gate", [config.count], COLUMN_PARALLEL)
        experts, sizes = create_experts(scope.enter("experts"), config), scope.split(config.count).tolist()
        spans = [range(sum(sizes[:index]), sum(sizes[: index + 1])) for index in range(len(sizes))]
        self.router = scope.ctx.eager(Router(gate, config))
        partitions = [scope.ctx.eager(ExpertPartition(experts, span)) for span in spans]
        self.experts = scope.ctx.Sum(partitions) if len(partitions) > 1 else partitions[0]
        self.shared_expert = SharedExpert(scope, config.shared_width) if config.shared_width else None

    def construct(self, x: Tensor, positions: Tensor) -> tuple[Tensor, Tensor]:
        weights, choices, probabilities = self.router(x)
        y = self.experts(x, weights, choices)
        if self.shared_expert is not None:
            y = y + self.shared_expert(x)
        return y, None if positions is None else measure_load(choices, probabilities, positions)


class Router(nn.Cell):  # type: ignore[misc]
    """Returns the weights and numbers of each token's experts, and all probabilities. Ties go to the lower number."""

    def __init__(self, gate: Linear, config: ExpertsConfig) -> None:
        super().__init__()
        self.gate, self.top_k, self.normalizes = gate, config.top_k, config.normalizes

    def construct(self, x: Tensor) -> Tensors:
        probabilities = softmax(cast(self.gate(x, ()), float32))
        # The order of ties in `ops.topk` is unspecified, and the experts' shapes need the choices on the host anyway.
        ranking = np.argsort(-probabilities.asnumpy(), 1, kind="stable")
        choices = from_numpy(ranking[:, : self.top_k].astype(np.int32))
        weights = ops.gather_elements(probabilities, 1, choices)
        return weights / weights.sum(1, keepdims=True) if self.normalizes else weights, choices, probabilities


def measure_load(choices: Tensor, probabilities: Tensor, positions: Tensor) -> Tensor:
    """Return two rows: the fraction of the tokens that chose each expert, and its mean probability."""
    is_token = positions.asnumpy() > 0
    is_token[:, :-1] |= is_token[:, 1:]  # padding has position 0, as does the start of a document
    shares = is_token.reshape(-1, 1).astype(np.float32) / max(1, int(is_token.sum()))
    fractions = np.bincount(choices.asnumpy().ravel(), shares.repeat(choices.shape[1]), probabilities.shape[1])
    return ops.stack((from_numpy(fractions.astype(np.float32)), scale_rows(probabilities, from_numpy(shares)).sum(0)))


class ExpertPartition(nn.Cell):  # type: ignore[misc]
    """Returns the terms of the weighted sum that the experts in `span` contribute."""

    def __init__(self, experts: Sequence[nn.Cell], span: range) -> None:
        super().__init__()
        self.first, self.experts = span.start, nn.CellList([experts[number] for number in span])
        self.dispatch, self.combine = Dispatch(), Combine()

    def construct(self, x: Tensor, weights: Tensor, choices: Tensor) -> Tensor:
        groups = group_choices(choices.asnumpy().ravel() - self.first, len(self.experts))
        if not groups:
            return ops.zeros(x.shape, float32)
        tokens = tuple(from_numpy(each // choices.shape[1]) for each in groups.values())
        outputs = tuple(self.experts[at](rows) for at, rows in zip(groups, self.dispatch(x, tokens), strict=True))
        factors = self.dispatch(weights.reshape(-1, 1), tuple(map(from_numpy, groups.values())))
        return self.combine(outputs, factors, tokens, x.shape[0])


def group_choices(choices: Any, count: int) -> dict[int, Any]:
    """Return the indexes of the choices of each active expert below `count`, padded with the index after the last."""
    order, groups = np.argsort(choices, kind="stable"), {}
    bounds = np.searchsorted(choices[order], np.arange(count + 1)).tolist()
    for expert in np.flatnonzero(np.diff(bounds)).tolist():
        own = order[bounds[expert] : bounds[expert + 1]]
        groups[expert] = np.full(round_rows(len(own)), len(choices), np.int32)
        groups[expert][: len(own)] = own
    return groups


def round_rows(count: int) -> int:
    """Round up to one of eight sizes per doubling, because MindSpore caches kernels for each shape."""
    return count if count == 1 else count + -count % max(8, 1 << count.bit_length() >> 4)


class Dispatch(nn.Cell):  # type: ignore[misc]
    """Returns each expert's rows. The built-in gradient would allocate the whole matrix once per expert."""

    def construct(self, x: Tensor, rows: Tensors) -> Tensors:
        return take_rows(x, rows)

    def bprop(self, x: Tensor, rows: Tensors, out: Tensors, gradients: Tensors) -> tuple[Tensor, None]:
        return cast(add_rows(x.shape, gradients, rows), x.dtype), None


class Combine(nn.Cell):  # type: ignore[misc]
    """Adds the experts' weighted outputs to their rows among `count` tokens, in the order of the experts."""

    def construct(self, outputs: Tensors, weights: Tensors, rows: Tensors, count: int) -> Tensor:
        return add_rows((count, outputs[0].shape[1]), map(scale_rows, outputs, weights), rows)

    def bprop(
        self, outputs: Tensors, weights: Tensors, rows: Tensors, count: int, out: Tensor, gradient: Tensor
    ) -> Any:
        terms = list(zip(take_rows(gradient, rows), outputs, weights, strict=True))
        d_outputs = tuple(scale_rows(d, weight).astype(y.dtype, copy=False) for d, y, weight in terms)
        return d_outputs, tuple((d * y).sum(1, keepdims=True) for d, y, _ in terms), None, None


def scale_rows(x: Tensor, column: Tensor) -> Tensor:
    """Multiply each row by its factor."""
    return x * broadcast(column, (1, x.shape[1]))


def take_rows(x: Tensor, rows: Tensors) -> Tensors:
    """Return groups of rows. Padding reads zeros."""
    padded = ops.concat((x, ops.zeros((1, x.shape[1]), x.dtype)))
    return tuple(ops.gather(padded, each, 0) for each in rows)


def add_rows(shape: Sequence[int], groups: Iterable[Tensor], rows: Tensors) -> Tensor:
    """Return the sums of groups of rows. Only padding repeats within a group, so the order of additions is fixed."""
    if IS_CPU:  # each scatter kernel would copy the whole matrix
        sums = np.zeros((shape[0] + 1, shape[1]), np.float32)
        for group, each in zip(groups, rows, strict=True):
            sums[each.asnumpy()] += group.asnumpy()
        return Tensor(sums[:-1])
    total = ops.zeros((shape[0] + 1, shape[1]), float32)
    for group, each in zip(groups, rows, strict=True):
        total = scatter_add(total, each, cast(group, float32))
    return total[:-1]


class SharedExpert(nn.Cell):  # type: ignore[misc]
    """An MLP for all tokens, with a sigmoid gate."""

    def __init__(self, scope: Scope, width: int) -> None:
        super().__init__()
        self.mlp = create_mlp(scope.enter("shared_expert"), width)
        self.gate = TensorParallel(scope, scope.create_linear("shared_expert_gate", [1], COLUMN_PARALLEL))

    def construct(self, x: Tensor) -> Tensor:
        return scale_rows(self.mlp(x), ops.sigmoid(self.gate(x)))


def create_experts(scope: Scope, config: ExpertsConfig) -> list[nn.Cell]:
    """Return the MLPs. Weight files have either three tensors for each expert, or two that stack all experts."""
    count, width, hidden = config.count, config.width, scope.config.hidden_size
    gate_up = down = []
    if f"{scope.prefix}gate_up_proj" in scope.stored:
        gate_up = scope.create_matrices(
            "gate_up_proj", [width] * 2 * count, COLUMN_PARALLEL, (count, 2 * width, hidden)
        )
        down = scope.create_matrices("down_proj", [width] * count, ROW_PARALLEL, (count, hidden, width))
    stacks, experts = {"gate_proj": gate_up[::2], "up_proj": gate_up[1::2], "down_proj": down}, []
    for at in range(count):
        own = scope.enter(str(at))
        projections = [own.create_linear(name, [width], AXES[name], stacks[name][at : at + 1])[0] for name in AXES]
        experts.append(TensorParallel(own, [MLP(projections, scope.config.activation)]))
    return experts
