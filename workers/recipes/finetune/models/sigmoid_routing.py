"""The router of DeepSeek-V3 (arXiv:2412.19437), which balances the experts with a bias instead of a loss.

The bias selects the experts, but does not weight them. To update it, each micro-batch adds its experts' token counts
to it. Muster sums these changes over the global batch, and applies `balance_bias` of that sum instead.
"""

from functools import partial
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, float32, from_numpy, nn, ops
from mindspore.common.initializer import Normal, initializer

from .config import ExpertsConfig, SigmoidRouting, select_bias_update_rate
from .operators import cast
from .scope import Scope

EPS = 1e-20
"""Sigmoids, unlike the largest values of a softmax, can all be zero."""
assign = ops.Assign()


class SigmoidRouter(nn.Cell):  # type: ignore[misc]
    """Returns what `Router` does. The probabilities are the normalized scores, as in Megatron-LM's auxiliary loss."""

    def __init__(self, scope: Scope, config: ExpertsConfig, routing: SigmoidRouting) -> None:
        super().__init__()
        init = Normal(scope.config.initializer_range)
        [self.weight] = scope.create_weight("weight", [initializer(init, (config.count, scope.config.hidden_size))])
        self.update_rate = 0.0 if scope.is_frozen else select_bias_update_rate(scope.params)
        self.bias = scope.create_buffer("e_score_correction_bias", config.count, changes=self.update_rate > 0)
        self.normalizes = config.normalizes
        self.has_auxiliary_loss = config.loss_weight != 0
        self.scale = routing.scale
        self.functions = scope.backend.functions
        self.select = scope.backend.create_selector(config)
        self.add_counts = scope.backend.add_counts
        self.to_float(float32)  # overrides mixed precision, as in transformers

    def construct(self, x: Tensor, is_token: Tensor = None) -> tuple[Tensor, Tensor, Tensor]:
        logits = self.functions.project(cast(x, float32), self.weight)
        scores = self.functions.sigmoid(logits)
        weights, choices = self.select(scores, self.bias)
        if self.normalizes:
            weights = self.normalize_rows(weights)
        if is_token is None:
            return weights * self.scale, choices, None
        if self.training and self.update_rate:
            self.add_counts(self.bias, choices, is_token)
        # Without that loss, only metrics read the probabilities, and their gradient would be zero.
        probabilities = self.normalize_rows(scores if self.has_auxiliary_loss else ops.stop_gradient(scores))
        return weights * self.scale, choices, probabilities

    def normalize_rows(self, scores: Tensor) -> Tensor:
        """Divide each row by its sum."""
        return self.functions.divide_rows(scores, self.functions.sum(scores, 1, keepdims=True) + EPS)


def add_counts(bias: Parameter, choices: Tensor, is_token: Tensor) -> None:
    """Add the number of tokens that chose each expert to its bias."""
    counts = np.bincount(choices.asnumpy()[is_token.asnumpy()[:, 0] > 0].ravel(), minlength=len(bias))
    assign(bias, bias + from_numpy(counts.astype(np.float32)))


def select_in_groups(top_k: int, routing: SigmoidRouting, scores: Tensor, bias: Tensor) -> tuple[Tensor, Tensor]:
    """Like `select_top`, but ranks the biased scores, within the groups whose best two have the highest sum."""
    biased = scores.asnumpy() + bias.asnumpy()
    if routing.top_groups < routing.groups:
        grouped = biased.reshape(len(biased), routing.groups, -1)
        ranking = np.argsort(-np.sort(grouped, 2)[:, :, -2:].sum(2), 1, kind="stable")
        np.put_along_axis(grouped, ranking[:, routing.top_groups :, None], -np.inf, 1)
    choices = from_numpy(np.argsort(-biased, 1, kind="stable")[:, :top_k].astype(np.int32))
    return ops.gather_elements(scores, 1, choices), choices


def list_bias_updates(network: nn.Cell) -> dict[str, Any]:
    """Return the `buffers` of `ctx.Program`. The network must be complete, because it names the parameters."""
    routers = (cell for _, cell in network.cells_and_names() if isinstance(cell, SigmoidRouter))
    return {each.bias.name: partial(balance_bias, each.update_rate) for each in routers if each.update_rate}


def balance_bias(rate: float, changes: Any) -> Any:
    """Return `rate` for each expert that got fewer tokens than the mean, and its negative for each that got more."""
    counts = np.rint(changes).astype(np.int64)  # adding the counts to the bias has rounded them
    return (np.sign(counts.sum() - counts * len(counts)) * rate).astype(np.float32)
