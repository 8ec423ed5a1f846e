"""Detection of non-finite steps, overflows, spikes and divergence, and the decisions of `on_anomaly`.

All are pure functions of reduced values, so every rank decides alike. Harder data and damaged weights both raise the
loss for good. A control batch tells them apart: it is an earlier step's batch, recomputed with the current weights.

Spikes are measured against the window's maximum, because near convergence, losses often exceed a multiple of the
median. The default `loss_factor` is only 2, because even random tokens give a language model a loss of about 10, which
is less than three times a fine-tune's first losses.

A new phase of a mixture announces a change of the loss. The start of a branch does not, because a branch must decide as
its spec does from step 0.

A rollback never returns to a state that it has undone. After a rollback from step 250 to step 100, a bad step 320
restores step 100 again, not step 200.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Literal

import msgspec
import numpy as np
from msgspec.structs import replace

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import AnomalyPolicy
from workers.common.wire.reports import StepCounts
from workers.numerics.policies.reward_health import RewardHistory
from workers.numerics.state import Array

MIN_HISTORY = 10
"""Spikes are detected once this many steps, or a whole window, have been applied. A phase restarts this count."""
LASTING_STEPS = 10
"""This many spikes in twice as many steps are a lasting change, and so are this many dropped steps in a row."""
MAX_LOST_PROGRESS = 1 / 3
"""Weights that have lost no more than this fraction of the loss's decrease count as able to recover."""
MAX_EXCESS_OVERFLOWS = 20
"""A job fails once overflows outnumber applied steps by this many, at a loss scale that cannot fall."""
Subject = Literal["loss", "gradient", "input", "weights"]


class Level(msgspec.Struct, frozen=True):
    """An applied step, and the highest loss in the window that ended with it."""

    step: int
    loss: float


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
    spikes: tuple[int, ...] = ()
    """The recent steps that were skipped as spikes."""
    excused: int = 0
    """The number of this job's entries in `dropped` that do not count toward the budget."""
    first_loss: float | None = None
    """None if release 0.4.0 or earlier began the window."""
    lowest: Level | None = None
    """The lowest level since the data last changed, or since a rollback."""
    rewards: RewardHistory | None = None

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
            excused=0,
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
    phase_start: int = 0
    """The number of steps before the mixture's current phase."""
    control_loss: float | None = None
    """The loss of the batch that `plan_control` has chosen. NaN also if its gradient is not finite."""
    may_skip_loss: bool = False
    """Whether the update sees the loss, as a script's training cell does, and so decides on a non-finite one."""

    @property
    def is_finite(self) -> bool:
        """Whether the loss, the gradients and the buffers are finite."""
        return (
            (self.may_skip_loss or math.isfinite(self.loss)) and self.has_finite_gradients and self.has_finite_buffers
        )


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
        if self.subject == "weights":
            return Reason.of("anomaly_diverged", step=self.step, why=self.why, kept=self.restore_step)
        if self.action == "skip":
            return Reason.of(Code.ANOMALY_SKIPPED, **facts)
        if self.action == "rollback":
            return Reason.of(Code.ANOMALY_ROLLED_BACK, **facts, kept=self.restore_step, first=self.restore_step + 1)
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
    if (why := _find_divergence(history, policy, reading, is_bad=found is not None)) is not None:
        return Anomaly(reading.step, "weights", why, "fail", reading.step - 1)
    is_new_level = reading.is_finite and (_is_new_phase(reading.step, reading.phase_start) or _has_lasted(history))
    if found is None or is_new_level:
        return None
    spent = len(history.dropped) - history.inherited - history.excused
    has_budget = spent < policy.budget or _continues_spikes(history, reading)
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


def _is_new_phase(step: int, phase_start: int) -> bool:
    """Return whether the window still has too few steps of the mixture's phase to judge this one."""
    return phase_start > 0 and step - phase_start <= MIN_HISTORY


def _has_lasted(history: History) -> bool:
    return len(history.spikes) >= LASTING_STEPS


def _continues_spikes(history: History, reading: StepReading) -> bool:
    """Return whether a bad step is a spike that follows another, with which it shares one unit of the budget."""
    return reading.is_finite and reading.step - 1 in history.spikes


def plan_control(history: History, policy: AnomalyPolicy, step: int, phase_start: int, steps_total: int) -> int | None:
    """Return the earlier step whose batch must be recomputed before `step` is checked, or None."""
    if (level := _find_level_before_skips(history, policy, step)) is not None:
        is_last_chance = step == steps_total or _is_new_phase(step, phase_start)
        has_lasted = _has_lasted(history) or step - level.step > LASTING_STEPS
        # A job that is bad from its first step on has applied no update, but it may have another loss function.
        is_inherited = level.step == history.start.total
        return level.step if (has_lasted or is_last_chance) and not is_inherited else None
    level = _find_level_before_rise(history, policy, LASTING_STEPS if step == steps_total else policy.window)
    return None if level is None else level.step


def _find_level_before_skips(history: History, policy: AnomalyPolicy, step: int) -> Level | None:
    """Return the latest level if the steps before `step` were skipped, or if many recent ones were spikes."""
    if policy.action == "fail" or not history.losses:  # a rollback empties the window
        return None
    latest = find_last_kept(history, step)
    is_suspect = latest < step - 1 or _has_lasted(history)
    return Level(latest, max(history.losses)) if is_suspect and latest > 0 else None


def find_last_kept(history: History, step: int) -> int:
    """Return the last step before `step` that was neither skipped nor rolled back, or 0."""
    latest = step - 1
    for bad, restore_step in reversed(history.dropped):
        if bad < latest:
            break
        latest = min(latest, restore_step)
    return latest


def blames_weights(history: History, policy: AnomalyPolicy, control_loss: float) -> bool:
    """Return whether the batch of the last kept step would now be a bad step too."""
    return not math.isfinite(control_loss) or control_loss > _compute_limit(history.losses, policy.loss_factor, 1)


def _find_level_before_rise(history: History, policy: AnomalyPolicy, count: int) -> Level | None:
    """Return the lowest level if most of the last `count` losses are far above it, which takes no spike."""
    if policy.action == "fail" or history.lowest is None or history.first_loss is None:
        return None
    limit = _compute_divergence_limit(history, policy, history.lowest)
    has_risen = history.losses[-1] > limit and median(history.losses[-count:]) > limit
    return history.lowest if has_risen else None


def _compute_divergence_limit(history: History, policy: AnomalyPolicy, level: Level) -> float:
    """Return the loss above which training has lost a level. A loss near 0 may multiply without any harm."""
    progress = 0.0 if history.first_loss is None else history.first_loss - level.loss
    return max(_compute_limit([level.loss], policy.loss_factor, 1), level.loss + MAX_LOST_PROGRESS * progress)


def _find_divergence(history: History, policy: AnomalyPolicy, reading: StepReading, *, is_bad: bool) -> Reason | None:
    """Return how the control batch shows that the weights, and not the data, have raised the loss."""
    loss = reading.control_loss
    if loss is None:
        return None
    if (level := _find_level_before_skips(history, policy, reading.step)) is not None:
        limit = _compute_divergence_limit(history, policy, level) if is_bad else math.inf
    else:
        level = history.lowest
        assert level is not None, "a control batch was planned"
        limit = (level.loss + _compute_divergence_limit(history, policy, level)) / 2  # half of the rise
    if not math.isfinite(loss):
        return Reason.of("control_non_finite", step=level.step)
    if loss > limit:
        return Reason.of("control_loss_rose", step=level.step, value=f"{loss:.4g}", level=f"{level.loss:.4g}")
    return None


def describe_new_level(history: History, policy: AnomalyPolicy, reading: StepReading) -> Reason | None:
    """Return the event of a step without an anomaly, if it is a spike that is applied because spikes have lasted."""
    if not _has_lasted(history) or not reading.is_finite:
        return None
    spike = _find_spike(history, policy, reading)
    return spike and Reason.of(Code.ANOMALY_NEW_LEVEL, step=reading.step, why=spike[1], count=len(history.spikes))


def add_step(history: History, policy: AnomalyPolicy, reading: StepReading, anomaly: Anomaly | None) -> History:
    """Return the history after a step."""
    if anomaly is not None:
        history = _add_anomaly(history, reading, anomaly)
    elif reading.scale is not None and is_overflow(history, reading):
        excess = history.excess_overflows if reading.scale.can_fall else history.excess_overflows + 1
        history = replace(history, overflowed=history.overflowed + 1, excess_overflows=excess)
    else:
        history = _add_applied(history, policy, reading)
    return replace(history, spikes=tuple(step for step in history.spikes if reading.step - step < 2 * LASTING_STEPS))


def _add_applied(history: History, policy: AnomalyPolicy, reading: StepReading) -> History:
    masked = tuple(sorted(reading.non_finite_columns.union(history.masked_columns)))
    history = replace(history, excess_overflows=max(0, history.excess_overflows - 1), masked_columns=masked)
    if policy.action == "fail" or reading.norm is None:
        return history
    recent = slice(-policy.window, None)
    losses = (*history.losses, reading.loss)[recent]
    lowest = _select_lowest(history, policy, reading, Level(reading.step, max(losses)))
    if history.spikes and _find_spike(history, policy, reading):  # it is applied, so they began a new level
        charged = [step for step in history.spikes if step > history.start.total and step - 1 not in history.spikes]
        history = replace(history, spikes=(), excused=history.excused + len(charged))
    if not history.losses and history.first_loss is None:
        history = replace(history, first_loss=reading.loss)
    return replace(history, losses=losses, norms=(*history.norms, reading.norm)[recent], lowest=lowest)


def _select_lowest(history: History, policy: AnomalyPolicy, reading: StepReading, latest: Level) -> Level | None:
    """Return the level that a gradual rise is measured from, after an applied step."""
    lowest = history.lowest
    if lowest is None:
        return latest if len(history.losses) + 1 >= min(MIN_HISTORY, policy.window) else None
    is_outdated = lowest.step <= reading.phase_start or _has_harder_data(history, policy, reading)
    return latest if is_outdated or latest.loss < lowest.loss else lowest


def _has_harder_data(history: History, policy: AnomalyPolicy, reading: StepReading) -> bool:
    """Return whether an applied step ends a rise of the loss that the weights do not explain."""
    level = _find_level_before_skips(history, policy, reading.step)
    if level is None:
        return reading.control_loss is not None
    if _find_spike(history, policy, reading) is None:
        return False
    limit = (level.loss + _compute_limit([level.loss], policy.loss_factor, 1)) / 2  # half of the rise
    return reading.control_loss is None or reading.control_loss <= limit


def _add_anomaly(history: History, reading: StepReading, anomaly: Anomaly) -> History:
    history = replace(history, dropped=(*history.dropped, (anomaly.step, anomaly.restore_step)))
    if anomaly.action != "rollback":
        spikes = (*history.spikes, anomaly.step) if reading.is_finite else history.spikes
        return replace(history, spikes=spikes, excused=history.excused + _continues_spikes(history, reading))
    overflowed = dict(history.overflowed_at).get(anomaly.restore_step, 0)
    # The restored weights may have a higher loss than the recent steps.
    history = replace(history, losses=(), norms=(), spikes=(), lowest=None)
    return replace(history, restore_points=(anomaly.restore_step,), overflowed=overflowed)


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
