"""How is the loss multiplied by a number that follows overflows, and is part of the training state?

Which one comes next is decided in workers/numerics/loss_scale.py, once a step is reduced. It must not see gradients.
"""

import mindspore as ms
from mindspore import Parameter, Tensor, nn

from workers.numerics.loss_scale import FIRST

MOVING = "precision/loss_scale"
"""Its name in the training state."""


class LossScale(nn.Cell):  # type: ignore[misc]
    """Multiplies a loss. `asked`: the first number; 0: one that follows overflows.

    `state`: the number, and for how many steps none has overflowed.
    """

    def __init__(self, asked: float) -> None:
        super().__init__(auto_prefix=False)
        self.follows = asked == 0
        """Whether overflows change the number."""
        self.state = Parameter(Tensor([asked or FIRST, 0.0], ms.float32), name="loss_scale", requires_grad=False)

    def construct(self, loss: Tensor) -> Tensor:
        """Return the loss times the number."""
        return loss * self.state[0]
