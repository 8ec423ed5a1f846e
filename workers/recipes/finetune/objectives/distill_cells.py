"""The loss of on-policy distillation, and a teacher whose vocabulary has less padding than the student's.

The student can sample a padding row that such a teacher lacks. The teacher reads it as its own last row.
"""

from typing import TYPE_CHECKING

from mindspore import Tensor, nn, ops

from ..settings import Params
from .policy import PolicyLoss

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

    def __init__(self, ctx: "Context", params: Params, heads: tuple[nn.Cell, nn.Cell], last_id: int | None) -> None:
        super().__init__(ctx, params, *heads)
        self.last_id = last_id

    def compute_log_probabilities(self, head: nn.Cell, hidden: Tensor, labels: Tensor) -> Tensor:
        """See PolicyLoss.compute_log_probabilities."""
        known = labels if head is self.head else clamp_ids(labels, self.last_id)
        return super().compute_log_probabilities(head, hidden, known)

    def penalize(self, log_ratios: Tensor) -> tuple[Tensor, Tensor]:
        """See PolicyLoss.penalize."""
        divergences = ops.stop_gradient(-log_ratios)
        return divergences, divergences
