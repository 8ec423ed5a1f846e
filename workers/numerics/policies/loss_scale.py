"""Loss scaling, which prevents fp16 gradient underflow.

Muster differentiates a micro-batch's loss sum, whereas plain MindSpore scales the mean. A fixed scale is therefore
divided by the micro-batch's weight during the backward pass. A dynamic scale finds its own level, and applies to the
sum. It depends only on the committed steps, so it is unaffected by the layout and by restarts.
"""

import numpy as np

INITIAL_SCALE = 2.0**16
MIN_SCALE = 1.0
"""The minimum of a dynamic scale, as a factor of the mean loss. A non-finite loss at this scale fails the job."""
GROWTH_INTERVAL = 2000
"""Number of steps without overflow after which the scale doubles."""
DIVISORS = np.exp2(np.arange(41)).astype(np.float32)
"""Powers of two, because dividing and multiplying by them changes no bit of a float32 gradient."""


def resolve_loss_scale(asked: float | str | None, compute: str) -> float:
    """Return the loss scale to send to the ranks. 0 means dynamic scaling."""
    if asked is None:
        return 0.0 if compute == "fp16" else 1.0
    return 0.0 if isinstance(asked, str) else asked


def find_divisor(weight: float) -> float:
    """Return a loss weight rounded up to a power of two, so that no scale is larger than in plain MindSpore."""
    return float(np.where(np.float32(weight) <= DIVISORS, DIVISORS, DIVISORS[-1]).min())


def find_min_scale(weight: float) -> float:
    """Return the minimum of a dynamic scale for a loss sum with this weight."""
    return MIN_SCALE / find_divisor(weight if np.isfinite(weight) else 1.0)


def update_loss_scale(
    scale: float, good_steps: int, *, overflows: bool, minimum: float = MIN_SCALE
) -> tuple[float, int]:
    """Return the next loss scale and the updated count of steps without overflow."""
    if overflows:
        lowered = scale / 2 if scale > minimum else scale
        return lowered, 0
    if good_steps + 1 == GROWTH_INTERVAL:
        return scale * 2, 0
    return scale, good_steps + 1
