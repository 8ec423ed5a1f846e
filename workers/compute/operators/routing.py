"""Ascend's fused kernels around stacked experts: the permutation of tokens, and SwiGLU on joined operands."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from mindspore import Tensor, mint, ops

from workers.compute.device.arrays import convert, make_tensor, read_tensor
from workers.compute.operators.ascend import PROBE_ROWS, SWIGLU_ALIGNMENT, apply_swiglu
from workers.compute.operators.fused import LONG_ROWS, Case, FusedOperator, Operator, OperatorSelector, draw_tensors

MAX_TOP_K = 512
"""The limit of aclnnMoeTokenPermute and aclnnMoeTokenUnpermute, and of their gradients."""
SPLIT_WIDTH = 7168
"""DeepSeek-V3's hidden size, at which the gradient of the combination computes a row in parts."""


@dataclass(frozen=True, slots=True)
class Routing:
    """The operators that a job may use."""

    can_permute: bool
    """Whether `permute` and `combine` have passed the startup comparison. They have no portable form."""
    swiglu: Operator
    """Takes a matrix whose rows have the gates, and then the values."""

    @staticmethod
    def permute(x: Tensor, choices: Tensor) -> Any:
        """Return a token's row for each of its choices, in a stable order by choice, and the place of each choice."""
        return ops.moe_token_permute(x, choices)

    @staticmethod
    def combine(rows: Tensor, places: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted sum of each token's rows. One core adds them in float32, in the order of the choices."""
        return ops.moe_token_unpermute(rows, places, convert(weights, rows.dtype))


def select_routing(selector: OperatorSelector, top_k: int) -> Routing:
    """Return the operators around stacked experts on Ascend. The fused permutation needs `top_k` <= MAX_TOP_K."""
    return Routing(top_k <= MAX_TOP_K and selector.accepts(PERMUTATION), selector.select(JOINED_SWIGLU))


def _route_fused(x: Tensor, outputs: Tensor, weights: Tensor, choices: Tensor) -> tuple[Tensor, Tensor]:
    rows, places = Routing.permute(x, choices)
    return rows, Routing.combine(outputs, places, weights)


def _route_portably(x: Tensor, outputs: Tensor, weights: Tensor, choices: Tensor) -> tuple[Tensor, Tensor]:
    order = np.argsort(read_tensor(choices), None, "stable")
    rows = mint.index_select(convert(x), 0, make_tensor(order // choices.shape[1]))
    by_choice = mint.index_select(convert(outputs), 0, make_tensor(np.argsort(order)))
    return rows, mint.sum(by_choice.reshape((*choices.shape, -1)) * weights.unsqueeze(2), 1)


def _list_permutation_cases(dtype: Any) -> Iterator[Case]:
    """Yield choices that one core sorts and that several do, unaligned rows, and rows that are computed in parts."""
    for tokens, top_k, width in (3, 2, SPLIT_WIDTH), (LONG_ROWS + 59, 9, 24):
        x, outputs = draw_tensors([(tokens, width), (tokens * top_k, width)], dtype)
        choices = np.random.default_rng(0).integers(0, 23, (tokens, top_k))
        yield [x, outputs, *draw_tensors([choices.shape], seed=2)], [make_tensor(choices)]


def _apply_joined_swiglu(x: Tensor) -> Tensor:
    return apply_swiglu(*mint.chunk(x, 2, 1))


def _apply_joined_swiglu_fused(x: Tensor) -> Tensor:
    is_aligned = x.shape[1] // 2 * x.itemsize % SWIGLU_ALIGNMENT == 0
    return ops.swiglu(x, 1) if is_aligned else _apply_joined_swiglu(x)


def _list_gate_cases(dtype: Any) -> Iterator[Case]:
    for shape in (PROBE_ROWS, 2 * 352), (LONG_ROWS, 2 * 32):
        yield draw_tensors([shape], dtype), []


PERMUTATION = FusedOperator("token_permutation", _route_fused, _route_portably, _list_permutation_cases)
JOINED_SWIGLU = FusedOperator("joined_swiglu", _apply_joined_swiglu_fused, _apply_joined_swiglu, _list_gate_cases)
