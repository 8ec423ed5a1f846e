"""What a rank keeps from one generation to the next: its training state, its pending step and its unreported records.

Nothing here communicates with peers.
"""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property
from typing import cast

import msgspec
import numpy as np

from workers.common.errors import RestoreError
from workers.common.messages.reason import Json, Reason
from workers.common.storage.artifacts.replays import read_request
from workers.common.storage.checkpoints.checkpoint import Attach
from workers.common.storage.checkpoints.lineage import (
    AUDIT,
    BEST,
    COMPLETIONS,
    REPLAY,
    RESTORE_POINT,
    Pin,
    describe_pins,
    find_rewound_step,
    is_at_branch,
    number_of,
)
from workers.common.storage.checkpoints.tensors import is_finite, is_float
from workers.common.storage.interface import Storage
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.headers import PendingSave
from workers.common.wire.protocol import Plan, Restore, Work
from workers.common.wire.reports import Record, Restored
from workers.compute.device.arrays import DeviceArray
from workers.compute.device.statistics import digest_values
from workers.compute.optimizers.averaging import update_averages
from workers.compute.optimizers.factory import has_user_code
from workers.conformance.checker import Checker
from workers.conformance.process import create_cpu_environment
from workers.data.mixture import Mixture
from workers.data.rollouts import Rollouts
from workers.numerics.averaging import DECAY_KEY, compute_decay, describe_decay_change
from workers.numerics.digests import add_digests, digest_array
from workers.numerics.metrics import aggregate_metrics, is_sampled_step
from workers.numerics.policies.anomalies import Anomaly, History, warn_of_long_rollbacks
from workers.numerics.policies.early_stopping import MonitorState, should_stop
from workers.numerics.policies.lr_schedule import RemainingSchedule
from workers.numerics.records import StepRecords
from workers.numerics.sampling import MAX_STEPS
from workers.numerics.state import LazyArrays
from workers.numerics.update_stats import LocalStats, UpdateStats
from workers.rank.checkpoints.restoring import describe_numeric_changes, restore
from workers.rank.checkpoints.resuming import apply_settings, check_remaining_schedule, digest_tensors
from workers.rank.checkpoints.saving import Checkpointing
from workers.rank.host_channel import HostChannel
from workers.rank.membership.state_sync import StateExtras, undoing
from workers.rank.membership.step_commit import StepCommit
from workers.rank.membership.tensor_names import GenerationTensors, TensorNames
from workers.rank.preparation import Prepared
from workers.rank.telemetry.progress_metrics import ProgressMetrics, find_rank_peak, is_source_step
from workers.rank.telemetry.reporting import Reporting
from workers.rank.telemetry.step_monitor import StepMonitor
from workers.rank.telemetry.step_profiler import Profiling
from workers.rollouts.rewards.process import RewardProcess


class RankState:
    """One rank's training, over all its generations."""

    def __init__(
        self, work: Work, prepared: Prepared, channel: HostChannel, storage: Storage, page: ActivityPage
    ) -> None:
        self.work = work
        self.channel = channel
        self.storage = storage
        self.page = page
        self.engine = prepared.step
        """Runs the passes and the optimizer."""
        self.state = prepared.state
        sampling = prepared.step.sampling
        self.replay = read_request(storage, work.job) if work.replay else None
        self.steps_total = sampling.steps_total(*work.duration) if self.replay is None else self.replay.step
        # A replay repeats the job's rollbacks, however many of its own steps they discard.
        job_steps = self.steps_total if self.replay is None else MAX_STEPS
        dataset = prepared.step.feed.dataset
        self.rollouts = dataset if isinstance(dataset, Rollouts) else None
        phase_starts = (
            [begin // dataset.batch for begin in dataset.blend.phases] if isinstance(dataset, Mixture) else [0]
        )
        # The loss on a model's own completions has no level from which it could spike.
        anomaly = work.anomaly if self.rollouts is None else msgspec.structs.replace(work.anomaly, loss_factor=0)
        self.step_monitor = StepMonitor(anomaly, job_steps, sampling.samples_before(1), phase_starts)
        self.checkpointing = Checkpointing(work, sampling, channel, storage, page)
        self.checkpointing.numeric_class = prepared.numeric_class
        self.checkpointing.origins = prepared.origins
        self.saving = self.checkpointing.saving
        flops = prepared.step.model.program.flops_per_token
        peak = find_rank_peak(work, prepared.numeric_class.get("device", ""))
        self.progress = ProgressMetrics(dataset, sampling, peak / flops if peak and flops else None)
        self.reporting = Reporting(channel, self.saving, sampling, self.progress.source_metric_names)
        self.profiling = Profiling(work, channel, storage, page)
        self.conformance = Checker(work, prepared.inventory, storage, self._announce_conformance, prepared.notes)
        self.step_commit = StepCommit()
        self.tensor_names = self._name_tensors()
        self.monitor = MonitorState()
        self.is_stop_requested = False
        """Whether an elastic script's callback ends the training at this step. Each generation asks again."""
        self.prepare_attachment: Callable[[], Attach | None] = lambda: None
        """Called on all members before each save. An elastic script adds its files to the checkpoint this way."""
        self.evaluation: dict[str, float] = {}
        self.holds_state = False
        """Whether `state` is the job's state at `state.step`. It is not until a rank has loaded or received it."""
        self.damaged_files: tuple[str, ...] = ()
        """The checkpoint files that made the latest `load` fall back."""
        self.is_reproducible = not work.is_relaxed
        self.pending_completions: tuple[int, ...] = ()
        """The evaluated steps whose completions may be missing. Members may differ in the steps that have them."""
        self.moved_at = time.monotonic()
        """When the last step was applied, or a generation began."""
        self._declare_constants()

    def load(self, plan: Plan, suspects: frozenset[str] = frozenset()) -> None:
        """Load the plan's checkpoint. See restoring.py for `suspects`."""
        began = time.monotonic()
        origins = self.checkpointing.origins
        numerics = self.checkpointing.numeric_class
        frozen_names = self.list_frozen() if is_at_branch(self.storage, plan.job) else ()
        frozen_digests = digest_tensors(self.state, frozen_names)
        is_first = plan.members[0].host == self.work.host  # the others learn of damage as `suspects`
        sampling = self.engine.sampling
        loaded = restore(
            self.state, self.storage, plan, sampling, origins, numerics, suspects, verifies_workspace=is_first
        )
        self.damaged_files = loaded.damaged
        notes = *apply_settings(self.state, loaded.head, frozen_digests), *describe_numeric_changes(loaded, numerics)
        if loaded.number:
            self.checkpointing.note_restored(loaded.number, loaded.step)
            self.monitor = msgspec.convert(loaded.head.get("monitor", {}), MonitorState)
            self.is_reproducible &= loaded.head.get("bitwise_reproducible", True)
            self.step_monitor.history = self._read_history(loaded.head)
            self.pending_completions = tuple(
                step for step, reason in loaded.head.get("pins", ()) if reason == COMPLETIONS
            )
        notes += tuple(describe_decay_change(loaded.head, self._find_latest_decay()))
        if self.replay is None:
            notes += warn_of_long_rollbacks(self.step_monitor.history, self.work.anomaly, self.steps_total)
            if self.rollouts is not None and self.work.anomaly.action != "fail":
                notes += (Reason.of("rollouts_no_loss_spikes"),)
            notes += tuple(check_remaining_schedule(self._describe_schedule(), self.state, loaded.head))
        self.holds_state = True
        report = self.channel.report
        self.channel.update_report(
            restored=Restored(loaded.number, loaded.step, loaded.skipped),
            applied=loaded.step,
            step=loaded.step,
            seconds=report.seconds | {"load": time.monotonic() - began},
            notes=report.notes + tuple(note for note in notes if note not in report.notes),
        )

    def digest_initial_weights(self, tensors: GenerationTensors) -> None:
        """Hash the weights of which this rank is the first holder, if the generation starts the job."""
        is_start = tensors.plan.restore is not None and self.state.step == 0
        names = tensors.select_first_copies(self.state.weights) if is_start else frozenset()
        model = self.engine.model
        if model.device_gradients is None or not names:
            digests = {name: digest_array(self.state.read(name), name) for name in names}
        else:
            digests = digest_values({name: cast(DeviceArray, model.transfer.get_value(name)) for name in sorted(names)})
        self.step_monitor.initial_weights = add_digests(digests.values()) if is_start else None

    def _name_tensors(self) -> TensorNames:
        model = self.engine.model
        untrained = set(self.state.weights).difference(item.name for item in model.weights)
        keys = self.state.arrays.keys() - self.state.others
        return TensorNames(model.gradient_slots, self.engine.list_measured(), keys, untrained)

    def _describe_schedule(self) -> RemainingSchedule:
        """Return the schedule from the job's first step on, so that each restart gives the same note."""
        start = self.step_monitor.history.start
        return RemainingSchedule(self.engine.model.update.zero_from, self.steps_total, start.total, start.applied)

    def _read_history(self, head: Json) -> History:
        history = msgspec.convert(head.get("history", {}), History)
        step = self.state.step
        if "source" in head:
            return history.start_job(step)
        # The audit that vouches for this checkpoint came after it was saved.
        rewound = min(step, find_rewound_step(self.storage, self.work.job)) if self.work.audit else 0
        return msgspec.structs.replace(history, audited=max(history.audited, rewound))

    def describe_checkpoint(self) -> tuple[frozenset[str], frozenset[str], Json]:
        """Return a checkpoint's stable and frozen tensors, and the metadata that `load` reads."""
        stable = frozenset(self.state.names).difference(self.engine.model.buffers)
        extras: Json = {"evaluation": self.evaluation, "monitor": msgspec.to_builtins(self.monitor)}
        extras |= {"history": msgspec.to_builtins(self.step_monitor.history), **describe_pins(self._list_pins())}
        extras["step_counts"] = msgspec.to_builtins(self.step_monitor.count_steps(self.state.step))
        if not self.is_reproducible:
            extras["bitwise_reproducible"] = False
        if (decay := self._find_latest_decay()) is not None:
            extras[DECAY_KEY] = decay
        return stable, self.list_frozen(), extras

    def _find_latest_decay(self) -> float | None:
        """Return the moving average's decay in the latest applied update, or else in the first. None without one."""
        decay = self.engine.model.program.ema_decay
        return None if decay is None else compute_decay(decay, max(1, self._count_updates()))

    def _count_updates(self) -> int:
        return self.step_monitor.count_steps(self.state.step).applied

    def _list_pins(self) -> list[Pin]:
        history = self.step_monitor.history
        pins = [Pin(step, RESTORE_POINT) for step in history.restore_points]
        replay_steps = set(history.list_pinned(self.work.anomaly, is_audited=False)) - set(history.restore_points)
        pins += [Pin(step, REPLAY) for step in sorted(replay_steps)]
        pins += [Pin(step, COMPLETIONS) for step in self.pending_completions]
        if self.work.audit:
            pins.append(Pin(history.audited, AUDIT))
        if self.monitor.best is not None:
            pins.append(Pin(self.monitor.best.step, BEST))
        return pins

    @property
    def is_done(self) -> bool:
        """Whether the job has run its last step, or stops early."""
        stops_early = self.is_stop_requested or should_stop(self.monitor, self.work.monitor)
        return self.state.step >= self.steps_total or stops_early

    @property
    def rung(self) -> int:
        """The step after which a sweep decides whether the job continues; otherwise the last step."""
        return math.ceil(self.steps_total / self.work.rung_divisor)

    @property
    def prompts(self) -> str | None:
        """The file of prompts that the job completes at each evaluation."""
        export = self.engine.model.program.export
        return str(export.eval_prompts) if export is not None and export.eval_prompts else None

    @property
    def has_evaluation(self) -> bool:
        """Whether the program defines an evaluation, or has validation prompts."""
        if self.rollouts is not None:
            return bool(self.rollouts.text.validation)
        return self.engine.model.program.evaluate is not None

    @cached_property
    def rewards(self) -> RewardProcess:
        """The child process that runs the reward functions. It starts with its first request."""
        assert self.rollouts is not None
        sources = self.rollouts.rewards
        timeout = self.rollouts.reward_timeout
        has_secrets = bool(self.work.secrets)
        return RewardProcess(sources, timeout, self.work.seed, create_cpu_environment(), has_secrets=has_secrets)

    @property
    def has_storage_error(self) -> bool:
        """Whether this rank reports a storage problem."""
        return bool(self.channel.storage_error)

    @property
    def has_queued_saves(self) -> bool:
        """Whether a pinned checkpoint may not be published yet."""
        return bool(self.saving.queue.steps)

    def announce_saves(self) -> tuple[PendingSave, ...]:
        """Return the pinned checkpoints that may not be published yet, for a header."""
        return self.saving.queue.announce()

    def get_restored(self) -> Restored | None:
        """Return the checkpoint that this rank has loaded, if any."""
        return self.channel.report.restored

    def describe_numerics(self) -> dict[str, str]:
        """Return the numeric class and the probe's digests. They are equal on ranks that round alike."""
        return self.checkpointing.numeric_class | self.channel.report.probe

    def count_micro_batches(self) -> int:
        """Return the number of non-empty micro-batches in the next step."""
        return self.engine.sampling.occupied(self.state.step)

    def count_samples(self) -> int:
        """Return the number of samples in all completed steps."""
        return self.engine.sampling.samples_before(self.state.step)

    def format_ledger(self) -> str:
        """Return the sample ledger in hexadecimal."""
        return self.state.ledger.hex()

    def digest_gradients(self) -> int:
        """Return the digest of the pending step's reduced gradients."""
        return add_digests(self.step_commit.stats.blocks)

    def evaluates_after(self, step: int) -> bool:
        """Return whether a periodic evaluation, or the initial one, follows a step."""
        if step == 0:
            return self.work.eval_on_start
        every = self.work.evaluate_every
        if not every and self.work.monitor is not None:
            every = self.engine.sampling.steps_per_epoch
        return every > 0 and step % every == 0

    def may_end_after(self, step: int) -> bool:
        """Return whether the job may end after a step: at its last one, at its rung, or by early stopping."""
        patience = None if self.work.monitor is None else self.work.monitor.patience
        is_last_chance = patience == self.monitor.stale + 1
        return step == self.rung or (is_last_chance and self.evaluates_after(step))

    def list_frozen(self) -> frozenset[str]:
        """Return the weights that training does not change."""
        model = self.engine.model
        return frozenset(self.state.weights).difference(model.buffers, (item.name for item in model.weights))

    def _declare_constants(self) -> None:
        """Tell a state in device memory which weights no step can change. A custom update may write frozen ones."""
        if isinstance(self.state.arrays, LazyArrays):
            model = self.engine.model
            is_custom = model.program.on_gradients is not None or has_user_code(model.optimizer)
            self.state.arrays.constants = model.half_stored if is_custom else self.list_frozen()

    def switch(self, partition: Prepared) -> None:
        """Continue with another partition. One that has missed a step counts as empty."""
        self.holds_state &= partition.state.step >= self.state.step
        partition.step.clock = self.engine.clock
        self.engine = partition.step
        self.state = partition.state
        self._declare_constants()
        self.step_commit = StepCommit()
        self.tensor_names = self._name_tensors()
        self.checkpointing.origins = partition.origins
        self.channel.update_report(load=partition.step.load)

    def measure_update(self) -> LocalStats:
        """Return this rank's statistics for the next optimizer update."""
        is_sampled = is_sampled_step(self.state.step) or self.state.step + 1 == self.steps_total
        stats = self.engine.measure_update(is_sampled=is_sampled)
        if not stats.is_finite:
            return replace(stats, is_finite=self._repairs_gradients())
        if self.engine.model.has_overflowing_buffer():
            return replace(stats, is_finite=False)
        return stats

    def _repairs_gradients(self) -> bool:
        """Return whether the program's own update, such as `nan_to_num` in on_gradients, keeps the state finite."""
        model = self.engine.model
        state = self.state
        if model.scaler is not None or not model.has_custom_update:
            return False
        names = sorted(set(state.names) - self.list_frozen())

        def count_non_finite() -> int:
            return sum(is_float(array) and not is_finite(array) for array in map(state.read, names))

        before = count_non_finite()
        model.move_gradients_to_host()
        with undoing(lambda: [model.reduced, *(state.arrays[name] for name in names)]), np.errstate(invalid="ignore"):
            model.reseed(self.work.seed, state.step, -1)
            clip_factor = 1.0 if model.program.clip_norm is None else 0.0  # an infinite norm clips with the factor 0
            model.apply(np.float32(clip_factor))
            return count_non_finite() <= before

    def check_step(self) -> Anomaly | None:
        """Decide whether `update_weights` applies the reduced gradients."""
        return self.step_monitor.check(self.state.step + 1, self.step_commit.stats, self.engine.model)

    def update_weights(self, plan: Plan) -> None:
        """Apply or drop the checked step, unless an interrupted call has. ZeRO-1 shards are not all-gathered yet."""
        commit = self.step_commit
        anomaly = self.step_monitor.anomaly
        if commit.is_begun:
            return
        if anomaly is None:
            self.engine.apply(self.state.step, commit.stats)
            self._update_averages(commit.stats)
        else:
            self.engine.note_update(commit.stats)
            if anomaly.action == "rollback":
                self._roll_back(plan, anomaly.restore_step)
        commit.mark_applied(self.state.step, shares_weights=self.engine.shares_weights)

    def _update_averages(self, stats: UpdateStats) -> None:
        """Advance the moving average after an update. An overflow has changed only the loss scale."""
        model = self.engine.model
        if (decay := model.program.ema_decay) is None:
            return
        has_overflowed = model.scaler is not None and stats.overflows
        if not has_overflowed:
            began = time.perf_counter()
            update_averages(model.transfer, model.averaged, compute_decay(decay, self._count_updates() + 1))
            self.engine.clock.apply += time.perf_counter() - began

    def _roll_back(self, plan: Plan, step: int) -> None:
        """Restore the tensors of a checkpoint. The step count and the data position stay."""
        self.page.enter(Activity.SAVE, self.state.step)
        plan = msgspec.structs.replace(plan, restore=Restore(number_of(self.storage, plan.job, step) + 1))
        tensors = replace(self.state)  # shares the arrays, so that `restore` changes neither the step nor the ledgers
        origins = self.checkpointing.origins
        numerics = self.checkpointing.numeric_class
        loaded = restore(tensors, self.storage, plan, self.engine.sampling, origins, numerics)
        if not loaded.number or loaded.step != step:
            raise RestoreError(Reason.of("rollback_checkpoint_lost", step=step))
        apply_settings(tensors, loaded.head, {})

    def complete_step(self, plan: Plan, records: StepRecords) -> None:
        """Count the step and its samples, and record its metrics."""
        sampling = self.engine.sampling
        index = self.state.step
        self.step_commit.end()
        self.engine.free_unused_buffers()
        changed_counts = self.step_monitor.end()
        for entry in self.list_step_records(plan):
            self.reporting.defer(entry)
        restore_step = None if self.step_monitor.anomaly is None else self.step_monitor.anomaly.restore_step
        epoch_ledger = self.state.feed(records.pack_sample_ids(), sampling.ends_epoch(index), restore_step)
        self.state.step = index + 1
        self.moved_at = time.monotonic()
        self.progress.note_program_metrics(records)
        built_in = self.engine.model.metrics() | self.engine.update_metrics | changed_counts | self._measure_progress()
        self.record_metrics(plan, built_in | aggregate_metrics(records))
        if epoch_ledger is not None:
            self.record(plan, "epoch", epoch_ledger.hex(), float(sampling.epoch_of(index)))

    def _measure_progress(self) -> dict[str, float]:
        step = self.state.step
        start = self.step_monitor.history.start.total
        has_sources = is_source_step(step, start, self.steps_total) or self.may_end_after(step)
        return self.progress.measure_tokens(step) | (self.progress.measure_sources(step) if has_sources else {})

    def list_step_records(self, plan: Plan) -> list[Record]:
        """Return the fingerprint of the checked step, and its event if it is not applied or begins a new level."""
        step_monitor = self.step_monitor
        generation_and_step = (plan.generation, self.state.step + 1)
        records = []
        if not self.work.is_relaxed:
            fingerprint = step_monitor.take_fingerprint(self.step_commit.stats, self.engine.model)
            records.append(Record("fingerprint", *generation_and_step, fingerprint.to_text(), 0.0))
        text = step_monitor.new_level if step_monitor.anomaly is None else step_monitor.describe_anomaly()
        if text is not None:
            records.append(Record("anomaly", *generation_and_step, str(text), 0.0, text.parts))
        return records

    def record_metrics(self, plan: Plan, metrics: Mapping[str, float]) -> None:
        """Record metrics. The controller reports one that differs between ranks or repeated steps, unless relaxed."""
        kind = "reading" if self.work.is_relaxed else "metric"
        for name, value in metrics.items():
            self.record(plan, kind, name, value)

    def record(self, plan: Plan, kind: str, name: str, value: float) -> None:
        """Keep a record until its step is committed."""
        self.reporting.defer(Record(kind, plan.generation, self.state.step, name, value))

    def export_extras(self) -> StateExtras:
        """Return the state other than tensors, for a rank that is behind."""
        return StateExtras(
            self.state.step,
            self.state.ledger,
            self.state.epoch_ledger,
            self.evaluation,
            self.reporting.pending(),
            self.saving.records(),
            self.monitor,
            self.is_reproducible,
            self.step_monitor.history,
            self.pending_completions,
        )

    def adopt_extras(self, received: StateExtras, applied: int) -> None:
        """Adopt another rank's evaluation, and its records for the steps after `applied`."""
        self.evaluation = received.evaluation
        self.monitor = received.monitor
        self.step_monitor.history = received.history
        self.is_reproducible &= received.is_reproducible
        self.pending_completions = received.pending_completions
        self.reporting.take_over(received.pending, applied)
        for record in received.unsaved:
            if record.step > applied:
                self.saving.add_record(record)

    def _announce_conformance(self, text: Reason) -> None:
        report = self.channel.report
        self.channel.record(Record("conformance", report.generation, report.applied, str(text), 0.0, text.parts))
        self.channel.flush()
