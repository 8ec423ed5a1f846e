"""The load-balancing loss of Switch Transformers (arXiv:2101.03961), which is added to any objective, and load metrics.

It is computed for each micro-batch. Fine-tuning pools the layers, as transformers does. Pretraining balances each
layer, as Megatron-LM does, because layers that collapse onto different experts are balanced as a pool.
"""

from typing import TYPE_CHECKING, Any

from mindspore import Tensor, nn, ops

from ..settings import Params
from .backend import Backend
from .config import ExpertsConfig
from .functions import PLAIN, Functions
from .sigmoid_routing import list_bias_updates

if TYPE_CHECKING:
    from muster import Context


def add_load_balancing(
    backend: Backend, config: ExpertsConfig | None, params: Params, training: dict[str, Any]
) -> dict[str, Any]:
    """Return an objective's arguments of `ctx.Program`, extended if the model has experts. Evaluation is unchanged."""
    if not (config and config.layers):
        return training
    ctx = backend.ctx
    if params.is_pretraining:
        penalty = LayerPenalty(ctx, config, params.length, backend.library.unbind, backend.functions)
    else:
        penalty = PooledPenalty(ctx, config.loss_weight, backend.library.unbind, backend.functions)
    loss = BalancedLoss(training["loss"], ctx.eager(penalty))
    network = LoadCollector(training["network"], backend.library.stack)
    return training | {"network": network, "loss": loss, "buffers": list_bias_updates(network)}


class LoadCollector(nn.Cell):  # type: ignore[misc]
    """In training, returns the loads of the layers beside the network's outputs."""

    def __init__(self, network: nn.Cell, stack: Any) -> None:
        super().__init__(auto_prefix=False)
        self.network = network
        self.stack = stack

    def construct(self, *columns: Tensor) -> Any:
        loads: list[Tensor] = []
        outputs = self.network(*columns, loads)
        return (outputs, self.stack(loads)) if self.training else outputs


class BalancedLoss(nn.Cell):  # type: ignore[misc]
    """Adds the penalty to the mean of a loss."""

    def __init__(self, loss: Any, penalty: nn.Cell) -> None:
        super().__init__(auto_prefix=False)
        self.loss = loss
        self.penalty = penalty

    def construct(self, outputs: Any, labels: Tensor) -> Any:
        if not self.training:
            return self.loss(outputs, labels)
        loss = self.loss(outputs[0], labels)
        penalty = self.penalty(outputs[1])
        return loss + penalty if isinstance(loss, Tensor) else (loss[0] + penalty * loss[1], loss[1])


class PooledPenalty(nn.Cell):  # type: ignore[misc]
    """Returns transformers' weighted loss of loads of shape (layers, 2, experts), and reports the metrics."""

    def __init__(self, ctx: "Context", weight: float, unbind: Any, functions: Functions) -> None:
        super().__init__()
        self.ctx = ctx
        self.weight = weight
        self.unbind = unbind
        self.functions = functions

    def construct(self, loads: Tensor) -> Tensor:
        fractions, probabilities = self.unbind(self.functions.mean(loads, 0))
        loss = self.functions.sum(fractions * probabilities) * loads.shape[2]
        values = ops.concat((loss.reshape(1), loads.reshape(-1))).asnumpy()  # each download waits for the device
        report_load(self.ctx, values[0], values[1:].reshape(loads.shape)[:, 0])
        return loss * self.weight


class LayerPenalty(nn.Cell):  # type: ignore[misc]
    """Returns zero, with the gradient of the sum of Megatron-LM's losses of the layers, and reports the metrics.

    That sum grows with the depth, so it would set the reported loss apart from the validation loss.
    """

    def __init__(
        self, ctx: "Context", config: ExpertsConfig, length: int, unbind: Any, functions: Functions = PLAIN
    ) -> None:
        super().__init__()
        self.ctx = ctx
        self.config = config
        self.length = length
        self.unbind = unbind
        self.functions = functions

    def construct(self, loads: Tensor) -> Tensor:
        config = self.config
        fractions, probabilities = self.unbind(loads, 1)
        total = self.functions.sum(fractions * probabilities)
        values = loads.asnumpy()
        report_load(self.ctx, values.prod(1).sum(1).mean() * config.count, values[:, 0])
        if count_tokens := getattr(self.ctx, "_count_expert_tokens", None):  # a host of 0.4.0 does not warn
            count_tokens(config.layers, values[:, 0] * self.length)  # a micro-batch has at least one sequence
        return (total - ops.stop_gradient(total)) * (config.loss_weight * config.count / config.top_k)


def report_load(ctx: "Context", loss: float, fractions: Any) -> None:
    """Report a micro-batch's metrics, unless it is all padding. `fractions` has a row for each layer."""
    if fractions.any():
        ctx.metric("aux_loss", loss)
        ctx.metric("expert_imbalance", fractions.max(1).mean() / fractions.mean())
        ctx.metric("idle_experts", (fractions == 0).mean())
