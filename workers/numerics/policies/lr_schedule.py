"""Learning rate schedules with linear warmup, as in transformers' `get_scheduler`, and the check of what remains.

Ranks check the remaining rates after they load the state, because every way to start or continue a job passes there.
Schedule cells are not called, because they may have side effects.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from numbers import Real

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason

Cosine = Callable[[float], float]
DECAYS: Mapping[str, Callable[[float, Cosine], float]] = {
    "cosine": lambda progress, cos: (1 + cos(math.pi * progress)) / 2,
    "linear": lambda progress, _: 1 - progress,
    "constant": lambda *_: 1.0,
    "wsd": lambda *_: 1.0,  # its decay is the cooldown
}
DECAYING = ("cosine", "linear")
MAX_TAIL_SHARE = 0.01
"""The share of a job's updates that may follow the end of its schedule without a note."""


@dataclass(frozen=True)
class Schedule:
    """See Context.lr_schedule. A cooldown changes no rate before its first step. Raises ProgramError."""

    steps: int
    peak: float
    warmup: float = 0
    decay: str = "cosine"
    floor: float = 0.0
    cooldown: float = 0
    decay_steps: int | None = None
    cooldown_floor: float | None = None
    cos: Cosine = math.cos

    def __post_init__(self) -> None:
        _check_arguments(self.peak, self.warmup, self.decay, self.floor)
        if not _is_fraction_or_count(self.cooldown):
            raise ProgramError(Reason.of("schedule_cooldown", value=repr(self.cooldown)))
        _check_count("steps", self.steps)
        if self.decay_steps is not None:
            _check_count("decay_steps", self.decay_steps)
        floor = self.cooldown_floor
        is_valid_floor = floor is None or (_is_non_negative(floor) and floor <= self.peak)
        if not is_valid_floor:
            raise ProgramError(Reason.of("schedule_cooldown_floor", value=repr(floor), peak=repr(self.peak)))

    @cached_property
    def warmup_steps(self) -> int:
        """The length of the warmup."""
        return count_warmup_steps(self.steps, self.warmup)

    @cached_property
    def cooldown_steps(self) -> int:
        """The length of the cooldown."""
        return count_cooldown_steps(self.steps, self.warmup, self.cooldown)

    @property
    def cooldown_start(self) -> int:
        """The number of updates before the cooldown."""
        return self.steps - self.cooldown_steps

    @property
    def final_rate(self) -> float:
        """The rate after the decay and the cooldown."""
        return self.floor if self.cooldown_floor is None or not self.cooldown_steps else self.cooldown_floor

    @property
    def end(self) -> int | None:
        """The number of updates after which the rate stays at `final_rate`. None if it stays at the peak."""
        decay_end = self.warmup_steps + self._decay_span if self.decay in DECAYING else None
        if not self.cooldown_steps:
            return decay_end
        has_decayed = decay_end is not None and decay_end <= self.cooldown_start
        return decay_end if has_decayed and self.final_rate == self.floor else self.steps

    @property
    def zero_from(self) -> int | None:
        """The number of updates after which the rate stays at 0, if it does."""
        return None if self.final_rate else self.end

    def list_notes(self, updates: int) -> list[Reason]:
        """Return notes on phases that cut each other short, and on a long time at a nonzero minimum."""
        notes = check_warmup(self.steps, self.warmup, self.cooldown)
        end = self.end
        if self.decay in DECAYING and (self.decay_steps or math.inf) <= self.warmup_steps < self.steps:
            notes.append(Reason.of("schedule_decay_in_warmup", step=self.decay_steps, warmup=self.warmup_steps))
        elif self.final_rate and end is not None and _is_long_tail(updates - end, updates):
            notes.append(Reason.of("branch_at_minimum", name=self.decay, step=end))
        return notes

    def compute_rate(self, step: int) -> float:
        """Return the rate of the update that follows `step` updates."""
        start = self.cooldown_start
        if step < start or not self.cooldown_steps:
            return self._compute_base_rate(step)
        factor = DECAYS["cosine"](min(1.0, (step - start) / self.cooldown_steps), self.cos)
        return self.final_rate + (self._compute_base_rate(start) - self.final_rate) * factor

    def _compute_base_rate(self, step: int) -> float:
        if step < self.warmup_steps:
            first = self.floor if self.decay == "wsd" else 0.0  # as in transformers
            return first + (self.peak - first) * step / self.warmup_steps
        progress = min(1.0, (step - self.warmup_steps) / self._decay_span)
        return self.floor + (self.peak - self.floor) * DECAYS[self.decay](progress, self.cos)

    @cached_property
    def _decay_span(self) -> int:
        return max(1, (self.decay_steps or self.steps) - self.warmup_steps)


@dataclass(frozen=True, slots=True)
class RemainingSchedule:
    """The updates of a job of `steps` steps that starts at `step`, when its optimizer has applied `updates`."""

    zero_from: int | None
    """The number of updates after which all rates stay at 0. None if they do not, or if they were never positive."""
    steps: int
    step: int = 0
    updates: int = 0

    @property
    def count(self) -> int:
        """The number of updates, if no further step is skipped."""
        return self.steps - self.step

    @property
    def zero_count(self) -> int:
        """The number of updates after the end of the schedule."""
        return 0 if self.zero_from is None else max(0, self.count - max(0, self.zero_from - self.updates))

    @property
    def is_exhausted(self) -> bool:
        """Whether the schedule ended before the job's start, except for a few rates that skipped steps left unused.

        A single update does not count, because many schedules reach 0 in their last step.
        """
        has_ended = self.zero_from is not None and self.zero_from <= self.step
        return has_ended and self.zero_count > max(1, self.count - self.zero_count)

    def describe(self) -> Reason:
        """Return how many updates have a rate of 0."""
        return Reason.of("schedule_at_zero", update=self.zero_from, count=self.zero_count, total=self.count)

    def list_notes(self) -> list[Reason]:
        """Return a warning if the schedule ends long before the job."""
        is_early = _is_long_tail(self.zero_count, self.count)
        return [Reason.of("schedule_ends_early", why=self.describe())] if is_early else []


def _is_long_tail(count: int, total: int) -> bool:
    return count > max(1, MAX_TAIL_SHARE * total)


def count_warmup_steps(steps: int, warmup: float) -> int:
    """Return the length of a warmup that is given in steps, or as a fraction of `steps`."""
    # Warmup starts at rate 0, so a one-step job would train nothing if a fraction were rounded up to all steps.
    return min(math.ceil(warmup * steps), steps - 1) if warmup < 1 else int(warmup)


def count_cooldown_steps(steps: int, warmup: float, cooldown: float) -> int:
    """Return the length of a cooldown that is given in steps or as a fraction. It does not start during the warmup."""
    return max(0, min(_convert_to_steps(steps, cooldown), steps - count_warmup_steps(steps, warmup)))


def check_warmup(steps: int, warmup: float, cooldown: float = 0) -> list[Reason]:
    """Return a note if training ends before the learning rate reaches its peak, or the warmup shortens the cooldown."""
    if warmup >= steps:
        return [Reason.of("schedule_long_warmup", warmup=int(warmup), steps=steps)]
    count = count_cooldown_steps(steps, warmup, cooldown)
    wanted = _convert_to_steps(steps, cooldown)
    return [Reason.of("schedule_long_cooldown", cooldown=wanted, count=count)] if count < wanted else []


def _convert_to_steps(steps: int, length: float) -> int:
    return math.ceil(length * steps) if length < 1 else int(length)


def _check_arguments(peak: float, warmup: float, decay: str, floor: float) -> None:
    are_rates = _is_non_negative(peak) and _is_non_negative(floor)
    if not are_rates or floor > peak:
        raise ProgramError(Reason.of("schedule_rates", peak=repr(peak), floor=repr(floor)))
    if not _is_fraction_or_count(warmup):
        raise ProgramError(Reason.of("schedule_warmup", value=repr(warmup)))
    if decay not in list(DECAYS):
        raise ProgramError(Reason.of("schedule_decay", value=repr(decay), names=", ".join(DECAYS)))


def _check_count(name: str, value: int) -> None:
    if not _is_fraction_or_count(value) or value < 1:
        raise ProgramError(Reason.of("schedule_steps", name=name, value=repr(value)))


def _is_fraction_or_count(value: float) -> bool:
    return _is_non_negative(value) and (value <= 1 or value % 1 == 0)


def _is_non_negative(value: object) -> bool:
    return value is not True and isinstance(value, Real) and 0 <= float(value) < math.inf
