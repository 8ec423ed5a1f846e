"""Decoding on CPUs, in NumPy: a PyNative operator takes longer to dispatch than one token takes to compute.

A cell whose `construct` calls no MindSpore operator runs the code that trains.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from ..decoder import DecoderLayer, GatedAttention, PostNormLayer
from ..delta_net import L2_EPS, Features, GatedDeltaNet, GatedOutput, Gates
from ..latent_attention import HeadExpansion, LatentAttention
from ..layers import MLP, HeadNorm, RMSNorm
from ..linear import Linear, LoRA
from ..long_context import ChunkedGate
from ..operators import GELU_A, GELU_B, GeGLU, SwapAxes, SwiGLU
from ..scope import TensorParallel
from .cache import COMMON_FORMS, Cache, Forms, attend_to_cache

Array = Any
Shared = Sequence[Array]
Multiply = Callable[[Array, Array], Array]
"""Returns x Wᵀ in float32, for a weight W that may be stored in 16 bits."""
GROWTH = 64
"""Keys and values are allocated for this many columns at a time."""


class HostCache(Cache):
    """An attention's state has the shape (sequences, keys and values, key-value heads, columns, head size)."""

    def take_rows(self, states: Sequence[Array], rows: Array) -> Array:
        """See Cache.take_rows."""
        return (np.concatenate(states) if len(states) > 1 else states[0])[rows]

    def attend(self, cell: Any, queries: Array, keys: Array, values: Array) -> Array:
        """See Cache.attend."""
        rows, count = self.shape
        queries, keys, values = (x.reshape(rows, count, -1, cell.size) for x in (queries, keys, values))
        heads = self._rotate(np.concatenate([queries, keys], 2), cell.rotary.rotations[-1]).swapaxes(1, 2)
        first = max(self.starts.min(), self.begin + 1 - (self.window or self.end))
        entries = self._append(cell.key, heads[:, -cell.groups :], values.swapaxes(1, 2))[:, :, :, first : self.end]
        stacked = heads[:, : -cell.groups].reshape(rows, cell.groups, -1, cell.size)
        scores = stacked * np.float32(cell.attend.scale) @ entries[:, 0].swapaxes(2, 3)
        self._mask(scores.reshape(rows, -1, count, self.end - first), first)
        weights = np.exp(scores - scores.max(-1, keepdims=True))
        outputs = weights @ entries[:, 1] / weights.sum(-1, keepdims=True)
        return outputs.reshape(rows, -1, count, cell.size).swapaxes(1, 2).reshape(rows * count, -1)

    def _rotate(self, heads: Array, rotary: Any) -> Array:
        if (name := ("rotary", self.window)) not in self.shared:  # layers with one window have the same tables
            cos, sin = (table.asnumpy()[0, self.list_positions(), None] for table in (rotary.cos, rotary.sin))
            self.shared[name] = cos, sin, rotary.rotate_half.asnumpy()
        cos, sin, rotate_half = self.shared[name]
        return heads * cos + (heads.reshape(-1, heads.shape[3]) @ rotate_half).reshape(heads.shape) * sin

    def _append(self, key: int, keys: Array, values: Array) -> Array:
        rows, groups, _, size = keys.shape
        entries = self.states.get(key)
        if entries is None or entries.shape[3] < self.end:
            grown = np.zeros((rows, 2, groups, min(self.capacity, self.end + -self.end % GROWTH), size), np.float32)
            if entries is not None:
                grown[:, :, :, : entries.shape[3]] = entries
            entries = grown
            self.states[key] = grown
        entries[:, 0, :, self.begin : self.end] = keys
        entries[:, 1, :, self.begin : self.end] = values
        return entries

    def _mask(self, scores: Array, first: int) -> None:
        if self.window not in self.shared:
            is_hidden = self.find_hidden(np.arange(first, self.end))
            self.shared[self.window] = is_hidden[:, None] if is_hidden.any() else None
        if self.shared[self.window] is not None:
            np.copyto(scores, -np.inf, where=self.shared[self.window])


def _sigmoid(x: Array) -> Array:
    return 1 / (1 + np.exp(-x))


def _sum_squares(x: Array) -> Array:
    return (x * x).sum(1, keepdims=True)


def _rms_norm(x: Array, eps: float) -> Array:
    return x / np.sqrt(_sum_squares(x) / x.shape[1] + eps)


def _normalize_rows(cell: Any, x: Array) -> Array:
    return _rms_norm(x, cell.eps) * (cell.weight + 1 if cell.is_centered else cell.weight)


def _normalize_heads(cell: Any, x: Array, shared: Shared) -> Array:
    weight = shared[cell.index] + 1 if cell.is_centered else shared[cell.index]
    return (_rms_norm(x.reshape(-1, cell.size), cell.eps) * weight).reshape(x.shape)


def _project(multiply: Multiply, cell: Any, x: Array, shared: Shared) -> Array:
    y = multiply(x, cell.weight)
    if cell.bias is not None:
        y += cell.bias
    if cell.lora is not None:
        y += cell.lora(x, shared)
    return y


def _project_low_rank(cell: Any, x: Array, shared: Shared) -> Array:
    a, b = (shared[cell.index], cell.factor) if cell.shares_a else (cell.factor, shared[cell.index])
    return x @ a.T * np.float32(cell.scale) @ b.T


def _attend_with_gates(cell: Any, x: Array, cache: Cache, shared: Shared) -> Array:
    halves = np.split(cell.q_proj(x, shared).reshape(len(x), -1, 2 * cell.size), 2, 2)
    queries, gates = (each.reshape(len(x), -1) for each in halves)
    return cell.o_proj(attend_to_cache(cell, queries, x, cache, shared) * _sigmoid(gates), shared)


def _compute_latent_attention(cell: Any, x: Array, cache: Cache) -> Array:
    queries = cell.q_a_layernorm(cell.q_a_proj(x)) if cell.has_query_latent else x
    latent, rotary_key = np.split(cell.kv_a_proj(x), cell.widths[:1], 1)
    return cell.heads(queries, cell.kv_a_layernorm(latent), rotary_key, cache)


def _expand_heads(cell: Any, queries: Array, keys_and_values: Array, rotary_key: Array) -> tuple[Array, ...]:
    plain = cell.query_widths[0]
    queries = queries.reshape(len(queries), -1, sum(cell.query_widths))
    tokens, heads, key_size = queries.shape
    keys_and_values = keys_and_values.reshape(tokens, heads, -1)
    expanded = np.zeros((3, tokens, heads, key_size + cell.key_padding), np.float32)
    expanded[0, :, :, :key_size] = np.roll(queries, -plain, 2)
    expanded[1, :, :, : key_size - plain] = rotary_key[:, None]
    expanded[1, :, :, key_size - plain : key_size] = keys_and_values[:, :, :plain]
    expanded[2, :, :, : cell.key_value_widths[1]] = keys_and_values[:, :, plain:]
    return tuple(expanded.reshape(3, tokens, -1))


def _compute_features(cell: Any, x: Array, cache: Cache, shared: Shared) -> Array:
    sums: Array = sum(convolve_taps(cell, cell.projection(x, shared), cache))
    heads = sums.reshape(-1, cell.size)
    heads = heads * _sigmoid(heads)
    if cell.norm:
        heads = heads * (cell.norm / np.sqrt(_sum_squares(heads) + L2_EPS))
    return cell.swap_axes(heads.reshape(*cache.shape, -1, cell.size))


def convolve_taps(cell: Any, x: Array, cache: Cache) -> Array:
    """Return the terms of a `Features`' convolution, oldest first. Its state has the inputs of the last tokens."""
    rows, count = cache.shape
    channels, _, taps = cell.kernel.shape
    earlier = cache.states[cell.key] if cell.key in cache.states else np.zeros((rows, taps - 1, channels), x.dtype)
    inputs = np.concatenate([earlier, x.reshape(rows, count, channels)], 1)
    cache.states[cell.key] = inputs[:, count:].copy()
    return [inputs[:, tap : tap + count] * cell.kernel[:, 0, tap] for tap in range(taps)]


def _compute_gates(cell: Any, x: Array, cache: Cache, shared: Shared) -> tuple[Array, ...]:
    log_alpha = -np.exp(cell.a_log) * np.logaddexp(cell.a_proj(x, shared) + cell.dt_bias, 0)
    beta = _sigmoid(cell.b_proj(x, shared))
    shape = (*cache.shape, -1, 1)
    return cell.swap_alpha(log_alpha.reshape(shape)), cell.swap_beta(beta.reshape(shape))


def _run_delta_net(cell: Any, x: Array, cache: Cache, shared: Shared) -> Array:
    """Run the `DeltaRule` in its recurrent form: S ← α S + β kᵀ (v - α k S), with the output q S."""
    queries, keys, values = (each(x, cache, shared) for each in (cell.queries, cell.keys, cell.values))
    log_alpha, beta = cell.gates(x, cache, shared)
    rows, heads, count, size = values.shape
    if cell.key not in cache.states:
        cache.states[cell.key] = np.zeros((rows, heads, keys.shape[3], size), np.float32)
    matrices = cache.states[cell.key]
    queries, keys = (each.repeat(heads // each.shape[1], 1) for each in (queries, keys))
    inputs = (np.split(each, count, 2) for each in (queries, keys, values, np.exp(log_alpha), beta))
    outputs = []
    for q, k, v, alpha, rate in zip(*inputs, strict=True):
        matrices *= alpha
        matrices += k.swapaxes(2, 3) * (rate * (v - k @ matrices))
        outputs.append(q @ matrices)
    return cell.output(x, np.concatenate(outputs, 2), shared)


def _gate_output(cell: Any, x: Array, heads: Array, shared: Shared) -> Array:
    gate = cell.z_proj(x, shared)
    heads = _rms_norm(cell.swap_axes(heads).reshape(-1, heads.shape[3]), cell.eps) * shared[cell.index]
    return cell.out_proj(cell.glu(gate, heads.reshape(gate.shape)), shared)


def create_forms(multiply: Multiply) -> Forms:
    """Return the forms, which take and return NumPy arrays."""
    return {
        **COMMON_FORMS,
        **{kind: kind.construct for kind in (DecoderLayer, PostNormLayer, TensorParallel, MLP)},
        RMSNorm: _normalize_rows,
        HeadNorm: _normalize_heads,
        Linear: partial(_project, multiply),
        LoRA: _project_low_rank,
        SwapAxes: lambda _, x: x.swapaxes(1, 2),
        SwiGLU: lambda _, gate, up: gate * _sigmoid(gate) * up,
        GeGLU: lambda _, gate, up: gate * _sigmoid(gate * (gate * gate * GELU_B + GELU_A)) * up,
        ChunkedGate: lambda cell, gate, up: cell.glu(gate, up),
        GatedAttention: _attend_with_gates,
        LatentAttention: _compute_latent_attention,
        HeadExpansion: _expand_heads,
        GatedDeltaNet: _run_delta_net,
        Features: _compute_features,
        Gates: _compute_gates,
        GatedOutput: _gate_output,
    }
