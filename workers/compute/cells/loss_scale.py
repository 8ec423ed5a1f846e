"""The loss scale as training state, and its application in graphs.

The rules are in workers/numerics/policies/loss_scale.py.
"""

from collections.abc import Callable

import mindspore as ms
from mindspore import Parameter, Tensor, nn, ops

from workers.numerics.policies.loss_scale import DIVISORS, INITIAL_SCALE

LOSS_SCALE_KEY = "precision/loss_scale"
"""The loss scale's key in the training state."""
Scaling = Callable[[Tensor, Tensor], Tensor]
"""Returns a loss sum with the loss scales applied, given the sum and its weight."""


class LossScale(nn.Cell):  # type: ignore[misc]
    """Scales a loss by `asked`, or dynamically if that is 0.

    `state` holds the scale and the number of steps since the last overflow.
    """

    def __init__(self, asked: float) -> None:
        super().__init__(auto_prefix=False)
        self.follows = asked == 0
        """Whether the scale is dynamic."""
        self.state = Parameter(
            Tensor([asked or INITIAL_SCALE, 0.0], ms.float32), name="loss_scale", requires_grad=False
        )

    def construct(self, loss: Tensor) -> Tensor:
        """Return the scaled loss."""
        return loss * self.state[0]


def make_scaling(scale: float, scaler: LossScale | None, *, scales_mean: bool, rounds: bool) -> Scaling:
    """Return the function that applies the optimizer's `scale` and Muster's `scaler`, to the mean or the sum.

    With `rounds`, the mean's divisor is a power of two.
    """
    divisors = Tensor(DIVISORS)
    largest = Tensor(DIVISORS[-1])

    def apply_scales(total: Tensor, weight: Tensor) -> Tensor:
        if scales_mean and not rounds:
            total = total / ops.stop_gradient(ops.Cast()(weight, ms.float32).reshape(()))
        elif scales_mean:  # the same divisor as `find_divisor`
            fits = ops.Cast()(weight, ms.float32).reshape(()) <= divisors
            total = total / ops.stop_gradient(ops.reduce_min(ops.where(fits, divisors, largest)))
        if scaler is not None:
            total = scaler(total)
        return total * scale

    return apply_scales
