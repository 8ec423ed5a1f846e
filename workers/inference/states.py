"""What the layers keep of earlier tokens, and the operators that read it, in NumPy and for one sequence."""

from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np

from workers.numerics.state import Array


class State(Protocol):
    """An operator that keeps what it needs of the earlier tokens."""

    @property
    def __call__(self) -> Callable[..., Array]:
        """Takes the inputs for the next tokens, and returns the output."""

    def reset(self) -> None:
        """Begin a new sequence."""


class KeyValueCache:
    """RoPE and causal attention. `tables` are the result of the recipe's `create_rotary_tables`."""

    def __init__(self, tables: Sequence[Array], scale: float) -> None:
        self._tables = tables
        self._scale = scale
        self._length = 0
        self._entries: Array | None = None
        """The keys and the values: (2, key-value heads, capacity, head size)."""

    def reset(self) -> None:
        """Begin a new sequence."""
        self._length = 0
        self._entries = None

    def __call__(self, queries: Array, keys: Array, values: Array, visible: Array) -> Array:
        """See `ctx.BlockwiseAttention`. `visible` counts the earlier tokens that each token attends to."""
        groups, count, size = keys.shape[1:]
        begin = self._length
        first = self._length - visible.item(0)
        heads = self._rotate(np.concatenate([queries[0], keys[0]]), slice(begin, begin + count))
        keys, values = self._append(heads[-groups:], values[0])[:, :, first:]
        scores = heads[:-groups].reshape(groups, -1, size) * self._scale @ keys.swapaxes(1, 2)
        if count > 1:
            distances = np.arange(begin, self._length)[:, None] - np.arange(first, self._length)
            is_masked = (distances < 0) | (distances > visible.T)
            np.copyto(scores.reshape(-1, *is_masked.shape), -np.inf, where=is_masked)
        weights = np.exp(scores - scores.max(-1, keepdims=True))
        return np.reshape(weights @ values / weights.sum(-1, keepdims=True), queries.shape)

    def _rotate(self, heads: Array, positions: slice) -> Array:
        cos, sin, rotate_half = self._tables
        return np.asarray(heads * cos[0, positions] + heads @ rotate_half * sin[0, positions])

    def _append(self, keys: Array, values: Array) -> Array:
        """Return all entries. The capacity doubles, so that a token rarely copies the cache."""
        begin = self._length
        end = self._length + keys.shape[1]
        if self._entries is None:
            self._entries = np.empty((2, *keys.shape), np.float32)
        if end > self._entries.shape[2]:
            self._entries = np.pad(self._entries, ((0, 0), (0, 0), (0, end), (0, 0)))
        self._entries[0, :, begin:end] = keys
        self._entries[1, :, begin:end] = values
        self._length = end
        return self._entries[:, :, :end]


class ConvolutionState:
    """The recipe's `CausalConvolution`, which keeps the inputs of the last tokens."""

    def __init__(self) -> None:
        self._earlier: Array | None = None

    def reset(self) -> None:
        """Begin a new sequence."""
        self._earlier = None

    def __call__(self, x: Array, kernel: Array, positions: Array) -> Array:
        """Return the outputs for `x` of shape (tokens, channels)."""
        channels, _, taps = kernel.shape
        earlier = np.zeros((taps - 1, channels), x.dtype) if self._earlier is None else self._earlier
        rows = np.concatenate([earlier, x])
        self._earlier = rows[len(x) :].copy()
        return np.asarray(sum(rows[tap : tap + len(x)] * kernel[:, 0, tap] for tap in range(taps)))


class DeltaState:
    """The recipe's `DeltaRule` in its recurrent form: S ← α S + β kᵀ (v - α k S), with the output q S."""

    def __init__(self) -> None:
        self._matrices: Array | None = None

    def reset(self) -> None:
        """Begin a new sequence."""
        self._matrices = None

    def __call__(self, queries: Array, keys: Array, values: Array, log_alpha: Array, beta: Array) -> Array:
        """Return the outputs, in the shape of `values`: (1, heads, tokens, head size)."""
        heads, count, size = values.shape[1:]
        if self._matrices is None:
            self._matrices = np.zeros((1, heads, keys.shape[3], size), np.float32)
        queries, keys = (each.repeat(heads // each.shape[1], 1) for each in (queries, keys))
        inputs = (np.split(each, count, 2) for each in (queries, keys, values, np.exp(log_alpha), beta))
        outputs = []
        for q, k, v, alpha, rate in zip(*inputs, strict=True):
            self._matrices *= alpha
            self._matrices += k.swapaxes(2, 3) * (rate * (v - k @ self._matrices))
            outputs.append(q @ self._matrices)
        return np.concatenate(outputs, 2)
