"""The network, loss and micro-batches of the on-policy objectives.

The columns are ids, positions and targets. The targets have the shape (samples, 3, length): each token's label, its
advantage, and the label's log-probability in the sampler. No completion is tokenized again.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from mindspore import Tensor, float32, int32, nn, ops

from ..settings import Params, name_rewards
from .advantages import assess_rewards

if TYPE_CHECKING:
    from muster import Context

cast = ops.Cast()
IGNORED = -100
MIN_WEIGHT = 2.0**-40
"""The weight of a micro-batch without a counted token, so that a step of only such ones has a zero gradient."""
States = tuple[Tensor, ...]
"""The final hidden states of the policy, and of the reference if there is one."""
Scores = tuple[Tensor, Tensor]
"""The log-probabilities of the labels, and of the events that the loss counts them as. Both are 0 for ignored ones."""


class Policy:
    """See `Policy` in workers/data/rollouts.py. `decoding` is the result of `Model.select_decoding`."""

    def __init__(self, params: Params, lengths: Sequence[int], decoder: nn.Cell, head: nn.Cell, decoding: Any) -> None:
        self.decoder = decoder
        self.head = head
        self.create_forms, self.create_cache = decoding
        self.reward_names = name_rewards(params.reward)
        self._params = params
        self._lengths = lengths

    def assess(self, rewards: Any, is_truncated: Any) -> tuple[Any, dict[str, float]]:
        """Return the advantages of a step's completions, and metrics."""
        advantages, metrics = assess_rewards(rewards, self._params)
        return np.where(is_truncated & self._params.mask_truncated_completions, 0, advantages), metrics

    def create_columns(self, completions: Sequence[Any], advantages: Any) -> tuple[Any, ...]:
        """Return a micro-batch, padded on the right."""
        longest = max(len(each.prompt) + len(each.tokens) - 1 for each in completions)
        length = next(each for each in self._lengths if each >= longest)
        ids, positions = (np.zeros((len(completions), length), np.int32) for _ in range(2))
        targets = np.zeros((len(completions), 3, length), np.float32)
        targets[:, 0] = IGNORED
        for row, each in enumerate(completions):
            inputs = np.concatenate([each.prompt, each.tokens[:-1]])
            ids[row, : len(inputs)] = inputs
            positions[row, : len(inputs)] = np.arange(len(inputs))
            if not (each.is_truncated and self._params.mask_truncated_completions):
                values = np.broadcast_arrays(each.tokens, advantages[row], each.log_probabilities)
                targets[row, :, len(each.prompt) - 1 : len(inputs)] = values
        return ids, positions, targets


class PolicyNetwork(nn.Cell):  # type: ignore[misc]
    """Runs the policy and any reference. The reference has no trained weight, so it keeps no activations."""

    def __init__(self, policy: nn.Cell, reference: nn.Cell | None) -> None:
        super().__init__()
        # Shared weights are named after the cell that is assigned last.
        self.reference = reference
        self.policy = policy

    def construct(self, ids: Tensor, positions: Tensor, *loads: list[Tensor]) -> States:
        """Return the hidden states."""
        others = () if self.reference is None else (self.reference(ids, positions),)
        return self.policy(ids, positions, *loads), *others


class PolicyLoss(nn.Cell):  # type: ignore[misc]
    """The policy gradient, and the k3 estimate of the KL divergence from the reference.

    The sampler has the present weights, so the importance ratio is 1 and nothing is clipped. It carries the gradient.
    """

    def __init__(
        self, ctx: "Context", params: Params, functions: Any, head: nn.Cell, reference_head: nn.Cell | None
    ) -> None:
        super().__init__()
        self.reference_head = reference_head
        self.head = head
        self.ctx = ctx
        self.functions = functions
        self.temperature = params.temperature
        self.beta = params.kl_beta

    def construct(self, states: States, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Return the sum over the completions' tokens, and their number."""
        labels, advantages, sampled = (targets[:, row] for row in range(3))
        ids = cast(labels, int32)
        is_counted = cast(ops.logical_not(ids == IGNORED), float32)  # `!=` would upload its scalar
        recomputed, log_probabilities = self.score_labels(self.head, states[0], ids)
        metrics = {"sampler_mismatch": ops.abs(recomputed - sampled)}
        losses = -advantages
        if self.reference_head is not None:
            _, references = self.score_labels(self.reference_head, states[1], ids)
            metrics["kl"], penalties = self.penalize(references - log_probabilities)
            losses = losses + penalties
        ratios = self.functions.exp(log_probabilities - ops.stop_gradient(log_probabilities))
        result = self.functions.sum(ratios * losses), ops.clamp(is_counted.sum(), min=MIN_WEIGHT)
        self.report(metrics, is_counted)
        return result

    def score_labels(self, head: nn.Cell, hidden: Tensor, labels: Tensor) -> Scores:
        """Score each token as an event of its own."""
        log_probabilities = self.compute_log_probabilities(head, hidden, labels)
        return log_probabilities, log_probabilities

    def compute_log_probabilities(self, head: nn.Cell, hidden: Tensor, labels: Tensor) -> Tensor:
        """Return those of the labels at the sampling temperature, and 0 for ignored ones."""
        return -head(hidden if self.temperature == 1 else hidden / self.temperature, labels)

    def penalize(self, log_ratios: Tensor) -> tuple[Tensor, Tensor]:
        """Return each token's divergence and loss, given the reference's log-probability minus the policy's."""
        divergences = self.functions.exp(log_ratios) - log_ratios - 1
        return divergences, divergences * self.beta

    def report(self, metrics: Mapping[str, Tensor], is_counted: Tensor) -> None:
        """Add the values of a micro-batch's tokens to the metrics. This is the loss's only wait for a device."""
        joined = ops.stop_gradient(ops.concat((is_counted, *metrics.values())))
        flags, *rows = joined.asnumpy().reshape(1 + len(metrics), -1)
        for name, row in zip(metrics, rows, strict=True):
            if len(values := row[flags > 0]):
                self.ctx.metric(name, values.mean(dtype=np.float64), len(values))
