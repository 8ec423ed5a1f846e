"""The exponential moving average (EMA) of the weights: its decay, and its tensors in the state and in checkpoints.

The rule is that of timm's ModelEmaV3. The average starts at the initial weights, and each applied update moves it by
(1 - decay) × (weights - average). workers/compute/optimizers/averaging.py does the arithmetic.
"""

from collections.abc import Callable, Collection, Mapping
from numbers import Real
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason

Decay = float | Callable[[int], float]
"""A constant, or a function of the number of applied updates."""
AVERAGE_PREFIX = "ema/"
"""What precedes a weight's key in the key of its average."""
DECAY_KEY = "ema_decay"
"""The latest update's decay, in the metadata of checkpoints and exports. Jobs without an average omit it."""
MAX_INITIAL_SHARE = 0.1
"""A job gets a warning if the initial weights make up more of its final average."""


def check_decay(decay: object) -> None:
    """Raise ProgramError unless this is a valid `Program.ema_decay`. A function's values are checked when used."""
    is_valid = decay is None or callable(decay) or _is_decay(decay)
    if not is_valid:
        raise ProgramError(Reason.of("ema_decay_invalid", value=repr(decay)[:60]))


def compute_decay(decay: Decay, updates: int) -> float:
    """Return the decay of an update, counted from 1. Raises ProgramError."""
    if not callable(decay):
        return float(decay)
    value = decay(updates)
    if not _is_decay(value):
        raise ProgramError(Reason.of("ema_decay_result", updates=updates, value=repr(value)[:60]))
    # A function with state or random numbers would give a restarted rank other values.
    if (repeated := decay(updates)) != value:
        raise ProgramError(Reason.of("ema_decay_varies", updates=updates, first=str(value), second=str(repeated)))
    return float(value)


def _is_decay(value: object) -> bool:
    return not isinstance(value, bool) and isinstance(value, Real) and 0 <= float(value) < 1


def find_averages(head: Mapping[str, Any], keys: Collection[str]) -> dict[str, str]:
    """Return the key of each weight's average, given a checkpoint's metadata and the keys of its tensors."""
    if DECAY_KEY not in head:
        return {}
    return {key: AVERAGE_PREFIX + key for key in keys if AVERAGE_PREFIX + key in keys}


def describe_average(decay: Decay | None, steps: int) -> list[Reason]:
    """Return the notes for a job of `steps` steps. Raises ProgramError if the first update's decay is invalid."""
    if decay is None:
        return []
    first = compute_decay(decay, 1)
    notes = [Reason.of("ema_in_use")]
    initial_share = 0.0 if callable(decay) else first**steps
    if initial_share > MAX_INITIAL_SHARE:
        notes.append(Reason.of("ema_lags", decay=str(first), steps=steps, percent=round(100 * initial_share)))
    return notes


def describe_decay_change(head: Mapping[str, Any], decay: float | None) -> list[Reason]:
    """Return a note if a loaded checkpoint is another job's, and its latest update had another decay than `decay`."""
    stored = head.get(DECAY_KEY)
    if "source" not in head or stored == decay:
        return []
    if stored is None:
        return [Reason.of("ema_added", job=head["source"])]
    if decay is None:
        return [Reason.of("ema_removed", job=head["source"])]
    return [Reason.of("ema_decay_changed", job=head["source"], theirs=str(stored), mine=str(decay))]
