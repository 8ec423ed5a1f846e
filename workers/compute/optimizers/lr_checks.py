"""A heuristic warning for learning rates that are unusual for the global batch size."""

from collections.abc import Iterator

from mindspore import nn

from workers.common.messages.reason import Reason
from workers.compute.internals.optimizers import is_rate_list

USUAL_BATCH = 256
PLAIN, ADAPTIVE = 0.1, 0.001
"""Typical learning rates at batch size 256 for SGD and for adaptive optimizers.

The first scales linearly with the batch size (Goyal et al., arXiv 1706.02677), the second with its square root.
"""
TOO_HIGH, TOO_LOW = 10, 1 / 100
"""Warning thresholds relative to the typical rate. Adaptive optimizers have no lower one, to allow fine-tuning."""


def compare_rate(optimizer: nn.Optimizer, batch: int) -> tuple[str, ...]:
    """Return a warning if the peak learning rate is far from the typical one for this batch size."""
    rate, times = max(_rates(optimizer), default=0.0), batch / USUAL_BATCH
    is_plain = isinstance(optimizer, nn.SGD | nn.Momentum)
    usual = PLAIN * times if is_plain else ADAPTIVE * times**0.5
    most = TOO_HIGH * max(usual, PLAIN if is_plain else ADAPTIVE)  # a small batch does not lower the threshold
    if not rate or (TOO_LOW * usual if is_plain else 0.0) <= rate <= most:
        return ()
    if is_plain:
        return (Reason.of("heard_note_rate", rate=f"{rate:.3g}", batch=batch, usual=f"{usual:.2g}"),)
    return (Reason.of("heard_note_adaptive_rate", rate=f"{rate:.3g}", batch=batch, usual=f"{usual:.2g}"),)


def _rates(optimizer: nn.Optimizer) -> Iterator[float]:
    """Yield the learning rates that are plain numbers."""
    given = optimizer.learning_rate
    for each in given if isinstance(given, tuple | list | nn.CellList) else [given]:
        value = each.learning_rate if is_rate_list(each) else each
        if hasattr(value, "asnumpy"):
            yield float(value.asnumpy().max())
