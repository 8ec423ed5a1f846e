"""Detection of non-finite steps, overflows and spikes, and the decisions of `on_anomaly`.

All are pure functions of reduced values, so every rank decides alike.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Literal

import msgspec
import numpy as np
from msgspec.structs import replace

from workers.common.messages.reason import Reason
from workers.common.wire.protocol import AnomalyPolicy
from workers.common.wire.reports import StepCounts
from workers.numerics.state import Array

MIN_HISTORY = 10
"""Spikes are detected once this many steps, or a whole window, have been applied."""
MAX_EXCESS_OVERFLOWS = 20
"""A job fails once overflows outnumber applied steps by this many, at a loss scale that cannot fall."""
Subject = Literal["loss", "gradient", "input"]


class History(msgspec.Struct, frozen=True, omit_defaults=True):
    """What earlier steps contribute to a decision. It is replicated and checkpointed with the weights."""

    losses: tuple[float, ...] = ()
    norms: tuple[float, ...] = ()
    restore_points: tuple[int, ...] = ()
    """The steps of the last two checkpoints that were saved for rollbacks."""
    dropped: tuple[tuple[int, int], ...] = ()
    """Each bad step, and the step whose state the job kept."""
    inherited: int = 0
    """The number of entries in `dropped` that belong to the job in `start_from`."""
    audited: int = 0
    """The step of the latest state that passed an audit."""
    start: StepCounts = StepCounts()
    """The steps of the job in `start_from`."""
    overflowed: int = 0
    """The number of steps that overflowed under a loss scale, without those that a rollback discarded."""
    overflowed_at: tuple[tuple[int, int], ...] = ()
    """Each restore point, and the value of `overflowed` at it."""
    excess_overflows: int = 0
    """Rises with each overflow at a loss scale that cannot fall, and falls with each applied step."""
    masked_columns: tuple[int, ...] = ()
    """The sample columns that were non-finite in an applied step, such as attention masks and missing values."""

    def start_job(self, step: int) -> "History":
        """Return the history of a new job that starts from this one's checkpoint."""
        return replace(
            self,
            restore_points=(),
            inherited=len(self.dropped),
            audited=step,
            start=self.count_steps(step),
            overflowed_at=(),
            excess_overflows=0,
        )

    def list_pinned(self, policy: AnomalyPolicy, *, is_audited: bool) -> list[int]:
        """Return the steps to which the job, or a replay of it, may return."""
        steps = set(self.restore_points)
        if policy.action == "rollback":
            steps.update(restore_step for _, restore_step in self.dropped[self.inherited :])
        if is_audited:
            steps.add(self.audited)
        return sorted(steps)

    def count_steps(self, step: int) -> StepCounts:
        """Return what became of the first `step` steps."""
        discarded = _count_discarded(self.dropped)
        skipped = len(self.dropped)
        return StepCounts(step - discarded - self.overflowed, skipped, self.overflowed, discarded - skipped)

    def is_recovering(self, step: int) -> bool:
        """Return whether the job has not yet made up for the steps that a rollback discarded."""
        for bad, restore_step in self.dropped:
            discarded = bad - restore_step  # 1 for a skipped step
            if discarded > 1 and bad <= step < bad + discarded:
                return True
        return False


def _count_discarded(dropped: Sequence[tuple[int, int]]) -> int:
    """Return the number of steps between each kept state and its bad step. These ranges may be nested."""
    count = 0
    earliest = math.inf
    for bad, restore_step in reversed(dropped):
        if bad <= earliest:
            count += bad - restore_step
            earliest = restore_step
    return count


@dataclass(frozen=True, slots=True)
class LossScaleReading:
    """The job's loss scale in one step."""

    value: float
    is_dynamic: bool
    can_fall: bool


@dataclass(frozen=True, slots=True)
class StepReading:
    """The reduced values of one step."""

    step: int
    loss: float
    norm: float | None
    has_finite_gradients: bool
    has_finite_buffers: bool = True
    non_finite_columns: frozenset[int] = frozenset()
    fill: float = 1.0
    """The step's samples as a fraction of a full step's. It is less at the end of an epoch."""
    scale: LossScaleReading | None = None

    @property
    def is_finite(self) -> bool:
        """Whether the loss, the gradients and the buffers are finite."""
        return math.isfinite(self.loss) and self.has_finite_gradients and self.has_finite_buffers


@dataclass(frozen=True, slots=True)
class Anomaly:
    """A step that must not be applied."""

    step: int
    subject: Subject
    why: Reason
    action: str
    restore_step: int
    """The step whose weights and optimizer state the job continues with."""
    remedy: Reason | None = None
    """Why the job fails although `on_anomaly` is not the cause, and what to change."""

    def describe(self, samples: str, policy: AnomalyPolicy) -> Reason:
        """Return the event or the failure."""
        facts = {"step": self.step, "why": self.why, "samples": samples}
        if self.action == "skip":
            return Reason.of("anomaly_skipped", **facts)
        if self.action == "rollback":
            return Reason.of("anomaly_rolled_back", **facts, kept=self.restore_step, first=self.restore_step + 1)
        if self.remedy is not None:
            return Reason.of("anomaly_ends_job", **facts, kept=self.restore_step, remedy=self.remedy)
        if policy.action == "fail":
            return Reason.of("anomaly_failed", **facts, kept=self.restore_step)
        return Reason.of("anomaly_budget_spent", **facts, kept=self.restore_step, budget=policy.budget)


def find_anomaly(history: History, policy: AnomalyPolicy, reading: StepReading, steps_total: int) -> Anomaly | None:
    """Return the decision on a bad step, or None for a normal one or an overflow that the loss scale handles."""
    if is_overflow(history, reading):
        return _limit_overflows(history, reading)
    found = _find_non_finite(history, reading) or _find_spike(history, policy, reading)
    if found is None:
        return None
    has_budget = len(history.dropped) - history.inherited < policy.budget
    action = policy.action if has_budget else "fail"
    anomaly = Anomaly(reading.step, *found, action, reading.step - 1)
    return _plan_rollback(history, anomaly, steps_total) if anomaly.action == "rollback" else anomaly


def list_non_finite(columns: Sequence[Array], compute: str, loss: float) -> tuple[int, ...]:
    """Return the sample columns with a non-finite value, or with one too large for fp16 if the loss is not finite."""
    is_cast = compute == "fp16" and not math.isfinite(loss)
    limit = float(np.finfo(np.float16 if is_cast else np.float64).max)
    floats = {index: column for index, column in enumerate(columns) if column.dtype.kind == "f" and column.size}
    # A NaN fails the comparison too.
    return tuple(index for index, column in floats.items() if not float(np.abs(column).max()) <= limit)


def is_overflow(history: History, reading: StepReading) -> bool:
    """Return whether a non-finite step is attributed to the loss scale, which then skips its update."""
    if reading.scale is None or reading.is_finite or _blames_input(history, reading):
        return False
    if not math.isfinite(reading.loss):
        return reading.scale.can_fall
    return reading.has_finite_buffers


def _blames_input(history: History, reading: StepReading) -> bool:
    """Return whether a non-finite input explains a non-finite step.

    An activation may hide it from the loss. That looks like an overflow in a program that masks such values, so it
    counts only once the job has shown which columns have them in normal steps.
    """
    if reading.non_finite_columns.issubset(history.masked_columns):
        return False
    has_trained = history.count_steps(reading.step - 1).applied > 0
    return has_trained or not math.isfinite(reading.loss)


def _limit_overflows(history: History, reading: StepReading) -> Anomaly | None:
    """Fail a job that keeps overflowing at a loss scale that cannot fall."""
    scale = reading.scale
    if scale is None or scale.can_fall:
        return None
    if history.excess_overflows + 1 < MAX_EXCESS_OVERFLOWS:
        return None
    remedy = Reason.of("overflow_minimum" if scale.is_dynamic else "overflow_static", scale=f"{scale.value:g}")
    return Anomaly(reading.step, "gradient", Reason.of("anomaly_gradient"), "fail", reading.step - 1, remedy)


def _plan_rollback(history: History, anomaly: Anomaly, steps_total: int) -> Anomaly:
    """Return to the earlier restore point, or fail if rollbacks would then have discarded most of the job."""
    restore_step = history.restore_points[0]
    discarded = _count_discarded((*history.dropped[history.inherited :], (anomaly.step, restore_step)))
    steps = steps_total - history.start.total
    if 2 * discarded <= steps:
        return Anomaly(anomaly.step, anomaly.subject, anomaly.why, "rollback", restore_step)
    remedy = Reason.of("rollback_too_long", target=restore_step, discarded=discarded, steps=steps)
    return Anomaly(anomaly.step, anomaly.subject, anomaly.why, "fail", anomaly.restore_step, remedy)


def _find_non_finite(history: History, reading: StepReading) -> tuple[Subject, Reason] | None:
    if reading.is_finite:
        return None
    if _blames_input(history, reading):
        return "input", Reason.of("anomaly_input")
    if not math.isfinite(reading.loss):
        return "loss", Reason.of("anomaly_loss", value=reading.loss)
    return "gradient", Reason.of("anomaly_gradient" if reading.has_finite_buffers else "anomaly_buffer")


def _find_spike(history: History, policy: AnomalyPolicy, reading: StepReading) -> tuple[Subject, Reason] | None:
    if policy.action == "fail" or len(history.losses) < min(MIN_HISTORY, policy.window):
        return None
    limit = _compute_limit(history.losses, policy.loss_factor, reading.fill)
    if reading.loss > limit:
        return "loss", Reason.of("anomaly_loss_spike", value=f"{reading.loss:.4g}", limit=f"{limit:.4g}")
    limit = _compute_limit(history.norms, policy.gradient_factor, reading.fill)
    if reading.norm is not None and reading.norm > limit:
        return "gradient", Reason.of("anomaly_gradient_spike", value=f"{reading.norm:.4g}", limit=f"{limit:.4g}")
    return None


def _compute_limit(values: Sequence[float], factor: float, fill: float) -> float:
    """Return `factor` times the largest value, in a form that also suits negative losses.

    The mean of few samples varies more. A short step is therefore a spike only if it would still be one after being
    filled with typical samples.
    """
    magnitude = max(map(abs, values), default=0.0)
    if not (factor and magnitude):
        return math.inf
    limit = max(values) + (factor - 1) * magnitude
    if fill == 1:
        return limit
    typical = median(values)
    return typical + (limit - typical) / fill


def add_step(history: History, policy: AnomalyPolicy, reading: StepReading, anomaly: Anomaly | None) -> History:
    """Return the history after a step."""
    if anomaly is not None:
        return _add_anomaly(history, anomaly)
    if reading.scale is not None and is_overflow(history, reading):
        excess = history.excess_overflows if reading.scale.can_fall else history.excess_overflows + 1
        return replace(history, overflowed=history.overflowed + 1, excess_overflows=excess)
    masked = tuple(sorted(reading.non_finite_columns.union(history.masked_columns)))
    history = replace(history, excess_overflows=max(0, history.excess_overflows - 1), masked_columns=masked)
    if policy.action == "fail" or reading.norm is None:
        return history
    recent = slice(-policy.window, None)
    return replace(
        history, losses=(*history.losses, reading.loss)[recent], norms=(*history.norms, reading.norm)[recent]
    )


def _add_anomaly(history: History, anomaly: Anomaly) -> History:
    history = replace(history, dropped=(*history.dropped, (anomaly.step, anomaly.restore_step)))
    if anomaly.action != "rollback":
        return history
    overflowed = dict(history.overflowed_at).get(anomaly.restore_step, 0)
    # The restored weights may have a higher loss than the recent steps.
    return replace(history, losses=(), norms=(), restore_points=(anomaly.restore_step,), overflowed=overflowed)


def add_restore_point(history: History, policy: AnomalyPolicy, step: int) -> History:
    """Return the history with `step` as its latest restore point, if one is due."""
    points = history.restore_points
    if policy.action != "rollback" or step in points:
        return history
    is_due = not points or step % policy.rollback_steps == 0
    if not is_due:
        return history
    earlier = [pair for pair in history.overflowed_at if pair[0] in points[-1:]]
    return replace(history, restore_points=(*points[-1:], step), overflowed_at=(*earlier, (step, history.overflowed)))


def warn_of_long_rollbacks(history: History, policy: AnomalyPolicy, steps_total: int) -> tuple[Reason, ...]:
    """Return a warning if a single rollback can discard most of the job, and so fail it."""
    steps = steps_total - history.start.total
    longest = min(2 * policy.rollback_steps, steps)
    if policy.action != "rollback" or 2 * longest <= steps:
        return ()
    return (Reason.of("rollback_may_fail", longest=longest, steps=steps, most=max(1, steps // 4)),)


def find_missing_update(history: History, step: int) -> Reason | None:
    """Return why a job that ends at `step` must fail, if it has run steps and applied none."""
    counts = history.count_steps(step)
    if step == history.start.total or counts.applied > history.start.applied:
        return None
    overflowed = counts.overflowed - history.start.overflowed
    steps = step - history.start.total
    if overflowed:
        return Reason.of("no_update_overflows", steps=steps, overflowed=overflowed)
    return Reason.of("no_update", steps=steps)
