"""The load-balancing loss of Switch Transformers (arXiv:2101.03961), which is added to any objective, and load metrics.

As in transformers, it pools the layers of one micro-batch, and equals the top-k if the load is even.
"""

from typing import TYPE_CHECKING, Any

from mindspore import Tensor, mint, nn, ops

from .ascend import has_ascend_operators
from .config import ExpertsConfig

if TYPE_CHECKING:
    from muster import Context


def add_load_balancing(ctx: "Context", config: ExpertsConfig | None, training: dict[str, Any]) -> dict[str, Any]:
    """Return an objective's arguments of `ctx.Program`, extended if the model has experts. Evaluation is unchanged."""
    if not (config and config.layers):
        return training
    # On Ascend, CANN would compile the kernels of `ops` for their shapes.
    stack, unbind = (mint.stack, mint.unbind) if has_ascend_operators(ctx) else (ops.stack, ops.unbind)
    loss = BalancedLoss(training["loss"], ctx.eager(LoadPenalty(ctx, config.loss_weight, unbind)))
    return training | {"network": LoadCollector(training["network"], stack), "loss": loss}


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


class LoadPenalty(nn.Cell):  # type: ignore[misc]
    """Returns the weighted loss of loads of shape (layers, 2, experts), and reports the metrics."""

    def __init__(self, ctx: "Context", weight: float, unbind: Any) -> None:
        super().__init__()
        self.ctx = ctx
        self.weight = weight
        self.unbind = unbind

    def construct(self, loads: Tensor) -> Tensor:
        fractions, probabilities = self.unbind(loads.mean(0))
        loss = (fractions * probabilities).sum() * loads.shape[2]
        values = ops.concat((loss.reshape(1), loads.reshape(-1))).asnumpy()  # each download waits for the device
        if (by_layer := values[1:].reshape(loads.shape)[:, 0]).any():
            self.ctx.metric("aux_loss", float(values[0]))
            self.ctx.metric("expert_imbalance", by_layer.max(1).mean() / by_layer.mean())
            self.ctx.metric("idle_experts", (by_layer == 0).mean())
        return loss * self.weight
