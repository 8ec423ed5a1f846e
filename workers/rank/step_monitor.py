"""Monitoring of the step in progress: its fingerprint, and whether it is applied. Nothing here communicates."""

import math
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from statistics import median
from typing import cast

from msgspec.structs import replace

from workers.common.messages.reason import Reason
from workers.common.wire.fingerprints import Fingerprint, FingerprintSchema, RankAssignment, pack_digests, pack_names
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import AnomalyPolicy, Plan
from workers.common.wire.reports import StepCounts
from workers.compute.device.arrays import DeviceArray
from workers.compute.device.statistics import digest_values
from workers.compute.engine.model import Model
from workers.compute.engine.step import UpdateStats
from workers.numerics.anomalies import (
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
from workers.numerics.clipping import compute_norm, overflows
from workers.numerics.digests import NON_FINITE, add_digests, digest_array, find_block
from workers.numerics.metrics import aggregate_metrics
from workers.numerics.state import State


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
        self.anomaly: Anomaly | None = None
        self.new_level: Reason | None = None
        """The event of a checked step that is applied after lasting spikes."""
        self.samples = ""
        """The samples that caused the anomaly, once they are known."""
        self._initial_weights: dict[str, int] = {}
        self._reading: StepReading | None = None
        self._headers: tuple[Header, ...] = ()
        self._records: tuple[MicroBatchRecord, ...] = ()
        self._plan: Plan | None = None

    def note_initial_weights(self, state: State, model: Model) -> None:
        """Hash the weights before step 1."""
        if model.device_gradients is None:
            self._initial_weights = {name: digest_array(state.read(name), name) for name in state.weights}
            return
        values = {name: cast(DeviceArray, model.transfer.get_value(name)) for name in state.weights}
        self._initial_weights = digest_values(values)

    def annotate_header(self, header: Header, plan: Plan, model: Model, digests: Mapping[str, int]) -> Header:
        """Add this rank's part of the fingerprint to the header of an all-reduce."""
        is_new_generation = plan is not self._plan
        slots = pack_names(model.gradient_slots) if is_new_generation else b""
        weights = self._initial_weights if header.step == 0 else {}
        return replace(header, contribution=add_digests(digests.values()), slots=slots, weights=weights)

    def begin(self, plan: Plan, headers: tuple[Header, ...], records: tuple[MicroBatchRecord, ...]) -> None:
        """Start to monitor a step, given the headers and the micro-batch records of its all-reduce."""
        self._plan = plan
        self._headers = headers
        self._records = records
        self.samples = ""

    def plan_control(self, step: int) -> int | None:
        """Return the earlier step whose batch must be recomputed before `step` is checked, or None."""
        return plan_control(self.history, self.policy, step, self._find_phase_start(step), self._steps_total)

    def _find_phase_start(self, step: int) -> int:
        return self._phase_starts[bisect_left(self._phase_starts, step) - 1]

    def check(self, step: int, stats: UpdateStats, model: Model) -> Anomaly | None:
        """Return the step's anomaly, if any. An overflow that the loss scale handles does not count as one."""
        model.set_min_scale(self._records)
        norm = compute_norm(stats.squares, model.loss_scale) if stats.squares else math.nan
        has_finite_gradients = stats.is_finite and (model.scaler is None or not overflows(stats.squares))
        self._reading = StepReading(
            step,
            aggregate_metrics(self._records)["loss"],
            norm if math.isfinite(norm) else None,
            has_finite_gradients,
            has_finite_buffers=stats.is_finite or NON_FINITE in stats.digests.values(),
            non_finite_columns=frozenset(column for record in self._records for column in record.non_finite_columns),
            fill=sum(record.samples for record in self._records) / self._full_step,
            scale=_read_scale(model),
            phase_start=self._find_phase_start(step),
            control_loss=self.control_loss,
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
        self.history = add_step(previous, self.policy, self._reading, self.anomaly)
        if self.history == previous:
            return {}
        before = previous.count_steps(self._reading.step - 1).metrics
        after = self.history.count_steps(self._reading.step).metrics
        return {name: count for name, count in after.items() if count != before[name]}

    def count_steps(self, step: int) -> StepCounts:
        """Return how many of the steps up to `step` were applied, and why the others were not."""
        return self.history.count_steps(step)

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
        """See History.is_recovering."""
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

    def take_fingerprint(self, stats: UpdateStats, model: Model) -> Fingerprint:
        """Return the step's fingerprint."""
        blocks: dict[str, int] = defaultdict(int)
        for name, digest in stats.digests.items():
            blocks[find_block(name)] += digest
        names = sorted(blocks)
        # Unlike `struct.pack`, `array` turns a loss that is too large for float32 into infinity.
        losses = array("f", [record.loss / (record.weight or 1) for record in self._records]).tobytes()
        contributions = pack_digests(header.contribution for header in self._headers)
        schema = self._build_schema(tuple(names)) if self._headers[0].slots else None
        digests = [blocks[name] for name in names]
        is_from_device = model.device_gradients is not None
        return Fingerprint(add_digests(digests), losses, pack_digests(digests), contributions, schema, is_from_device)

    def _build_schema(self, blocks: tuple[str, ...]) -> FingerprintSchema:
        assert self._plan is not None, "the step has begun"
        partitions = tuple(dict.fromkeys(header.slots for header in self._headers))
        members = zip(self._plan.members, self._headers, strict=True)
        ranks = tuple(
            RankAssignment(each.host, each.begin, each.end, partitions.index(header.slots)) for each, header in members
        )
        weights = {name: digest for header in self._headers for name, digest in header.weights.items()}
        is_complete = bool(weights) and self._plan.restore is not None
        initial = add_digests(weights.values()) if is_complete else None
        return FingerprintSchema(self._plan.generation, blocks, ranks, partitions, initial)


def _read_scale(model: Model) -> LossScaleReading | None:
    if model.scaler is None:
        return None
    return LossScaleReading(model.metrics()["loss_scale"], model.scaler.follows, model.may_overflow())
