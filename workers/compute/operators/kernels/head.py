"""The operators on a vocabulary's table: the embedding, the output head, and the sums of its loss."""

import math
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor

from workers.compute.operators.tiles import TILE_SAMPLER
from workers.kernels.arrays import Array
from workers.kernels.bindings import CHAIN, Kernels
from workers.memory.heap import SAVED_ACTIVATIONS
from workers.numerics.upcasting import upcast

from .tape import Gradients, Operation, Value, allocate, allocate_temporary, copy_to_tensor, read

MAX_LOGITS = 1 << 24
"""The logits that are held at a time."""
MIN_CHUNK_TOKENS = 96
"""With fewer tokens, reading the table would take longer than multiplying it."""
TILE_ROWS = 4 * CHAIN
"""The rows of the table that are read at a time. As whole chains, they give the sums of one product."""


class Lookup(Operation):
    """Takes a table, and returns its `rows`."""

    def __init__(self, kernels: Kernels, rows: Array) -> None:
        super().__init__(kernels)
        self._rows = rows.copy()

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Copy the selected rows, upcast to float32."""
        table = read(inputs[0])
        self._shape = table.shape
        return copy_to_tensor(_upcast_rows(table[self._rows])), ()

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Add each token's gradient to its row of the table, in token order within each micro-batch."""
        if not self.wanted[0]:
            return [None]
        d_rows = read(gradients[0])
        used, places = np.unique(self._rows, return_inverse=True)

        def write(tokens: slice, out: Array) -> None:
            out.fill(0)
            for place, values in zip(places[tokens].tolist(), d_rows[tokens], strict=True):
                out[place] += values

        totals = np.empty((len(used), self._shape[1]), np.float32)
        self.add_micro_batches(len(d_rows), write, totals)
        d_table, memory = allocate(self._shape, gradients[0])
        memory.fill(0)
        memory[used] = totals
        return [d_table]


class Logits(Operation):
    """Takes hidden states and a table, and returns two columns: the logsumexp, and the logit at `rows`.

    Both are zero for a token whose row is negative. Each token's results are independent of the other tokens.
    """

    def __init__(self, kernels: Kernels, table: Parameter, rows: Array) -> None:
        super().__init__(kernels)
        self._table = table
        self._tokens = np.flatnonzero(rows >= 0)
        self._rows = rows[self._tokens]
        self._statistics = np.zeros((3, len(self._tokens)), np.float32)
        self._statistics[1] = np.inf  # a token that the startup trace skips then has a softmax of zero

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """See Operation.forward. A frozen table needs only the mean of its rows under the softmax for the gradient."""
        hidden = inputs[0]
        wants_hidden, is_trained = self.wanted
        table = read(self._table)
        states = read(hidden)[self._tokens]
        step = self._count_chunk_tokens()
        chunks = [slice(begin, begin + step) for begin in range(0, max(1, len(self._tokens)), step)]
        result, columns = allocate((len(hidden), 2), hidden)
        columns.fill(0)
        saved = [hidden] if is_trained else []
        means: Any = None
        if wants_hidden and not is_trained:  # all tokens get a row, so that the memory estimate covers any labels
            tensor, means = allocate(hidden.shape, hidden)
            means.fill(0)
            saved.append(tensor)
        # An odd number of cache lines spreads the rows over the cache's sets.
        logits, memory = allocate((min(len(hidden), step), (len(table) + 15) // 16 * 16 | 16), hidden)
        if TILE_SAMPLER.is_sampling:
            self._count_logits(memory, len(hidden))
        for chunk in TILE_SAMPLER.shorten_repeats(chunks, lambda each: slice(each.start, each.start + 1)):
            weights = memory[: len(states[chunk]), : len(table)]
            for tile in self._split_table(weights.T):
                self.kernels.matmul(states[chunk], table[tile].T, weights[:, tile])
            columns[self._tokens[chunk], 1] = weights[np.arange(len(weights)), self._rows[chunk]]
            self._statistics[:, chunk] = self.kernels.softmax(weights)
            if means is not None:
                self._write_means(weights, self._rows[chunk], means[chunk][: len(weights)])
        columns[self._tokens, 0] = self._statistics[0]
        has_all_weights = is_trained and len(memory) == len(hidden)
        return result, [*saved, logits] if has_all_weights else saved

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Return the gradients of the hidden states and, if wanted, of the table. Ignored tokens get zeros."""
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

    def _write_means(self, weights: Array, targets: Array, means: Array) -> None:
        """Write the mean of the table's rows under each softmax, which it may overwrite.

        The gradient subtracts the target's row from it. In bf16, that row's term therefore stays in fp32, or its
        rounding error would exceed the whole gradient of a well-predicted token.
        """
        table = read(self._table)
        target_terms = None
        if self.kernels.arithmetic:
            places = np.arange(len(weights)), targets
            target_terms = weights[places][:, None] * _upcast_rows(table[targets])
            weights[places] = 0
        for tile in self._split_table(weights.T):
            self.kernels.matmul(weights[:, tile], table[tile], means, adds=tile.start > 0)
        if target_terms is not None:
            means += target_terms

    def _differentiate_tiles(
        self, by_logsumexp: Array, by_target: Array, hidden: Tensor, softmax: Tensor = None
    ) -> tuple[Tensor, Array]:
        """Return the gradients of the table and of the counted tokens. Without `softmax`, the logits are recomputed."""
        kernels = self.kernels
        table = read(self._table)
        states = read(hidden)[self._tokens]
        d_states = np.zeros_like(states)
        d_table, memory = self.allocate_gradient(self._table)
        _owner, scratch = allocate_temporary((len(states), min(len(table), TILE_ROWS)))
        for tile in self._split_table(memory):
            d_logits = scratch[:, : tile.stop - tile.start]
            if softmax is None:
                kernels.matmul(states, table[tile].T, d_logits)
                kernels.repeat_softmax(d_logits, *self._statistics[1:])
            weights = d_logits if softmax is None else read(softmax)[: len(states), tile]
            np.multiply(weights, by_logsumexp[:, None], out=d_logits)
            inside = np.flatnonzero((tile.start <= self._rows) & (self._rows < tile.stop))
            d_logits[inside, self._rows[inside] - tile.start] += by_target[inside]
            kernels.matmul(d_logits, table[tile], d_states, adds=True)
            self.add_products(len(hidden), partial(self._select_counted, d_logits, states), memory[tile])
        return d_table, d_states

    def _count_logits(self, logits: Array, tokens: int) -> None:
        """Make the memory estimate cover any labels, and the micro-batches that fit one chunk."""
        logits.fill(0)  # the estimate takes the pool's pages to be resident, also those of tokens without a label
        if self.wanted[1] and len(logits) < tokens:  # such a micro-batch keeps its logits beside the table's gradient
            share = len(logits) / tokens
            added = min(logits.nbytes, self._table.size * logits.itemsize)
            SAVED_ACTIVATIONS.note(logits.ctypes.data, round(added / share), share)

    def _select_counted(self, d_logits: Array, states: Array, tokens: slice) -> tuple[Array, Array]:
        rows = slice(*np.searchsorted(self._tokens, (tokens.start, tokens.stop)))
        return d_logits[rows], states[rows]

    def _count_chunk_tokens(self) -> int:
        """A trained table's logits may take as much memory as its Adam moments, which spares their recomputation."""
        size, width = self._table.shape
        return int(max(MIN_CHUNK_TOKENS, MAX_LOGITS // size, 2 * width * self.wanted[1]))

    def _split_table(self, results: Array) -> Iterator[slice]:
        """Yield ranges of the table's rows. Those that the startup trace skips get `results` of zero."""
        end = 0
        for begin in TILE_SAMPLER.select_tiles(self._table, TILE_ROWS):
            results[end:begin] = 0
            end = min(begin + TILE_ROWS, len(results))
            yield slice(begin, end)


def _upcast_rows(rows: Array) -> Array:
    return rows if rows.dtype == np.float32 else upcast(rows, rows.dtype.name)


class LogSumExp(Operation):
    """Returns a column with the logsumexp of each row."""

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Return each row's logsumexp, and save its softmax, which is the derivative."""
        weights = copy_to_tensor(read(inputs[0]))
        return copy_to_tensor(self.kernels.softmax(read(weights))[0, :, None]), [weights]

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Multiply each row's saved softmax by that row's gradient."""
        [gradient] = gradients
        return [copy_to_tensor(read(saved[0]) * read(gradient))]


class Total(Operation):
    """Returns the correctly rounded sum of all elements. MindSpore's order of additions depends on the CPU."""

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Return the sum. In a joint pass, also record the sum of each micro-batch."""
        values = read(inputs[0])
        self._shape = values.shape
        if joint := self.joint:
            joint.totals.append([*map(_add_exactly, values.reshape(joint.count, -1))])
        return copy_to_tensor(np.array(_add_exactly(values))), ()

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Broadcast the gradient to the input's shape."""
        [gradient] = gradients
        return [copy_to_tensor(np.broadcast_to(read(gradient), self._shape))]


def _add_exactly(values: Array) -> float:
    total = math.fsum(values.ravel().tolist()) if np.isfinite(values).all() else values.sum()
    return float(np.float32(total))
