"""Detection of non-finite steps and spikes, and the decisions of `on_anomaly`, as pure functions of reduced values."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec
from msgspec.structs import replace

from workers.common.messages.reason import Reason
from workers.common.wire.protocol import AnomalyPolicy

MIN_HISTORY = 10
"""Spikes are detected once this many steps, or a whole window, have been applied."""


class History(msgspec.Struct, frozen=True, omit_defaults=True):
    """What earlier steps contribute to a decision. It is replicated and checkpointed with the weights."""

    losses: tuple[float, ...] = ()
    norms: tuple[float, ...] = ()
    restore_points: tuple[int, ...] = ()
    """The steps of the last two checkpoints that were saved for rollbacks."""
    dropped: tuple[tuple[int, int], ...] = ()
    """Each step that was not applied, and the step whose state the job kept."""
    inherited: int = 0
    """The number of those that belong to the job in `start_from`."""
    audited: int = 0
    """The step of the latest state that passed an audit."""

    def start_job(self, step: int) -> "History":
        """Return the history of a new job that starts from this one's checkpoint."""
        return replace(self, restore_points=(), inherited=len(self.dropped), audited=step)

    def list_pinned(self, policy: AnomalyPolicy, *, is_audited: bool) -> list[int]:
        """Return the steps to which the job, or a replay of it, may return."""
        returns = [kept for _, kept in self.dropped[self.inherited :] if policy.action == "rollback"]
        return sorted({*self.restore_points, *returns, *[self.audited] * is_audited})


@dataclass(frozen=True, slots=True)
class Reading:
    """The reduced values of one step."""

    step: int
    loss: float
    norm: float | None
    has_finite_gradients: bool
    has_finite_buffers: bool = True


@dataclass(frozen=True, slots=True)
class Anomaly:
    """A step that must not be applied."""

    step: int
    subject: Literal["loss", "gradient"]
    why: Reason
    action: str
    kept: int
    """The step whose weights and optimizer state the job continues with."""

    def describe(self, samples: str, policy: AnomalyPolicy) -> Reason:
        """Return the event or the failure."""
        facts = {"step": self.step, "why": self.why, "samples": samples}
        if self.action == "skip":
            return Reason.of("anomaly_skipped", **facts)
        if self.action == "rollback":
            return Reason.of("anomaly_rolled_back", **facts, kept=self.kept, first=self.kept + 1)
        if policy.action == "fail":
            return Reason.of("anomaly_failed", **facts, kept=self.kept)
        return Reason.of("anomaly_budget_spent", **facts, kept=self.kept, budget=policy.budget)


def find_anomaly(history: History, policy: AnomalyPolicy, reading: Reading) -> Anomaly | None:
    """Return the decision on a bad step, or None for a normal one."""
    if (found := _find_symptom(history, policy, reading)) is None:
        return None
    action = policy.action if len(history.dropped) - history.inherited < policy.budget else "fail"
    kept = history.restore_points[0] if action == "rollback" else reading.step - 1
    return Anomaly(reading.step, *found, action, kept)


def _find_symptom(
    history: History, policy: AnomalyPolicy, reading: Reading
) -> tuple[Literal["loss", "gradient"], Reason] | None:
    if not math.isfinite(reading.loss):
        return "loss", Reason.of("anomaly_loss", value=reading.loss)
    if not reading.has_finite_buffers:
        return "gradient", Reason.of("anomaly_buffer")
    if not reading.has_finite_gradients:
        return "gradient", Reason.of("anomaly_gradient")
    if policy.action == "fail" or len(history.losses) < min(MIN_HISTORY, policy.window):
        return None
    if reading.loss > (limit := _compute_limit(history.losses, policy.loss_factor)):
        return "loss", Reason.of("anomaly_loss_spike", value=f"{reading.loss:.4g}", limit=f"{limit:.4g}")
    if reading.norm is not None and reading.norm > (limit := _compute_limit(history.norms, policy.gradient_factor)):
        return "gradient", Reason.of("anomaly_gradient_spike", value=f"{reading.norm:.4g}", limit=f"{limit:.4g}")
    return None


def _compute_limit(values: Sequence[float], factor: float) -> float:
    """Return `factor` times the largest value, in a form that also suits negative losses."""
    magnitude = max(map(abs, values), default=0.0)
    return max(values) + (factor - 1) * magnitude if factor and magnitude else math.inf


def add_step(history: History, policy: AnomalyPolicy, reading: Reading, anomaly: Anomaly | None) -> History:
    """Return the history after a step."""
    if anomaly is not None:
        history = replace(history, dropped=(*history.dropped, (anomaly.step, anomaly.kept)))
        # The restored weights may have a higher loss than the recent steps.
        restored = replace(history, losses=(), norms=(), restore_points=(anomaly.kept,))
        return restored if anomaly.action == "rollback" else history
    if policy.action == "fail" or reading.norm is None:
        return history
    recent = slice(-policy.window, None)
    return replace(
        history, losses=(*history.losses, reading.loss)[recent], norms=(*history.norms, reading.norm)[recent]
    )


def add_restore_point(history: History, policy: AnomalyPolicy, step: int) -> History:
    """Return the history with `step` as its latest restore point, if one is due."""
    points = history.restore_points
    is_due = policy.action == "rollback" and step not in points and (not points or step % policy.rollback_steps == 0)
    return replace(history, restore_points=(*points[-1:], step)) if is_due else history
