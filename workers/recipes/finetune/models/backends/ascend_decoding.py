"""Decoding on Ascend, where a pass costs its launches. No form waits for the device.

Cells without a form, such as the routers, run the code that trains.
"""

from collections.abc import Callable, Sequence
from functools import cache as memoize
from functools import partial
from typing import Any

import numpy as np
from mindspore import Tensor, float32, int64, mint, nn

from ..decoder import DecoderLayer, GatedAttention, PostNormLayer, SparseLayer
from ..decoding.cache import COMMON_FORMS, Cache, Forms, attend_to_cache
from ..experts import ExpertLinear
from ..layers import HeadNorm, RMSNorm
from ..linear import Linear, Shared, matmul_transposed
from ..operators import cast
from .ascend_delta_rule import AscendDeltaNet, ShiftedConvolution
from .ascend_routing import AscendPartition, TopChoices

ALIGNMENT = 64
"""Attention reads whole multiples of this many columns, so that CANN can reuse its tiling for many tokens."""


class AscendCache(Cache):
    """The second to last axis of each state has the sequences. `operators` is the result of `ctx._select_decoding`.

    An attention's state has the shape (keys and values, columns, sequences, key-value heads × head size).
    """

    def __init__(self, operators: Any, start: int, capacity: int) -> None:
        super().__init__(start, capacity + -capacity % ALIGNMENT)
        self._operators = operators

    def gather(self, others: Sequence[Cache], rows: Any) -> None:
        """See Cache.gather."""
        self.shared = {"rows": self._operators.upload(rows)}
        super().gather(others, rows)

    def take_rows(self, states: Sequence[Tensor], rows: Any) -> Tensor:
        """See Cache.take_rows."""
        axis = states[0].ndim - 2
        return mint.index_select(mint.cat(states, axis) if len(states) > 1 else states[0], axis, self.shared["rows"])

    def attend(self, cell: Any, queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        """See Cache.attend."""
        rotary = cell.rotary
        if self.window not in self.shared:  # layers with one window have the same tables
            self.shared[self.window] = self._upload_inputs(rotary.tables[max(rotary.tables)])
        columns, hidden, angles = self.shared[self.window]
        queries, keys = (rotary.rotate(x.reshape(1, len(x), -1, cell.size), *angles) for x in (queries, keys))
        queries, keys, values = map(self.split_tokens, (queries, keys, values))
        if cell.key not in self.states:  # zeros, because attention multiplies hidden values by 0
            self.states[cell.key] = mint.zeros((2, self.capacity, *keys.shape[1:]), dtype=keys.dtype)
        entries = mint.unbind(self.states[cell.key])
        for entry, new in zip(entries, (keys, values), strict=True):
            entry[self.begin : self.end].copy_(new)
        return self.join_tokens(self._operators.attend(queries, *(each[columns] for each in entries), hidden))

    def split_tokens(self, x: Tensor) -> Tensor:
        """Return the shape (tokens, sequences, features). If there is only one of either, nothing moves."""
        rows, count = self.shape
        return x.reshape(count, rows, -1) if 1 in self.shape else x.reshape(rows, count, -1).transpose(0, 1)

    def join_tokens(self, x: Tensor) -> Tensor:
        """Undo `split_tokens`."""
        return (x if 1 in self.shape else x.transpose(0, 1)).reshape(-1, x.shape[2])

    def _upload_inputs(self, tables: Sequence[Tensor]) -> tuple[slice, Tensor, list[Tensor]]:
        """Return the columns that attention reads, their mask, and each token's cos and sin."""
        first = int(max(self.starts.min(), self.begin + 1 - (self.window or self.end)))
        columns = slice(first - first % ALIGNMENT, self.end + -self.end % ALIGNMENT)
        hidden = self._operators.upload(self.find_hidden(np.arange(columns.start, columns.stop))[:, None])
        positions = self._operators.upload(self.list_positions().reshape(-1))
        return columns, hidden, [mint.index_select(table, 1, positions) for table in tables]


def _hold(cell: Any, name: str, create: Callable[[], Any]) -> Any:
    """Compute a value once. The cell's view keeps it until the rollouts of the step end."""
    held = vars(cell).setdefault("held", {})
    if name not in held:
        held[name] = create()
    return held[name]


def _read(cell: Any, name: str, weight: Tensor, like: Tensor, offset: bool = False) -> Tensor:
    """Return a weight, plus 1 with `offset`, in the type of an input."""
    if weight.dtype == like.dtype and not offset:
        return weight
    return _hold(cell, name, lambda: cast(weight + 1 if offset else weight, like.dtype))


def _run_layer(cell: Any, x: Tensor, cache: AscendCache) -> Tensor:
    """Run a `DecoderLayer`. Unlike `+`, `add_` takes a 16-bit term without a cast."""
    x.add_(cell.self_attn(cell.input_layernorm(x), cache))
    return x.add_(cell.mlp(cell.post_attention_layernorm(x)))


def _run_post_norm_layer(cell: Any, x: Tensor, cache: AscendCache) -> Tensor:
    x.add_(cell.post_attention_layernorm(cell.self_attn(cell.input_layernorm(x), cache)))
    return x.add_(cell.post_feedforward_layernorm(cell.mlp(cell.pre_feedforward_layernorm(x))))


def _run_sparse_layer(cell: Any, x: Tensor, cache: AscendCache) -> Tensor:
    x.add_(cell.self_attn(cell.input_layernorm(x), cache))
    return x.add_(cell.mlp(cell.post_attention_layernorm(x), None)[0])


def _normalize_rows(cell: Any, x: Tensor) -> Tensor:
    return cell.normalize(x, _read(cell, "weight", cell.weight, x, cell.is_centered), cell.eps)


def _normalize_heads(cell: Any, x: Tensor, shared: Shared) -> Tensor:
    weight = _read(cell, "weight", shared[cell.index], x, cell.is_centered)
    return cell.normalize(x.reshape(-1, cell.size), weight, cell.eps).reshape(x.shape)


def _project(cell: Any, x: Tensor, shared: Shared) -> Tensor:
    """Run a `Linear`. Its adapter is not merged, because bfloat16 would round a small update away."""
    weight = _read(cell, "weight", cell.weight, x)
    if cell.bias is None:
        y = matmul_transposed(x, weight)
    else:
        y = mint.addmm(_read(cell, "bias", cell.bias, x), x, weight.transpose(0, 1))
    if (lora := cell.lora) is None:
        return y
    a, b = (shared[lora.index], lora.factor) if lora.shares_a else (lora.factor, shared[lora.index])
    reduced = matmul_transposed(x, _read(cell, "a", a, x))
    return mint.addmm(y, reduced, _read(cell, "b", b, x).transpose(0, 1), alpha=lora.scale)


def _attend_with_gates(cell: Any, x: Tensor, cache: AscendCache, shared: Shared) -> Tensor:
    queries, gates = mint.split(cell.q_proj(x, shared).reshape(len(x), -1, 2 * cell.size), cell.size, 2)
    heads = attend_to_cache(cell, queries.reshape(len(x), -1), x, cache, shared)
    return cell.o_proj((heads.reshape(gates.shape) * mint.sigmoid(gates)).reshape(heads.shape), shared)


def _choose_top(cell: Any, probabilities: Tensor) -> list[Tensor]:
    return [each[:, : cell.count] for each in mint.sort(probabilities, dim=1, descending=True, stable=True)]


def _run_experts(cell: Any, x: Tensor, weights: Tensor, choices: Tensor) -> Tensor:
    """Run an `AscendPartition`. Without a gradient, one sort is enough, and one product weights and adds the rows."""
    keys = cast(choices, float32).reshape(-1)
    numbers = _hold(cell, "numbers", lambda: mint.arange(cell.first, cell.first + cell.count, dtype=float32))
    groups = cast(mint.sum(keys.unsqueeze(1) == numbers, 0, dtype=float32), int64), cell.has_all
    if cell.first:  # the choices of earlier partitions' experts come last
        keys = keys.masked_fill(keys < cell.first, cell.first + cell.count)
    sources = mint.sort(keys, stable=True)[1]
    x = mint.index_select(x, 0, mint.div(sources, choices.shape[1], rounding_mode="floor"))
    y = cell.down_proj(cell.glu(cell.gate_proj(x, *groups), cell.up_proj(x, *groups)), *groups)
    by_choice = mint.empty_like(y).index_copy_(0, sources, y)  # each row is written once, so no order matters
    return mint.bmm(weights.unsqueeze(1), by_choice.reshape((*choices.shape, -1))).squeeze(1)


def _project_experts(cell: Any, x: Tensor, *groups: Any) -> Tensor:
    y = cell.base(x, *groups)
    return y.add_(cell.lora_b(cell.lora_a(x, *groups), *groups), alpha=cell.scale) if cell.scale else y


def _convolve(cell: Any, x: Tensor, taps: Tensor, cache: AscendCache) -> Tensor:
    """Run a `ShiftedConvolution`. Its state has the inputs of the last tokens."""
    rows, count = cache.shape
    if cell.key not in cache.states:
        cache.states[cell.key] = mint.zeros((len(taps) - 1, rows, x.shape[1]), dtype=float32)
    inputs = mint.cat([cache.states[cell.key], cache.split_tokens(x)])
    cache.states[cell.key] = inputs[count:] if count == 1 else inputs[count:].clone()  # a view keeps the whole chunk
    windows = inputs.unsqueeze(1) if count == 1 else mint.stack([inputs[tap:][:count] for tap in range(len(taps))])
    return cache.join_tokens(mint.sum(windows * taps.reshape(len(taps), 1, 1, -1), 0))


class RecurrentDeltaRule(nn.Cell):  # type: ignore[misc]
    """Computes one token of `DeltaRule` in float32: S ← α S + β kᵀ (v - α k S), with the output q S."""

    def __init__(self) -> None:
        super().__init__()
        self.to_float(float32)  # overrides mixed precision

    def construct(self, state: Tensor, q: Tensor, k: Tensor, *inputs: Tensor) -> tuple[Tensor, Tensor]:
        """Return the output and the next state. A key head's S has the columns of all its value heads."""
        v, log_alpha, beta = (each.reshape(len(state), 1, state.shape[2], -1) for each in inputs)
        state = (state * mint.exp(log_alpha)).reshape(len(state), state.shape[1], -1)
        q, k = (each.reshape(len(state), 1, -1) for each in (q, k))
        written = (v - mint.bmm(k, state).reshape(v.shape)) * beta
        state = mint.addcmul(state, k.reshape(len(state), -1, 1), written.reshape(len(state), 1, -1))
        return mint.bmm(q, state), state


def _run_delta_net(rule: RecurrentDeltaRule, cell: Any, x: Tensor, cache: AscendCache, shared: Shared) -> Tensor:
    """Run an `AscendDeltaNet`: a prompt in chunks, as in training, and a single token by the recurrence."""
    rows, count = cache.shape
    cell.join_kernels = _hold(cell, "kernels", lambda: memoize(cell.join_kernels))
    cell.create_gains = _hold(cell, "gains", lambda: memoize(cell.create_gains))
    queries, keys, values = cell.compute_features(x, cache, shared)
    log_alpha, beta = _compute_gates(cell.gates, x, cache, shared)
    shape = rows * keys.shape[2], keys.shape[3], values.shape[2] // keys.shape[2], values.shape[3]
    state = cache.states[cell.key].reshape(shape) if cell.key in cache.states else mint.zeros(shape, dtype=float32)
    if count == 1:
        heads, state = rule(state, queries, keys, values, log_alpha, beta)
    else:
        states = [state.transpose(1, 2).reshape(-1, shape[1], shape[3])]
        heads = cell.rule(queries, keys, values, log_alpha, beta, partial(_scan_chunks, states))
        state = states[-1].reshape(shape[0], -1, shape[1], shape[3]).transpose(1, 2)
    cache.states[cell.key] = state.reshape(rows, -1)
    return cell.project_heads(x, heads.reshape(values.shape), shared)


def _compute_gates(cell: Any, x: Tensor, cache: AscendCache, shared: Shared) -> list[Tensor]:
    steps = mint.nn.functional.softplus(cast(cell.a_proj(x, shared), float32) + cell.dt_bias)
    log_alpha = _hold(cell, "rates", lambda: -mint.exp(cell.a_log)) * steps
    beta = mint.sigmoid(cast(cell.b_proj(x, shared), float32))
    return [each.reshape((*cache.shape, -1, 1)) for each in (log_alpha, beta)]


def _scan_chunks(states: list[Tensor], transitions: Tensor, additions: Tensor, heads: int) -> Tensor:
    """Replace `StateScan`. `states` has the first state, and gets the one after each chunk."""
    for transition, addition in zip(mint.split(transitions, heads), mint.split(additions, heads), strict=True):
        states.append(mint.baddbmm(addition, transition, states[-1]))
    return mint.cat(states[:-1])


def create_forms(multiply: Any) -> Forms:
    """Return the forms, which take and return tensors. Only those of CPUs need `multiply`."""
    return {
        **COMMON_FORMS,
        DecoderLayer: _run_layer,
        PostNormLayer: _run_post_norm_layer,
        SparseLayer: _run_sparse_layer,
        RMSNorm: _normalize_rows,
        HeadNorm: _normalize_heads,
        Linear: _project,
        GatedAttention: _attend_with_gates,
        TopChoices: _choose_top,
        AscendPartition: _run_experts,
        ExpertLinear: _project_experts,
        ShiftedConvolution: _convolve,
        AscendDeltaNet: partial(_run_delta_net, RecurrentDeltaRule()),
    }
