"""The training loop of one rank: compute, all-reduce, optimizer step, evaluation and checkpointing.

After each step, regroup.py decides whether the generation continues. A lost peer raises an exception that ends the
generation and leaves the state at the last applied step.
"""

import time
from collections.abc import Callable, Iterable

import msgspec

from workers.collectives.group import Group
from workers.collectives.reduce import Reduce, create_all_reduce
from workers.collectives.tree import TreeReduce
from workers.common.messages.reason import Reason
from workers.common.storage.interface import Storage
from workers.common.storage.lineage import is_at_branch, number_of
from workers.common.storage.verifying import find_best_step
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.headers import Header, ShardRecord
from workers.common.wire.protocol import Monitor, Plan, Work
from workers.common.wire.reports import Record, Restored, Result
from workers.compute.device.transfer import CopyTransfer
from workers.compute.engine.evaluation import evaluate
from workers.compute.engine.step import Step, UpdateStats
from workers.conformance.checker import Checker
from workers.numerics.early_stopping import MonitorState, observe, should_stop
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.mesh import RankGroups, find_groups
from workers.numerics.metrics import (
    EVALUATION_PREFIX,
    aggregate_metrics,
    check_finite_losses,
    check_nonzero_weight,
    collect_records,
    is_sampled_step,
    sum_tokens,
)
from workers.numerics.state import Array, State
from workers.rank.deduplication import announce_keys, find_duplicates
from workers.rank.handover import Transfer, transfer_state
from workers.rank.host_channel import HostChannel
from workers.rank.preparation import Prepared
from workers.rank.regroup import (
    Continue,
    Finished,
    LeaveFor,
    Left,
    Outcome,
    Stopped,
    Verdict,
    after_step,
    find_partial_step,
)
from workers.rank.replica_sync import ReplicaSync, spans_classes
from workers.rank.reporting import Reporting
from workers.rank.restoring import describe_numeric_changes, raise_restore_mismatch, restore
from workers.rank.resuming import apply_settings, digest_tensors
from workers.rank.saving import Checkpointing, TensorRoles
from workers.rank.state_sync import StateExtras, synchronize_state
from workers.rank.step_commit import StepCommit
from workers.rank.step_profiler import Profiling
from workers.rank.step_times import StepWatch
from workers.rank.weights_hash import weights_sha256


class Trainer:
    """One rank's training, over all its generations."""

    def __init__(
        self, work: Work, prepared: Prepared, channel: HostChannel, storage: Storage, page: ActivityPage
    ) -> None:
        self.work = work
        self.step = step = prepared.step
        self.state = prepared.state
        self.channel = channel
        self.storage = storage
        self.page = page
        self.steps_total = step.sampling.steps_total(work.steps, work.epochs)
        self.checkpointing = Checkpointing(work, step.sampling, channel, storage, page)
        self._saving = self.checkpointing.saving
        self._reporting = Reporting(channel, self._saving, step.sampling)
        self.profiling = Profiling(work, channel, storage, page)
        self.conformance = Checker(work, prepared.inventory, storage, self._announce_conformance)
        self._holds_state = False
        self._step_commit = StepCommit()
        self._evaluation: dict[str, float] = {}
        self._evaluate_every = work.evaluate_every or (0 if work.monitor is None else step.sampling.steps_per_epoch)
        self._monitor = MonitorState()
        self._is_reproducible = not work.is_relaxed
        self._replica_sync: ReplicaSync | None = None
        """Set while the generation spans numeric classes."""
        self._metric_kind = "reading" if work.is_relaxed else "metric"
        """The controller reports a metric that differs between ranks or repeated steps, but not a reading."""
        self.moved_at = time.monotonic()
        """When the last step was applied, or a generation began."""

    def restore(self, plan: Plan) -> None:
        """Load the plan's checkpoint, if it names one and this rank does not hold a trained state yet."""
        if plan.restore is not None and not self._holds_state:
            # Ranks of earlier releases verify the whole checkpoint, and do not repeat the restore if ranks disagree.
            self._load(plan, verify_all=self.work.legacy_numerics)

    def _load(self, plan: Plan, *, verify_all: bool) -> None:
        began = time.monotonic()
        origins, numerics = self.checkpointing.origins, self.checkpointing.numeric_class
        frozen = digest_tensors(self.state, self._list_frozen() if is_at_branch(self.storage, plan.job) else ())
        loaded = restore(self.state, self.storage, plan, self.step.sampling, origins, numerics, verify_all=verify_all)
        changes = apply_settings(self.state, loaded.head, frozen)
        if loaded.number:
            self._saving.note_restored(loaded.step)
            self._monitor = msgspec.convert(loaded.head.get("monitor", {}), MonitorState)
            self._is_reproducible &= loaded.head.get("bitwise_reproducible", True)
        self._holds_state = True
        seconds = self.channel.report.seconds | {"load": time.monotonic() - began}
        restored = Restored(loaded.number, loaded.step, loaded.skipped)
        notes = self.channel.report.notes
        found = *changes, *describe_numeric_changes(loaded, numerics)
        notes += tuple(note for note in found if note not in notes)
        self.channel.update_report(
            restored=restored, applied=loaded.step, step=loaded.step, seconds=seconds, notes=notes
        )

    def run(self, plan: Plan, group: Group, before_step: Callable[[], None]) -> Outcome:
        """Train in this generation until it ends. Raise PeerLost if a peer is lost: the state stays as last applied."""
        model, groups = self.step.model, find_groups(plan, group.rank)
        overlaps = self.work.execution != "graph"  # a single graph returns all gradients at once
        zeros, is_one_bit = self.step.tp_group.zeros, self.work.precision.is_one_bit
        tree = create_all_reduce(plan, group, groups, model.layout, zeros, overlaps=overlaps, is_one_bit=is_one_bit)
        self._agree(plan, group, tree, groups)
        self.step.enter(group, groups, self.page)
        if plan.is_closing:
            return self._close(plan, group, tree)
        self.conformance.enter(self.step, plan.generation, range(*groups.shards), is_restart=plan.restore is not None)
        # The previous generation may have ended during this step's evaluation or save, so repeat them.
        self._after_step(plan, group, tree, groups, is_called=False)
        while not self._is_done():
            before_step()
            match self._one_step(plan, group, tree, groups):
                case LeaveFor():
                    self._commit(self._gather_headers(plan, tree), plan)
                    return Left(self.state.step)
                case Continue(save):
                    self._after_step(plan, group, tree, groups, is_called=save)
        return self._finish(plan, group, tree, groups)

    def _is_done(self) -> bool:
        return self.state.step >= self.steps_total or should_stop(self._monitor, self.work.monitor)

    def end(self, plan: Plan, poll: Callable[[], None] = lambda: None) -> None:
        """Finish this rank's checkpoint shard before leaving. `poll` is polled and may raise."""
        self._saving.enter(plan, self.state.step + 1)
        self._saving.wait(self.state.step, poll)

    def switch(self, step: Step, state: State) -> None:
        """Continue with another partition. One that has missed a step counts as empty."""
        self._holds_state &= state.step >= self.state.step
        step.clock = self.step.clock
        self.step, self.state = step, state
        self._step_commit = StepCommit()

    def hand_over(self, transfer: Transfer, group: Group, target: State) -> None:
        """Take part in a state transfer (handover.py). A receiver fills `target`, which may be its current state."""
        applied = self.state.step if self._holds_state else -1
        is_sender = group.rank in transfer.senders
        if not is_sender or target is not self.state:
            self.checkpointing.fence(group.poll)
        local = self._prepare_to_send(transfer, group) if is_sender else self._prepare_to_receive(transfer, group)
        if target is not self.state:
            self.step.free_buffers()
        extras = transfer_state(transfer, group, local, self._extras(), target)
        if not is_sender:
            self._adopt_extras(extras, self.state.step if local else applied)
        self._holds_state = True

    def _prepare_to_send(self, transfer: Transfer, group: Group) -> dict[str, Array]:
        """Synchronize with the other senders, and return this rank's tensors."""
        plan = transfer.source_plan
        self._reconcile(plan, group, self._create_header_exchange(group), find_groups(plan, group.rank))
        return dict(self.state.arrays)

    def _prepare_to_receive(self, transfer: Transfer, group: Group) -> dict[str, Array]:
        """Join the header exchanges by which the senders synchronize. Return this rank's up-to-date tensors."""
        tree = self._create_header_exchange(group)
        headers = tree.gather_headers(self._opening(transfer.plan, has_state_peers=False))
        self.moved_at = time.monotonic()  # the senders have finished their last step
        headers = self._complete_partial_step(transfer.plan, tree, headers, has_state_peers=False)
        if self.work.is_relaxed:
            headers = self._synchronize_holders(transfer.plan, group, tree, headers, has_state_peers=False)
        applied = {header.applied for header in headers}
        if len(applied) > 1:
            tree.gather_headers(headers[group.rank])
        # An outdated state is overwritten in place, so it must not be used again if the transfer fails.
        self._holds_state &= self.state.step == max(applied)
        names = self.state.arrays.keys() - self.state.others if self._holds_state else ()
        return {name: self.state.arrays[name] for name in names}

    def _create_header_exchange(self, group: Group) -> Reduce:
        return TreeReduce(group, self.step.model.layout, ((0, 0),), aligned_zeros(0), (group.rank,))

    def _agree(self, plan: Plan, group: Group, tree: Reduce, groups: RankGroups) -> None:
        began = time.monotonic()
        self._reconcile(plan, group, tree, groups)
        self._holds_state = True
        self._replica_sync = self._create_step_sync(plan, group, tree) if self.work.is_relaxed else None
        self._reporting.enter(self.state.step, group.rank, group.size)
        self._saving.enter(plan, self.state.step)
        self._reporting.times.begin()
        self.moved_at = time.monotonic()
        seconds = self.channel.report.seconds | {"copy": time.monotonic() - began}
        self.channel.update_report(
            state="training", generation=plan.generation, lived=plan.generation, applied=self.state.step,
            entered=self.state.step, steps_total=self.steps_total, seconds=seconds,
            metrics=self.channel.report.metrics | self._monitor.metrics,
            **self._reporting.position(self.state.step), **self._reporting.times.get_report_fields(),
        )  # fmt: skip

    def _reconcile(self, plan: Plan, group: Group, tree: Reduce, groups: RankGroups) -> None:
        """Complete any partly applied step and synchronize to the members' latest state."""
        has_state_peers = len(groups.state_peers) > 1
        keys = announce_keys(self.state.arrays.keys() - self.state.others, plan.layout, group.rank)
        headers = tree.gather_headers(
            msgspec.structs.replace(self._opening(plan, has_state_peers=has_state_peers), tensor_keys=keys)
        )
        self.checkpointing.duplicates = find_duplicates(self.state.names, headers, plan.layout, group.rank)
        if plan.restore is not None and not self.work.legacy_numerics and len({item.applied for item in headers}) > 1:
            # A rank skipped a checkpoint for damage in tensors that the others did not read.
            self._load(plan, verify_all=True)
            headers = tree.gather_headers(self._opening(plan, has_state_peers=has_state_peers))
        headers = self._complete_partial_step(plan, tree, headers, has_state_peers=has_state_peers)
        if self.work.is_relaxed:
            headers = self._synchronize_holders(plan, group, tree, headers, has_state_peers=has_state_peers)
        applied = headers[group.rank].applied
        if any(header.applied > applied for header in headers):
            self.checkpointing.fence(group.poll)
        received = synchronize_state(self.state, group, tree, headers, self._extras(), plan)
        self.step.share(group, groups, self.page)
        if received is not None and plan.restore is not None:
            raise_restore_mismatch(self.channel.report.restored, applied, received.step)
        if received is not None:
            self._adopt_extras(received, applied)

    def _complete_partial_step(
        self, plan: Plan, tree: Reduce, headers: tuple[Header, ...], *, has_state_peers: bool
    ) -> tuple[Header, ...]:
        """Apply the pending step if another rank has, and otherwise discard it. Return the updated headers."""
        if find_partial_step(headers) is not None:
            if self._step_commit.must_complete(headers, self.state.step):
                self._apply(plan, self._step_commit.records)  # the caller all-gathers the ZeRO-1 shards
            headers = tree.gather_headers(self._opening(plan, has_state_peers=has_state_peers))
        self._step_commit.end()
        self._saving.take_published(max(header.saved for header in headers))
        return headers

    def _synchronize_holders(
        self, plan: Plan, group: Group, tree: Reduce, headers: tuple[Header, ...], *, has_state_peers: bool
    ) -> tuple[Header, ...]:
        """Make the ranks with the latest step identical, and return the updated headers.

        They may have initialized the weights on different hardware, or lost a peer before they had synchronized a step.
        """
        is_latest = headers[group.rank].applied == max(0, *(header.applied for header in headers))
        sync = self._create_sync(plan, group, tree, self.state.names if is_latest else ())
        sync.synchronize(self.state, lambda: self.checkpointing.fence(group.poll))
        return tree.gather_headers(self._opening(plan, has_state_peers=has_state_peers))

    def _create_step_sync(self, plan: Plan, group: Group, tree: Reduce) -> ReplicaSync | None:
        """Return the synchronization that must follow each update, or None if all members round alike."""
        if not spans_classes(tree, self._header(plan), self.checkpointing.numeric_class | self.channel.report.probe):
            return None
        return self._create_sync(plan, group, tree, set(self.state.names) - self._list_frozen())

    def _create_sync(self, plan: Plan, group: Group, tree: Reduce, names: Iterable[str]) -> ReplicaSync:
        sizes = {name: self.state.count_bytes(name) for name in names if name not in self.state.others}
        return ReplicaSync(plan, group, tree, self._header(plan), sizes)

    def _synchronize_step(self, group: Group, groups: RankGroups) -> None:
        """Remove the rounding differences between the replicas' updates, if the generation spans numeric classes."""
        if self._replica_sync is None:
            return
        with self.page.within(Activity.SEND):
            has_copied = self._replica_sync.synchronize(self.state, lambda: self.checkpointing.fence(group.poll))
        if has_copied:
            self.step.share(group, groups, self.page)

    def _adopt_extras(self, received: StateExtras, applied: int) -> None:
        """Adopt another rank's evaluation, and its records for the steps after `applied`."""
        self._evaluation, self._monitor = received.evaluation, received.monitor
        self._is_reproducible &= received.is_reproducible
        self._reporting.take_over(received.pending, applied)
        for record in received.unsaved:
            if record.step > applied:
                self._saving.keep(record)

    def _opening(self, plan: Plan, *, has_state_peers: bool) -> Header:
        """Return this rank's opening header. The costly digest is included only if a peer holds the same state."""
        applied = self.state.step if self._holds_state else -1
        digest = self.state.digest() if has_state_peers and self._holds_state else b""
        header = msgspec.structs.replace(self._header(plan), applied=applied, state=digest)
        return self._step_commit.annotate_header(header)

    def _extras(self) -> StateExtras:
        state = self.state
        pending, unsaved = self._reporting.pending(), self._saving.records()
        return StateExtras(
            state.step, state.ledger, state.epoch_ledger, self._evaluation, pending, unsaved, self._monitor,
            self._is_reproducible,
        )  # fmt: skip

    def _after_step(self, plan: Plan, group: Group, tree: Reduce, groups: RankGroups, *, is_called: bool) -> None:
        """Evaluate and save if due. All members decide identically, and the call is safe to repeat."""
        every = self._evaluate_every
        if every > 0 and self.state.step % every == 0 and 0 < self.state.step < self.steps_total:
            self._evaluate(plan, group, tree, groups)
        # The last step's state is saved by _finish, together with its evaluation.
        if self._is_done() or not (is_called or self._saving.is_due_after(self.state.step)):
            return
        if self.storage.is_remote and not self._saving.has(self.state.step) and self._is_any_saving(plan, group, tree):
            self._saving.postpone()
        else:
            self._save(plan, group)

    def _is_any_saving(self, plan: Plan, group: Group, tree: Reduce) -> bool:
        """Agree on whether a member is still uploading the previous checkpoint, which would block the next one."""
        is_busy = self._saving.is_busy(self.state.step, plan, group.poll)
        self.page.enter(Activity.SEND, self.state.step)
        headers = tree.gather_headers(msgspec.structs.replace(self._header(plan), save=is_busy))
        self.page.enter(Activity.IDLE, self.state.step)
        return any(header.save for header in headers)

    def _save(self, plan: Plan, group: Group) -> None:
        if not self._saving.has(self.state.step):
            self._begin_save(plan, group)

    def _begin_save(self, plan: Plan, group: Group) -> None:
        model = self.step.model
        stable = frozenset(self.state.names).difference(model.buffers)
        # An accelerator's state does not compete for host memory, so a snapshot is cheaper than waiting for storage.
        roles = TensorRoles(frozenset() if isinstance(model.transfer, CopyTransfer) else stable, self._list_frozen())
        extras = {"evaluation": self._evaluation, "monitor": msgspec.to_builtins(self._monitor)}
        if not self._is_reproducible:
            extras["bitwise_reproducible"] = False
        self.checkpointing.begin(self.state, roles, extras, plan, group)

    def _list_frozen(self) -> frozenset[str]:
        model = self.step.model
        return frozenset(self.state.weights).difference(model.buffers, (item.name for item in model.weights))

    def _one_step(self, plan: Plan, group: Group, tree: Reduce, groups: RankGroups) -> Verdict:
        index, watch = self.state.step, StepWatch(self.step.clock, tree, group)
        with self.conformance.recording(index):
            computed = self.step.compute(index, groups.shards, self.page, group.poll, tree)
        mine = dict(computed.sums)
        try:
            occupied = self.step.sampling.occupied(index)
            # The fence may raise, so it precedes the exchange after which a peer may apply the step.
            self.checkpointing.fence(group.poll)
            header = self._header(plan, computed.records if groups.reports_loss else ())
            self.page.enter(Activity.SEND, index)
            totals = tree.collect(header, occupied, mine)
            self._commit(totals.headers, plan)
            records = collect_records(totals.headers)
            if not self.step.model.may_overflow():
                check_finite_losses(index, records, plan, group.rank)
            check_nonzero_weight(index, totals.weight)
            self.page.enter(Activity.GATHER, index)
            tree.finish(totals, self.step.model.reduced)
            self.step.sum_tied(group, groups)
            if plan.layout.ranks > 1:
                self._step_commit.agree(self._header(plan), tree, records, self._measure_update())
        finally:
            self.step.release(list(mine.values()))
        self.page.enter(Activity.APPLY, index)
        self._apply(plan, records, lambda: self.step.share(group, groups, self.page))
        self._synchronize_step(group, groups)
        self.page.enter(Activity.IDLE, self.state.step)
        spent = watch.end()
        self._reporting.times.add(spent)
        if (tokens := sum_tokens(records)) is not None:
            self._buffer_record(plan, "reading", "tokens_per_second", tokens / spent.whole)
        if spent.transferred:
            self._buffer_record(plan, "reading", "host_device_bytes", float(spent.transferred))
        self.profiling.after(self.state.step, spent, plan)
        return after_step(plan.generation, totals.headers)

    def _measure_update(self) -> UpdateStats:
        # Ranks of earlier releases would not send their part of the norm.
        is_sampled = is_sampled_step(self.state.step) or self.state.step + 1 == self.steps_total
        return self.step.measure_update(is_sampled=is_sampled and not self.work.legacy_numerics)

    def _apply(self, plan: Plan, records: tuple[ShardRecord, ...], share: Callable[[], None] = lambda: None) -> None:
        sampling, index = self.step.sampling, self.state.step
        if not self._step_commit.is_begun:
            # During a state transfer, `plan` has another layout than the one in which the step was reduced.
            self.step.apply(index, self._step_commit.stats if self._step_commit.records else self._measure_update())
            self._step_commit.is_begun = self.step.shares_weights
        share()
        self._step_commit.end()
        fed = tuple((record.shard, record.ids) for record in records)
        epoch = self.state.feed(fed, sampling.ends_epoch(index))
        self.state.step = index + 1
        self.moved_at = time.monotonic()
        for name, value in (self.step.model.metrics() | self.step.update_metrics | aggregate_metrics(records)).items():
            self._buffer_record(plan, self._metric_kind, name, value)
        if epoch is not None:
            self._buffer_record(plan, "epoch", epoch.hex(), float(sampling.epoch_of(index)))

    def _buffer_record(self, plan: Plan, kind: str, name: str, value: float) -> None:
        """Keep a record until its step is committed."""
        self._reporting.later(Record(kind, plan.generation, self.state.step, name, value))

    def _announce_conformance(self, text: Reason) -> None:
        report = self.channel.report
        self.channel.record(Record("conformance", report.generation, report.applied, str(text), 0.0, text.parts))
        self.channel.flush()

    def _commit(self, headers: tuple[Header, ...], plan: Plan) -> None:
        self.profiling.read_requests(headers)
        self._reporting.commit(headers, plan.generation, self.state.step)

    def _gather_headers(self, plan: Plan, tree: Reduce, records: tuple[ShardRecord, ...] = ()) -> tuple[Header, ...]:
        """All-gather the headers outside an all-reduce. The SEND activity lets hang detection blame a peer."""
        self.page.enter(Activity.SEND, self.state.step)
        headers = tree.gather_headers(msgspec.structs.replace(self._header(plan), shards=records))
        self.page.enter(Activity.IDLE, self.state.step)
        return headers

    def _header(self, plan: Plan, records: tuple[ShardRecord, ...] = ()) -> Header:
        generation = plan.generation
        is_due = bool(records) and records[0].shard == 0 and self._saving.is_due()
        save = is_due or (bool(records) and self._saving.is_outstanding(self.channel.wanted_save, self.state.step + 1))
        save |= self.checkpointing.needs_new_save
        step, newest = self.state.step, max(generation, self.channel.newest_plan())
        return Header(step, step, newest, save, b"", records, self._saving.published, profile=self.profiling.announced)

    def _close(self, plan: Plan, group: Group, tree: Reduce) -> Stopped:
        """Save the state that all members hold, and end once it is published."""
        self._commit(self._gather_headers(plan, tree), plan)
        self.channel.update_report(state="saving")
        self._save(plan, group)
        self._saving.wait(self.state.step, group.poll)
        self._gather_headers(plan, tree)  # no member exits before rank 0 has published the checkpoint
        return Stopped(self.state.step)

    def _evaluate(self, plan: Plan, group: Group, tree: Reduce, groups: RankGroups) -> None:
        if self.step.model.program.evaluate is None:
            return
        self.page.enter(Activity.EVALUATE, self.state.step)
        self.channel.update_report(state="evaluating")
        records = evaluate(self.step, self.work.shards, self.work.shard_batch, groups.shards)
        self.step.end_exchanges()
        self.step.drop_metrics()
        headers = self._gather_headers(plan, tree, records if groups.reports_loss else ())
        self._evaluation = aggregate_metrics(collect_records(headers), prefix=EVALUATION_PREFIX)
        for name, value in self._evaluation.items():
            self._buffer_record(plan, self._metric_kind, name, value)
        self._commit(headers, plan)
        if self.work.monitor is not None:
            self._track_best(self.work.monitor, plan, group, tree)

    def _track_best(self, monitor: Monitor, plan: Plan, group: Group, tree: Reduce) -> None:
        """Count the evaluation, and publish a checkpoint if it is the best so far. Safe to repeat."""
        state = observe(self._monitor, monitor, self.state.step, self._evaluation)
        if is_best := state.is_best(self.state.step):
            state = state.with_digest(self._hash_weights(plan, group, tree))
        self._monitor = state
        for name, value in state.metrics.items():
            self._buffer_record(plan, self._metric_kind, name, value)
        # Training must wait: if a writer died after the next update, these weights could not be saved again.
        if is_best and not self._is_saved_as_best(plan, group, tree):
            self._begin_save(plan, group)
            self._saving.wait(self.state.step, group.poll)
        self._commit(self._gather_headers(plan, tree), plan)

    def _is_saved_as_best(self, plan: Plan, group: Group, tree: Reduce) -> bool:
        """Agree on whether this step's checkpoint is marked as best. One from a pause may predate the evaluation."""
        if not self._saving.has(self.state.step):
            return False
        self.page.enter(Activity.SAVE, self.state.step)
        is_missing = group.rank == 0 and find_best_step(self.storage, self.work.job) != self.state.step
        self.page.enter(Activity.SEND, self.state.step)
        return not tree.gather_headers(msgspec.structs.replace(self._header(plan), save=is_missing))[0].save

    def _hash_weights(self, plan: Plan, group: Group, tree: Reduce) -> str:
        header, is_legacy = self._header(plan), self.work.legacy_numerics
        return weights_sha256(self.state, group, tree, header, plan.layout.network, is_legacy=is_legacy)

    def _finish(self, plan: Plan, group: Group, tree: Reduce, groups: RankGroups) -> Finished:
        self.conformance.flush(group.poll)
        self._commit(self._gather_headers(plan, tree), plan)
        stopped_early = self.state.step < self.steps_total
        if stopped_early:  # this step has been evaluated, but has skipped the data check of a last step
            self.step.feed.verify_first_batch()
        else:
            self._evaluate(plan, group, tree, groups)
        self.channel.update_report(state="saving")
        began, saves = time.perf_counter(), self.checkpointing
        self.channel.report_durations(checkpoint_blocked=saves.blocked_seconds, checkpoint_count=float(saves.count))
        self._save(plan, group)
        self._saving.wait(self.state.step, group.poll)
        self.page.enter(Activity.IDLE, self.state.step)
        checking = self.conformance.conclude(group.poll)
        self._gather_headers(plan, tree)  # no member ends before the checkpoint and the verdicts are published
        self.channel.report_durations(
            checkpoint_final=time.perf_counter() - began - checking, **self._reporting.times.summary(self.step.clock)
        )
        digest = self._hash_weights(plan, group, tree)
        result = Result(
            self.state.step, self.step.sampling.samples_before(self.state.step), self._evaluation,
            digest, self.state.ledger.hex(),
            number_of(self.storage, self.work.job, self.state.step), stopped_early, self._monitor.best,
            bitwise_reproducible=self._is_reproducible, conformance=self.conformance.read_verdicts(),
        )  # fmt: skip
        return Finished(result)
