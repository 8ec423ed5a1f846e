"""Dynamic loss scaling, which prevents fp16 gradient underflow.

The scale depends only on the committed steps, so it is unaffected by the layout and by restarts.
"""

INITIAL_SCALE = 2.0**16
MIN_SCALE = 1.0
"""Minimum loss scale. A non-finite loss at this scale fails the job."""
GROWTH_INTERVAL = 2000
"""Number of steps without overflow after which the scale doubles."""


def resolve_loss_scale(asked: float | str | None, compute: str) -> float:
    """Return the loss scale to send to the ranks. 0 means dynamic scaling."""
    if asked is None:
        return 0.0 if compute == "fp16" else 1.0
    return 0.0 if isinstance(asked, str) else asked


def update_loss_scale(scale: float, good_steps: int, *, overflows: bool) -> tuple[float, int]:
    """Return the next loss scale and the updated count of steps without overflow."""
    if overflows:
        return max(MIN_SCALE, scale / 2), 0
    return (scale * 2, 0) if good_steps + 1 == GROWTH_INTERVAL else (scale, good_steps + 1)
