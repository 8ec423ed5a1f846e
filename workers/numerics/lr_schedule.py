"""Learning rate schedules with linear warmup, as in transformers' `get_*_schedule_with_warmup`."""

import math
from collections.abc import Callable, Mapping
from numbers import Real

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason

DECAYS: Mapping[str, Callable[[float], float]] = {
    "cosine": lambda progress: (1 + math.cos(math.pi * progress)) / 2,
    "linear": lambda progress: 1 - progress,
    "constant": lambda progress: 1.0,
}


def compute_learning_rates(steps: int, peak: float, warmup: float, decay: str, floor: float) -> list[float]:
    """See Context.lr_schedule."""
    are_rates = _is_non_negative(peak) and _is_non_negative(floor)
    if not are_rates or floor > peak:
        raise ProgramError(Reason.of("schedule_rates", peak=repr(peak), floor=repr(floor)))
    is_fraction_or_count = _is_non_negative(warmup) and (warmup <= 1 or warmup % 1 == 0)
    if not is_fraction_or_count:
        raise ProgramError(Reason.of("schedule_warmup", value=repr(warmup)))
    if decay not in list(DECAYS):
        raise ProgramError(Reason.of("schedule_decay", value=repr(decay), names=", ".join(DECAYS)))
    # Warmup starts at rate 0, so a one-step job would train nothing if a fraction were rounded up to all steps.
    warmup_steps = min(math.ceil(warmup * steps), steps - 1) if warmup < 1 else int(warmup)
    rates = [peak * step / warmup_steps for step in range(min(warmup_steps, steps))]
    return rates + [
        floor + (peak - floor) * DECAYS[decay](step / (steps - warmup_steps)) for step in range(steps - warmup_steps)
    ]


def check_warmup(steps: int, warmup: float) -> list[Reason]:
    """Return a note if training ends before the learning rate reaches its peak."""
    return [Reason.of("schedule_long_warmup", warmup=int(warmup), steps=steps)] if warmup >= steps else []


def _is_non_negative(value: object) -> bool:
    return value is not True and isinstance(value, Real) and 0 <= float(value) < math.inf
