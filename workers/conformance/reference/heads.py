"""The output head of `ctx.VocabCrossEntropy` in NumPy, for some tokens and for some rows of its table's gradient.

The head returns a row for each token: the logsumexp of each partition's logits, followed by the label's logit.

The head is sampled because of its cost: at 4,096 tokens, that of Qwen3-8B takes three times the operations of a layer.
Its tokens are independent, and a row of its table's gradient needs only each token's logsumexp, which the job has
recorded.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from workers.numerics.state import Array

MIN_EXPONENT = -50
"""Smaller probabilities do not matter, and their products would be subnormal numbers, which are slow."""
ChangeLogits = Callable[[Array], None]


@dataclass(frozen=True, slots=True)
class PlainHead:
    """A call of the head, with the job's inputs, its `outputs`, and their `gradient`."""

    tables: Sequence[Array]
    hidden: Array
    labels: Array
    outputs: Array
    gradient: Array

    def compute_tokens(self, tokens: Sequence[int], change: ChangeLogits) -> tuple[Array, Array]:
        """Return some tokens' outputs, and the gradient of their hidden states."""
        hidden = self.hidden[list(tokens)]
        gradient = self.gradient[list(tokens)]
        outputs = np.zeros_like(gradient)
        hidden_gradient = np.zeros_like(hidden)
        for index, table in enumerate(self.tables):
            logits = hidden @ table.T
            change(logits)
            is_label = self.labels[list(tokens)] == self._find_first_row(index) + np.arange(len(table))
            shift = logits.max(1, keepdims=True)
            weights = np.exp(np.maximum(logits - shift, MIN_EXPONENT))
            totals = weights.sum(1, keepdims=True)
            outputs[:, [index]] = np.log(totals) + shift
            outputs[:, -1] += (logits * is_label).sum(1)
            if gradient.any():
                hidden_gradient += (weights * (gradient[:, [index]] / totals) + is_label * gradient[:, -1:]) @ table
        return outputs, hidden_gradient

    def compute_table_gradient(self, index: int, rows: Sequence[int], change: ChangeLogits) -> Array:
        """Return some rows of a partition's gradient. They depend on all tokens, so the job's outputs are used."""
        tokens = np.flatnonzero(self.gradient.any(1))
        hidden, outputs, gradient = (array[tokens] for array in (self.hidden, self.outputs, self.gradient))
        is_label = self.labels[tokens] == self._find_first_row(index) + np.array(rows)
        logits = hidden @ self.tables[index][list(rows)].T
        change(logits)
        # A label's logit is rounded as in the job's logsumexp, or a probability near 1 would be far off.
        logits = np.where(is_label, outputs[:, -1:], logits)
        weights = np.exp(np.maximum(logits - outputs[:, [index]], MIN_EXPONENT))
        result: Array = (weights * gradient[:, [index]] + is_label * gradient[:, -1:]).T @ hidden
        return result

    def _find_first_row(self, index: int) -> int:
        return sum(map(len, self.tables[:index]))
