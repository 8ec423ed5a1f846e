"""The loss of on-policy distillation, and a teacher whose vocabulary has less padding than the student's.

The student can sample a padding row that such a teacher lacks. The teacher reads it as its own last row.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from mindspore import Tensor, int32, nn, ops

from ..settings import Params
from .policy import PolicyLoss, Scores, cast

if TYPE_CHECKING:
    from muster import Context


def clamp_ids(ids: Tensor, last_id: int | None) -> Tensor:
    """Return the ids that the teacher reads. CANN would compile `ops.minimum` for each shape."""
    return ids if last_id is None else ids.clamp(max=last_id)


class ClampedDecoder(nn.Cell):  # type: ignore[misc]
    """A decoder that takes ids beyond its vocabulary."""

    def __init__(self, decoder: nn.Cell, last_id: int | None) -> None:
        super().__init__()
        self.decoder = decoder
        self.last_id = last_id

    def construct(self, ids: Tensor, positions: Tensor) -> Tensor:
        """Return the hidden states."""
        return self.decoder(clamp_ids(ids, self.last_id), positions)


class DistillationLoss(PolicyLoss):
    """A token's advantage is the teacher's log-probability minus the student's, as in verl's k1 mode.

    The mean of its negation estimates the reverse KL divergence, whose gradient the policy gradient estimates.
    """

    def __init__(  # noqa: PLR0913
        self,
        ctx: "Context",
        params: Params,
        functions: Any,
        heads: Sequence[nn.Cell],
        last_id: int | None,
        stop_tokens: Sequence[int],
    ) -> None:
        super().__init__(ctx, params, functions, *heads)
        self.last_id = last_id
        self.stop_tokens = Tensor([list(stop_tokens)], int32) if len(stop_tokens) > 1 else None

    def score_labels(self, head: nn.Cell, hidden: Tensor, labels: Tensor) -> Scores:
        """Score all stop tokens as one event. Otherwise a teacher that stops with another token penalizes stopping.

        The hidden state at which a sample stops is appended once for each stop token, so the head runs only once.
        """
        if self.stop_tokens is None:
            return super().score_labels(head, hidden, labels)
        functions = self.functions
        samples, length = labels.shape
        matches = cast(labels.reshape(samples, length, 1) == self.stop_tokens, hidden.dtype).sum(2, keepdims=True)
        # A truncated completion has no match, and the placeholder that is traced at startup may have many.
        shares = matches / matches.sum(1, keepdims=True).clamp(min=1)
        states = hidden.reshape(samples, length, -1)
        last = functions.sum(states * shares, 1, keepdims=True)
        all_hidden = ops.concat((states, functions.tile(last, (1, self.stop_tokens.size, 1))), 1)
        all_labels = ops.concat((labels, ops.tile(self.stop_tokens, (samples, 1))), 1)
        scores = self.compute_log_probabilities(head, all_hidden, all_labels)
        tokens = scores[:, :length]
        stopping = functions.tile(functions.logsumexp(scores[:, length:]), (1, length))
        return tokens, ops.select(matches.reshape(samples, length) == 0, tokens, stopping)

    def compute_log_probabilities(self, head: nn.Cell, hidden: Tensor, labels: Tensor) -> Tensor:
        """See PolicyLoss.compute_log_probabilities."""
        known = labels if head is self.head else clamp_ids(labels, self.last_id)
        return super().compute_log_probabilities(head, hidden, known)

    def penalize(self, log_ratios: Tensor) -> tuple[Tensor, Tensor]:
        """See PolicyLoss.penalize."""
        divergences = ops.stop_gradient(-log_ratios)
        return divergences, divergences
