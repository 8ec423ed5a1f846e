"""Detection of experts that stay idle, from the tokens that one rank has routed to them.

One micro-batch cannot show this: it may have fewer tokens than there are experts, or only one topic. Tokens are
therefore counted in windows of many steps. No result depends on the counts, so they are neither shared nor saved.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from workers.common.messages.reason import Reason

IDLE_SHARE = 0.1
"""An expert is idle in a window if it gets less than this fraction of the mean of its layer."""
TOLERATED_IDLE_FRACTION = 0.1
MIN_MEAN_TOKENS = 100
"""A window lasts until an expert has this many tokens on average, so that none is idle by chance."""
MIN_WINDOW_STEPS = 100
MAX_WINDOW_STEPS = 1000


def count_window_steps(steps_total: int) -> int:
    """Return the minimum length of a window. It follows the default warmup, in which a new router is unbalanced."""
    return min(max(steps_total // 100, MIN_WINDOW_STEPS), MAX_WINDOW_STEPS)


def explain_idle_experts(is_idle: NDArray[np.bool_], layers: Sequence[int], first: int, last: int) -> Reason | None:
    """Return a warning if too many experts of any layer were idle in the steps from `first` to `last`."""
    counts = is_idle.sum(1)
    total = is_idle.shape[1]
    affected = int((counts > TOLERATED_IDLE_FRACTION * total).sum())
    if not affected:
        return None
    worst = {"layer": layers[int(counts.argmax())], "count": int(counts.max()), "total": total}
    return Reason.of("note_idle_experts", **worst, first=first, last=last, affected=affected, layers=len(layers))


class ExpertLoad:
    """Counts each expert's tokens, and finds the experts that are idle in two consecutive windows."""

    def __init__(self) -> None:
        self._layers: Sequence[int] = ()
        self._tokens: NDArray[np.float64] | None = None
        self._steps = 0
        self._was_idle: NDArray[np.bool_] | None = None
        self._earlier_steps = 0
        self._has_warned = False

    def add(self, layers: Sequence[int], tokens: NDArray[np.float32]) -> None:
        """Add a micro-batch's tokens, which have a row for each of `layers` and a column for each expert."""
        self._layers = layers
        self._tokens = tokens.astype(np.float64) if self._tokens is None else self._tokens + tokens

    def end_step(self, step: int, steps_total: int) -> Reason | None:
        """Count a completed step, and return a warning the first time that experts have stayed idle."""
        if self._tokens is None or self._has_warned:
            return None
        self._steps += 1
        if self._steps < count_window_steps(steps_total) or self._tokens.mean() < MIN_MEAN_TOKENS:
            return None
        is_idle = self._tokens < IDLE_SHARE * self._tokens.mean(1, keepdims=True)
        first = step + 1 - self._steps - self._earlier_steps
        warning = None
        if self._was_idle is not None:
            warning = explain_idle_experts(is_idle & self._was_idle, self._layers, first, step)
        self._has_warned = warning is not None
        self._was_idle = is_idle
        self._earlier_steps = self._steps
        self._tokens = None
        self._steps = 0
        return warning
