"""Is a program's learning rate far from what others use with as many samples a step?

A note is made of it, never a refusal. It must not change the optimizer.
"""

from collections.abc import Iterator

from mindspore import nn
from mindspore.nn.optim.optimizer import _IteratorLearningRate

USUAL_BATCH = 256
PLAIN, ADAPTIVE = 0.1, 0.001
"""Usual rates with 256 samples a step. Plain ones grow with the samples, by the linear scaling rule of Goyal et al.,
arXiv 1706.02677; those of optimizers that divide by the gradients' size grow with their square root."""
TOO_HIGH, TOO_LOW = 10, 1 / 100
"""So many times the usual rate is far from it. Adaptive optimizers have low ones where a network is only tuned."""


def compare_rate(optimizer: nn.Optimizer, batch: int) -> tuple[str, ...]:
    """Return a note if the highest learning rate is far from the usual one for so many samples a step."""
    rate, times = max(_rates(optimizer), default=0.0), batch / USUAL_BATCH
    is_plain = isinstance(optimizer, nn.SGD | nn.Momentum)
    usual = PLAIN * times if is_plain else ADAPTIVE * times**0.5
    most = TOO_HIGH * max(usual, PLAIN if is_plain else ADAPTIVE)  # few samples are no reason for a lower one
    if not rate or (TOO_LOW * usual if is_plain else 0.0) <= rate <= most:
        return ()
    if is_plain:
        return (f"the learning rate is {rate:.3g}, and a step has {batch} samples: usual is 0.1 for every 256 of them, "
                f"which is {usual:.2g}; see ctx.rate",)  # fmt: skip
    return (f"the learning rate is {rate:.3g}, and a step has {batch} samples: usual is 0.001 with 256 of them and "
            f"twice that with 1024, which is {usual:.2g}",)  # fmt: skip


def _rates(optimizer: nn.Optimizer) -> Iterator[float]:
    """Yield the learning rates that are plain numbers."""
    given = optimizer.learning_rate
    for each in given if isinstance(given, tuple | list | nn.CellList) else [given]:
        value = each.learning_rate if isinstance(each, _IteratorLearningRate) else each
        if hasattr(value, "asnumpy"):
            yield float(value.asnumpy().max())
