"""The network, loss and metrics of DPO. Sample columns have the shape (pairs, 2, length), chosen before rejected."""

from typing import Any

from mindspore import Tensor, float32, nn, ops

cast = ops.Cast()
METRICS = ("loss", "accuracy", "margin")
States = tuple[Tensor, Tensor]
"""The final hidden states of the policy and of the reference."""


class PairedNetwork(nn.Cell):  # type: ignore[misc]
    """Runs the policy and the reference. The reference has no trained weight, so it keeps no activations."""

    def __init__(self, policy: nn.Cell, reference: nn.Cell) -> None:
        super().__init__()
        # Shared weights are named after the cell that is assigned last.
        self.reference = reference
        self.policy = policy

    def construct(self, ids: Tensor, positions: Tensor, *loads: list[Tensor]) -> States:
        """Return the hidden states."""
        inputs = [column.reshape(-1, column.shape[2]) for column in (ids, positions)]
        reference = self.reference(*inputs)
        return self.policy(*inputs, *loads), reference


class PreferenceLoss(nn.Cell):  # type: ignore[misc]
    """-log sigmoid(margin). An answer's reward is beta × its log-probability ratio of policy to reference."""

    def __init__(self, policy_head: nn.Cell, reference_head: nn.Cell, *, functions: Any, beta: float) -> None:
        super().__init__()
        self.reference_head = reference_head
        self.policy_head = policy_head
        self.functions = functions
        self.beta = beta

    def construct(self, states: States, labels: Tensor) -> Tensor:
        """Return the mean over the pairs."""
        return self.functions.mean(self.functions.softplus(-self.compute_margins(states, labels)))

    def compute_margins(self, states: States, labels: Tensor) -> Tensor:
        """Return, for each pair, the reward of the chosen answer minus that of the rejected one."""
        log_ratios = self.reference_head(states[1], labels) - self.policy_head(states[0], labels)  # of each token
        rewards = self.functions.sum(log_ratios, 2) * self.beta
        return rewards[:, 0] - rewards[:, 1]


class PreferenceMetrics(nn.Cell):  # type: ignore[misc]
    """The sums of METRICS. The accuracy is the fraction of pairs with a positive margin."""

    def __init__(self, loss: PreferenceLoss) -> None:
        super().__init__(auto_prefix=False)
        self.loss = loss

    def construct(self, states: States, labels: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the sums over the pairs."""
        margins = self.loss.compute_margins(states, labels)
        functions = self.loss.functions
        return functions.sum(functions.softplus(-margins)), cast(margins > 0, float32).sum(), functions.sum(margins)
