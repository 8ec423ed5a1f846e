"""The cell that applies the loss scale and holds it as training state.

The update rule is in workers/numerics/loss_scale.py.
"""

import mindspore as ms
from mindspore import Parameter, Tensor, nn

from workers.numerics.loss_scale import INITIAL_SCALE

LOSS_SCALE_KEY = "precision/loss_scale"
"""The loss scale's key in the training state."""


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
