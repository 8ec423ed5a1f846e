"""Monitoring of the step in progress: its fingerprint, and whether it is applied. Nothing here communicates."""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from statistics import median
from typing import TYPE_CHECKING

from msgspec.structs import replace

from workers.collectives.gather import number_distinct
from workers.common.messages.reason import Reason
from workers.common.wire.fingerprints import Fingerprint, FingerprintSchema, RankAssignment, pack_digests
from workers.common.wire.headers import Header
from workers.common.wire.protocol import AnomalyPolicy
from workers.common.wire.reports import StepCounts
from workers.numerics.clipping import compute_norm
from workers.numerics.digests import add_digests
from workers.numerics.policies.anomalies import (
    Anomaly,
    History,
    LossScaleReading,
    StepReading,
    add_restore_point,
    add_step,
    describe_new_level,
    find_anomaly,
    plan_control,
)
from workers.numerics.policies.reward_health import RewardHistory
from workers.numerics.records import NO_RECORDS, StepRecords
from workers.numerics.update_stats import UpdateStats
from workers.rank.membership.tensor_names import GenerationTensors

if TYPE_CHECKING:  # it imports MindSpore
    from workers.compute.engine.model import Model


class StepMonitor:
    """Checks each step for anomalies. It outlives generations, because the next one may have to complete the step."""

    def __init__(self, policy: AnomalyPolicy, steps_total: int, full_step: int, phase_starts: Sequence[int]) -> None:
        """`full_step` is the samples of each step but an epoch's last. `phase_starts` is sorted, and begins with 0."""
        self.policy = policy
        self.history = History()
        self._steps_total = steps_total
        self._full_step = full_step
        self._phase_starts = phase_starts
        self.control_loss: float | None = None
        """The loss of the control batch of the step in progress, if it has one."""
        self.rewards: RewardHistory | None = None
        """The history of the rewards with the step in progress, if the job has any."""
        self.anomaly: Anomaly | None = None
        self.new_level: Reason | None = None
        """The event of a checked step that is applied after lasting spikes."""
        self.samples = ""
        """The samples that caused the anomaly, once they are known."""
        self.initial_weights: int | None = None
        """This rank's part of the digest of the weights, in a generation that starts the job."""
        self._reading: StepReading | None = None
        self._headers: tuple[Header, ...] = ()
        self.records = NO_RECORDS
        """The micro-batches of all members in the step in progress."""
        self._tensors: GenerationTensors | None = None
        self._is_first_step = False
        """Whether the step is the first of its generation."""

    def annotate_header(self, header: Header, digests: Mapping[str, int]) -> Header:
        """Add this rank's part of the fingerprint to the header of an all-reduce."""
        initial = self.initial_weights if header.step == 0 else None
        return replace(header, contribution=add_digests(digests.values()), initial_weights=initial)

    def begin(self, tensors: GenerationTensors, headers: tuple[Header, ...], records: StepRecords) -> None:
        """Start to monitor a step, given the headers and the micro-batch records of its all-reduce."""
        self._is_first_step = tensors is not self._tensors
        self._tensors = tensors
        self._headers = headers
        self.records = records
        self.samples = ""

    def plan_control(self, step: int) -> int | None:
        """Return the earlier step whose batch must be recomputed before `step` is checked, or None."""
        return plan_control(self.history, self.policy, step, self._find_phase_start(step), self._steps_total)

    def _find_phase_start(self, step: int) -> int:
        return self._phase_starts[bisect_left(self._phase_starts, step) - 1]

    def check(self, step: int, stats: UpdateStats, model: "Model") -> Anomaly | None:
        """Return the step's anomaly, if any. An overflow that the loss scale handles does not count as one."""
        model.set_min_scale(self.records.weights)
        norm = math.nan if stats.squares is None else compute_norm(stats.squares, model.loss_scale)
        has_finite_gradients = stats.is_finite and (model.scaler is None or not stats.overflows)
        self._reading = StepReading(
            step,
            self.records.mean_loss,
            norm if math.isfinite(norm) else None,
            has_finite_gradients,
            has_finite_buffers=stats.is_finite or stats.has_non_finite_gradient,
            non_finite_columns=self.records.non_finite_columns,
            fill=self.records.samples / self._full_step,
            scale=_read_scale(model),
            phase_start=self._find_phase_start(step),
            control_loss=self.control_loss,
            may_skip_loss=model.supervisor is not None,
        )
        self.anomaly = find_anomaly(self.history, self.policy, self._reading, self._steps_total)
        self.new_level = None if self.anomaly else describe_new_level(self.history, self.policy, self._reading)
        return self.anomaly

    def describe_anomaly(self) -> Reason:
        """Return the event of the checked step."""
        assert self.anomaly is not None
        return self.anomaly.describe(self.samples or Reason.of("anomaly_samples_unknown"), self.policy)

    def end(self) -> dict[str, float]:
        """Add the checked step to the history. Return the counts of unapplied steps that it changes, as metrics."""
        assert self._reading is not None, "the step has been checked"
        previous = self.history
        self.history = add_step(replace(previous, rewards=self.rewards), self.policy, self._reading, self.anomaly)
        is_applied = self.anomaly is None and self.history.overflowed == previous.overflowed
        if is_applied:  # counting would scan all earlier bad steps
            return {}
        before = previous.count_steps(self._reading.step - 1).metrics
        after = self.history.count_steps(self._reading.step).metrics
        return {name: count for name, count in after.items() if count != before[name]}

    def count_steps(self, step: int) -> StepCounts:
        """Return how many of the steps up to `step` were applied, and why the others were not."""
        return self.history.count_steps(step)

    def get_start_step(self) -> int:
        """Return the number of steps that the job in `start_from` has run."""
        return self.history.start.total

    def get_audited_step(self) -> int:
        """Return the latest step that has passed an audit."""
        return self.history.audited

    def mark_audited(self, step: int) -> None:
        """Note that a step has passed its audit."""
        self.history = replace(self.history, audited=step)

    def schedule_restore_point(self, step: int) -> None:
        """Make a step a restore point if one is due."""
        self.history = add_restore_point(self.history, self.policy, step)

    def is_restore_point(self, step: int) -> bool:
        """Return whether a rollback may return to a step."""
        return step in self.history.restore_points

    def is_recovering(self, step: int) -> bool:
        """Return whether the job has not yet made up for the steps that a rollback discarded."""
        return self.history.is_recovering(step)

    def compute_median_loss(self) -> float:
        """Return the median of the recent losses, or 0."""
        return median(self.history.losses or [0.0])

    def get_masked_columns(self) -> set[int]:
        """Return the sample columns whose non-finite values have done no harm."""
        return set(self.history.masked_columns)

    def report_counts(self, step: int) -> dict[str, float]:
        """Return the nonzero counts of unapplied steps, as metrics."""
        return {name: count for name, count in self.history.count_steps(step).metrics.items() if count}

    def take_fingerprint(self, stats: UpdateStats, model: "Model") -> Fingerprint:
        """Return the step's fingerprint."""
        losses = self.records.pack_mean_losses()
        contributions = pack_digests([header.contribution for header in self._headers])
        schema = self._build_schema() if self._is_first_step else None
        digests = stats.blocks
        is_from_device = model.device_gradients is not None
        return Fingerprint(add_digests(digests), losses, pack_digests(digests), contributions, schema, is_from_device)

    def _build_schema(self) -> FingerprintSchema:
        assert self._tensors is not None, "the step has begun"
        plan = self._tensors.plan
        partitions, indices = number_distinct(self._tensors.slots)
        members = zip(plan.members, indices, strict=True)
        ranks = tuple(RankAssignment(each.host, each.begin, each.end, index) for each, index in members)
        weights = [header.initial_weights for header in self._headers if header.initial_weights is not None]
        initial = add_digests(weights) if weights else None
        return FingerprintSchema(plan.generation, self._tensors.table.order.blocks, ranks, partitions, initial)


def _read_scale(model: "Model") -> LossScaleReading | None:
    if model.scaler is None:
        return None
    return LossScaleReading(model.metrics()["loss_scale"], model.scaler.follows, model.may_overflow())
