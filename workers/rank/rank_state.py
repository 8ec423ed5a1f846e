"""What a rank keeps from one generation to the next: its training state, its pending step and its unreported records.

Nothing here communicates with peers.
"""

import time
from collections.abc import Mapping

import msgspec

from workers.common.messages.reason import Reason
from workers.common.storage.interface import Storage
from workers.common.storage.lineage import Json, is_at_branch
from workers.common.wire.activity import ActivityPage
from workers.common.wire.headers import ShardRecord
from workers.common.wire.protocol import Plan, Work
from workers.common.wire.reports import Record, Restored
from workers.compute.device.transfer import CopyTransfer
from workers.compute.engine.step import UpdateStats
from workers.conformance.checker import Checker
from workers.numerics.early_stopping import MonitorState
from workers.numerics.metrics import aggregate_metrics, is_sampled_step
from workers.rank.host_channel import HostChannel
from workers.rank.preparation import Prepared
from workers.rank.reporting import Reporting
from workers.rank.restoring import describe_numeric_changes, restore
from workers.rank.resuming import apply_settings, digest_tensors
from workers.rank.saving import Checkpointing
from workers.rank.state_sync import StateExtras
from workers.rank.step_commit import StepCommit
from workers.rank.step_profiler import Profiling


class RankState:
    """One rank's training, over all its generations."""

    def __init__(
        self, work: Work, prepared: Prepared, channel: HostChannel, storage: Storage, page: ActivityPage
    ) -> None:
        self.work, self.channel, self.storage, self.page = work, channel, storage, page
        self.step, self.state, sampling = prepared.step, prepared.state, prepared.step.sampling
        self.steps_total = sampling.steps_total(*work.duration)
        self.checkpointing = Checkpointing(work, sampling, channel, storage, page)
        self.checkpointing.numeric_class, self.checkpointing.origins = prepared.numeric_class, prepared.origins
        self.saving = self.checkpointing.saving
        self.reporting = Reporting(channel, self.saving, sampling)
        self.profiling = Profiling(work, channel, storage, page)
        self.conformance = Checker(work, prepared.inventory, storage, self._announce_conformance)
        self.step_commit, self.monitor, self.evaluation = StepCommit(), MonitorState(), dict[str, float]()
        self.holds_state, self.is_reproducible = False, not work.is_relaxed
        self.moved_at = time.monotonic()
        """When the last step was applied, or a generation began."""

    def load(self, plan: Plan, *, verify_all: bool) -> None:
        """Load the plan's checkpoint. See restoring.py for `verify_all`."""
        began = time.monotonic()
        origins, numerics = self.checkpointing.origins, self.checkpointing.numeric_class
        frozen = digest_tensors(self.state, self.list_frozen() if is_at_branch(self.storage, plan.job) else ())
        loaded = restore(self.state, self.storage, plan, self.step.sampling, origins, numerics, verify_all=verify_all)
        found = *apply_settings(self.state, loaded.head, frozen), *describe_numeric_changes(loaded, numerics)
        if loaded.number:
            self.saving.note_restored(loaded.step)
            self.monitor = msgspec.convert(loaded.head.get("monitor", {}), MonitorState)
            self.is_reproducible &= loaded.head.get("bitwise_reproducible", True)
        self.holds_state, report = True, self.channel.report
        self.channel.update_report(
            restored=Restored(loaded.number, loaded.step, loaded.skipped), applied=loaded.step, step=loaded.step,
            seconds=report.seconds | {"load": time.monotonic() - began},
            notes=report.notes + tuple(note for note in found if note not in report.notes),
        )  # fmt: skip

    def describe_checkpoint(self) -> tuple[frozenset[str], frozenset[str], Json]:
        """Return a checkpoint's stable and frozen tensors, and the metadata that `load` reads."""
        model = self.step.model
        stable = frozenset(self.state.names).difference(model.buffers)
        # An accelerator's state does not compete for host memory, so a snapshot is cheaper than waiting for storage.
        stable = frozenset() if isinstance(model.transfer, CopyTransfer) else stable
        extras = {"evaluation": self.evaluation, "monitor": msgspec.to_builtins(self.monitor)}
        return stable, self.list_frozen(), extras if self.is_reproducible else extras | {"bitwise_reproducible": False}

    def list_frozen(self) -> frozenset[str]:
        """Return the weights that training does not change."""
        model = self.step.model
        return frozenset(self.state.weights).difference(model.buffers, (item.name for item in model.weights))

    def switch(self, partition: Prepared) -> None:
        """Continue with another partition. One that has missed a step counts as empty."""
        self.holds_state &= partition.state.step >= self.state.step
        partition.step.clock = self.step.clock
        self.step, self.state, self.step_commit = partition.step, partition.state, StepCommit()
        self.checkpointing.origins = partition.origins
        self.channel.update_report(load=partition.step.load)

    def measure_update(self) -> UpdateStats:
        """Return this rank's statistics for the next optimizer update."""
        is_sampled = is_sampled_step(self.state.step) or self.state.step + 1 == self.steps_total
        # Ranks of earlier releases would not send their part of the norm.
        return self.step.measure_update(is_sampled=is_sampled and not self.work.legacy_numerics)

    def update_weights(self) -> None:
        """Apply the reduced gradients, unless an interrupted step has. ZeRO-1 shards are not all-gathered yet."""
        commit = self.step_commit
        if not commit.is_begun:
            self.step.apply(self.state.step, commit.stats if commit.records else self.measure_update())
            commit.is_begun = self.step.shares_weights

    def complete_step(self, plan: Plan, records: tuple[ShardRecord, ...]) -> None:
        """Count the step and its samples, and record its metrics."""
        sampling, index = self.step.sampling, self.state.step
        self.step_commit.end()
        epoch = self.state.feed(tuple((record.shard, record.ids) for record in records), sampling.ends_epoch(index))
        self.state.step, self.moved_at = index + 1, time.monotonic()
        self.record_metrics(plan, self.step.model.metrics() | self.step.update_metrics | aggregate_metrics(records))
        if epoch is not None:
            self.record(plan, "epoch", epoch.hex(), float(sampling.epoch_of(index)))

    def record_metrics(self, plan: Plan, metrics: Mapping[str, float]) -> None:
        """Record metrics. The controller reports one that differs between ranks or repeated steps, unless relaxed."""
        for name, value in metrics.items():
            self.record(plan, "reading" if self.work.is_relaxed else "metric", name, value)

    def record(self, plan: Plan, kind: str, name: str, value: float) -> None:
        """Keep a record until its step is committed."""
        self.reporting.later(Record(kind, plan.generation, self.state.step, name, value))

    def export_extras(self) -> StateExtras:
        """Return the state other than tensors, for a rank that is behind."""
        return StateExtras(
            self.state.step, self.state.ledger, self.state.epoch_ledger, self.evaluation, self.reporting.pending(),
            self.saving.records(), self.monitor, self.is_reproducible,
        )  # fmt: skip

    def adopt_extras(self, received: StateExtras, applied: int) -> None:
        """Adopt another rank's evaluation, and its records for the steps after `applied`."""
        self.evaluation, self.monitor = received.evaluation, received.monitor
        self.is_reproducible &= received.is_reproducible
        self.reporting.take_over(received.pending, applied)
        for record in received.unsaved:
            if record.step > applied:
                self.saving.keep(record)

    def _announce_conformance(self, text: Reason) -> None:
        report = self.channel.report
        self.channel.record(Record("conformance", report.generation, report.applied, str(text), 0.0, text.parts))
        self.channel.flush()
