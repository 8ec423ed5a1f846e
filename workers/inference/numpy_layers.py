"""The forward passes of the recipe's cells on NumPy arrays. Each takes a `CellView`, and then the cell's arguments.

A cell whose `construct` calls no MindSpore operator runs the code that trains. Adapters are merged into the weights.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from workers.inference.cells import GroupedWeights, SplitHeads, Stateful
from workers.numerics.state import Array
from workers.recipes.finetune.models.decoder import DecoderLayer, GatedAttention, PostNormLayer
from workers.recipes.finetune.models.delta_net import L2_EPS, Features, GatedDeltaNet, GatedOutput, Gates
from workers.recipes.finetune.models.layers import MLP, Attention, HeadNorm, RMSNorm
from workers.recipes.finetune.models.linear import Linear
from workers.recipes.finetune.models.operators import GELU_A, GELU_B, GeGLU, SwapAxes, SwiGLU
from workers.recipes.finetune.models.scope import TensorParallel

Shared = Sequence[Array]


def _sigmoid(x: Array) -> Any:
    return 1 / (1 + np.exp(-x))


def _sum_squares(x: Array) -> Any:
    return (x * x).sum(1, keepdims=True)


def _rms_norm(x: Array, eps: float) -> Any:
    return x / np.sqrt(_sum_squares(x) / x.shape[1] + eps)


def _normalize_rows(cell: Any, x: Array) -> Any:
    return _rms_norm(x, cell.eps) * (cell.weight + 1 if cell.is_centered else cell.weight)


def _normalize_heads(cell: Any, x: Array, shared: Shared) -> Any:
    weight = shared[cell.index] + 1 if cell.is_centered else shared[cell.index]
    return (_rms_norm(x.reshape(-1, cell.size), cell.eps) * weight).reshape(x.shape)


def _project(cell: Any, x: Array, shared: Shared) -> Any:
    product = x @ cell.weight.T
    return product if cell.bias is None else product + cell.bias


def _project_groups(cell: Any, x: Array, sizes: Sequence[int]) -> Array:
    output = np.zeros((len(x), len(cell.weights[0])), np.float32)
    for weight, (begin, end) in zip(cell.weights, pairwise(accumulate(sizes, initial=0)), strict=True):
        if end > begin:
            output[begin:end] = x[begin:end] @ weight.T
    return output


def _attend_with_gates(cell: Any, x: Array, mask: Array, shared: Shared) -> Any:
    length = len(x)
    queries, gates = np.split(cell.q_proj(x, shared).reshape(length, -1, 2 * cell.size), 2, 2)
    queries = cell.rotary(cell.q_norm(queries.reshape(length, -1), shared), length)
    keys = cell.rotary(cell.k_norm(cell.k_proj(x, shared), shared), length)
    values = cell.swap_values(cell.v_proj(x, shared).reshape(1, length, cell.groups, cell.size))
    heads = cell.swap_heads(cell.attend(queries, keys, values, mask))
    return cell.o_proj((heads * _sigmoid(gates)).reshape(length, -1), shared)


def _compute_features(cell: Any, x: Array, positions: Array, shared: Shared) -> Any:
    heads = cell.convolve(cell.projection(x, shared), cell.kernel, positions).reshape(-1, cell.size)
    heads = heads * _sigmoid(heads)
    if cell.norm:
        heads = heads * (cell.norm / np.sqrt(_sum_squares(heads) + L2_EPS))
    return cell.swap_axes(heads.reshape(*positions.shape, -1, cell.size))


def _compute_gates(cell: Any, x: Array, positions: Array, shared: Shared) -> tuple[Array, ...]:
    log_alpha = -np.exp(cell.a_log) * np.logaddexp(cell.a_proj(x, shared) + cell.dt_bias, 0)
    beta = _sigmoid(cell.b_proj(x, shared))
    shape = (*positions.shape, -1, 1)
    return cell.swap_alpha(log_alpha.reshape(shape)), cell.swap_beta(beta.reshape(shape))


def _gate_output(cell: Any, x: Array, heads: Array, shared: Shared) -> Any:
    gate = cell.z_proj(x, shared)
    heads = _rms_norm(cell.swap_axes(heads).reshape(-1, heads.shape[3]), cell.eps) * shared[cell.index]
    return cell.out_proj(cell.glu(gate, heads.reshape(gate.shape)), shared)


WITHOUT_OPERATORS = DecoderLayer, PostNormLayer, TensorParallel, Attention, MLP, GatedDeltaNet, SplitHeads, Stateful
FORWARD_PASSES: Mapping[type, Callable[..., Any]] = {
    **{kind: kind.construct for kind in WITHOUT_OPERATORS},
    RMSNorm: _normalize_rows,
    HeadNorm: _normalize_heads,
    Linear: _project,
    GroupedWeights: _project_groups,
    SwapAxes: lambda cell, x: x.swapaxes(1, 2),
    SwiGLU: lambda cell, gate, up: gate * _sigmoid(gate) * up,
    GeGLU: lambda cell, gate, up: gate * _sigmoid(gate * (gate * gate * GELU_B + GELU_A)) * up,
    GatedAttention: _attend_with_gates,
    Features: _compute_features,
    Gates: _compute_gates,
    GatedOutput: _gate_output,
}
"""By exact type, because a subclass may compute something else."""
