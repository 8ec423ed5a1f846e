"""The output head's reduction of logits to each token's logsumexp and target logit, and the loss's sums."""

import math
from collections.abc import Iterator, Sequence

import numpy as np
from mindspore import Parameter, Tensor

from workers.compute.operators.tiles import TILE_SAMPLER
from workers.kernels.arrays import Array
from workers.kernels.bindings import CHAIN, Kernels
from workers.numerics.upcasting import upcast

from .products import multiply
from .tape import Gradients, Operation, Value, allocate, copy_to_tensor, read

MAX_LOGITS = 1 << 24
"""The logits that are held at a time."""
MIN_CHUNK_TOKENS = 96
"""With fewer tokens, reading the table would take longer than multiplying it."""
TILE_ROWS = 4 * CHAIN
"""The logits of this many rows of the table stay in the cache during the backward pass."""


class Logits(Operation):
    """Takes hidden states and a table, and returns two columns: the logsumexp, and the logit at `rows`.

    Both are zero for a token whose row is negative. Each token's results are independent of the other tokens.
    """

    def __init__(self, kernels: Kernels, table: Parameter, rows: Array) -> None:
        self._kernels = kernels
        self._table = table
        self._tokens = np.flatnonzero(rows >= 0)
        self._rows = rows[self._tokens]
        self._logsumexps = np.zeros(len(self._tokens), np.float32)

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """See Operation.forward. A frozen table needs only the mean of its rows under the softmax for the gradient."""
        hidden = inputs[0]
        wants_hidden, is_trained = self.wanted
        table = read(self._table)
        states = read(hidden)[self._tokens]
        chunks = self._split_tokens(len(table))
        result, columns = allocate((len(hidden), 2), hidden)
        columns.fill(0)
        saved = [hidden] if is_trained else []
        means = None
        if wants_hidden and not is_trained:  # all tokens get a row, so that the memory estimate covers any labels
            tensor, means = allocate(hidden.shape, hidden)
            saved.append(tensor)
        logits, memory = self._allocate_logits(hidden, len(table))
        for chunk in TILE_SAMPLER.shorten_repeats(chunks, lambda each: slice(each.start, each.start + 1)):
            weights = memory[: len(states[chunk]), : len(table)]
            self._kernels.matmul(states[chunk], table.T, weights)
            columns[self._tokens[chunk], 1] = weights[np.arange(len(weights)), self._rows[chunk]]
            self._logsumexps[chunk] = self._kernels.softmax(weights)
            if means is not None:
                self._kernels.matmul(weights, table, means[chunk][: len(weights)])
        columns[self._tokens, 0] = self._logsumexps
        has_all_weights = is_trained and len(memory) == len(hidden)
        return result, [*saved, logits] if has_all_weights else saved

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """See Operation.backward."""
        [gradient] = gradients
        by_logsumexp, by_target = read(gradient)[self._tokens].T.copy()
        d_hidden, memory = allocate((len(gradient), self._table.shape[1]), gradient)
        memory.fill(0)
        if self.wanted[1]:
            d_table, memory[self._tokens] = self._differentiate_tiles(by_logsumexp, by_target, *saved)
            return d_hidden, d_table
        if saved:
            targets = _upcast_rows(read(self._table)[self._rows])
            means = read(saved[0])[: len(targets)]
            memory[self._tokens] = means * by_logsumexp[:, None] + targets * by_target[:, None]
        return d_hidden, None

    def _differentiate_tiles(
        self, by_logsumexp: Array, by_target: Array, hidden: Tensor, softmax: Tensor = None
    ) -> tuple[Tensor, Array]:
        """Return the gradients of the table and of the counted tokens. Without `softmax`, the logits are recomputed."""
        kernels = self._kernels
        table = read(self._table)
        states = read(hidden)[self._tokens]
        d_states = np.zeros_like(states)
        d_table, memory = allocate(table.shape, hidden)
        for tile in self._split_table(memory):
            if softmax is None:
                d_logits = multiply(kernels, states, table[tile].T, None)[1]
                kernels.scale_softmax(d_logits, self._logsumexps, by_logsumexp)
            else:
                d_logits = read(softmax)[: len(states), tile] * by_logsumexp[:, None]
            inside = np.flatnonzero((tile.start <= self._rows) & (self._rows < tile.stop))
            d_logits[inside, self._rows[inside] - tile.start] += by_target[inside]
            kernels.matmul(d_logits, table[tile], d_states, adds=True)
            kernels.matmul(d_logits.T, states, memory[tile])
        return d_table, d_states

    def _allocate_logits(self, hidden: Tensor, size: int) -> tuple[Tensor, Array]:
        """Return the memory for a chunk. An odd number of cache lines spreads its rows over the cache's sets."""
        return allocate((min(len(hidden), _count_chunk_tokens(size)), (size + 15) // 16 * 16 | 16), hidden)

    def _split_tokens(self, size: int) -> list[slice]:
        step = _count_chunk_tokens(size)
        return [slice(begin, begin + step) for begin in range(0, max(1, len(self._tokens)), step)]

    def _split_table(self, d_table: Array) -> Iterator[slice]:
        """Yield the tiles. Those that the startup trace skips get a gradient of zero."""
        end = 0
        for begin in TILE_SAMPLER.select_tiles(self._table, TILE_ROWS):
            d_table[end:begin] = 0
            end = min(begin + TILE_ROWS, len(d_table))
            yield slice(begin, end)


def _count_chunk_tokens(size: int) -> int:
    return max(MIN_CHUNK_TOKENS, MAX_LOGITS // size)


def _upcast_rows(rows: Array) -> Array:
    return rows if rows.dtype == np.float32 else upcast(rows, rows.dtype.name)


class LogSumExp(Operation):
    """Returns a column with the logsumexp of each row."""

    def __init__(self, kernels: Kernels) -> None:
        self._kernels = kernels

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """See Operation.forward."""
        weights = copy_to_tensor(read(inputs[0]))
        return copy_to_tensor(self._kernels.softmax(read(weights))[:, None]), [weights]

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """See Operation.backward."""
        [gradient] = gradients
        return [copy_to_tensor(read(saved[0]) * read(gradient))]


class Total(Operation):
    """Returns the correctly rounded sum of all elements. MindSpore's order of additions depends on the CPU."""

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """See Operation.forward."""
        values = read(inputs[0])
        self._shape = values.shape
        total = math.fsum(values.ravel().tolist()) if np.isfinite(values).all() else values.sum()
        return copy_to_tensor(np.array(total)), ()

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """See Operation.backward."""
        [gradient] = gradients
        return [copy_to_tensor(np.broadcast_to(read(gradient), self._shape))]
