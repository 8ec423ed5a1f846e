"""The training loop of one generation: compute, all-reduce, optimizer step, evaluation and checkpointing.

After each step, regroup.py decides whether the generation continues. A lost peer raises an exception that ends the
generation and leaves the state at the last applied step.
"""

import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Literal

from workers.collectives.group import Group
from workers.collectives.reduce import create_all_reduce
from workers.common.errors import BadStep, DivergenceError, ProgramError
from workers.common.messages.reason import Reason, kind_of
from workers.common.storage.lineage import number_of
from workers.common.wire.activity import Activity
from workers.common.wire.headers import Header, ShardRecord
from workers.common.wire.protocol import Plan
from workers.common.wire.reports import Record, Result
from workers.compute.engine.observers import TracingExecutor
from workers.compute.engine.step import Clock, Computed
from workers.numerics.anomalies import Anomaly, add_restore_point, find_missing_update
from workers.numerics.early_stopping import should_stop
from workers.numerics.mesh import find_groups
from workers.numerics.metrics import check_finite_losses, check_nonzero_weight, collect_records, sum_tokens
from workers.numerics.voting import Blame
from workers.rank.answers import Superseded
from workers.rank.auditing import Auditor, summarize
from workers.rank.evaluating import report_metrics, run_evaluation
from workers.rank.generation import Generation
from workers.rank.inspecting import find_samples
from workers.rank.rank_state import RankState
from workers.rank.reconciliation import create_step_sync, reconcile
from workers.rank.regroup import Continue, LeaveFor, Verdict, after_step
from workers.rank.replica_sync import ReplicaSync
from workers.rank.step_times import StepWatch

Outcome = Result | Literal["stopped", "left"]
"""How a generation ends: with the job's result, at a published checkpoint, or by leaving for a newer plan."""
RUNG_POLL_SECONDS = 0.05


class Trainer:
    """Trains in one generation. It alone begins and finishes the gradient all-reduce."""

    def __init__(self, local: RankState, plan: Plan, group: Group) -> None:
        reduce = create_all_reduce(
            plan, group, find_groups(plan, group.rank), local.step.model.layout, local.step.tp_group.zeros,
            overlaps=local.work.execution != "graph",  # a single graph returns all gradients at once
            is_one_bit=local.work.precision.is_one_bit,
        )  # fmt: skip
        self.local, self.generation = local, Generation(local, plan, group, reduce)
        self._replica_sync: ReplicaSync | None = None
        """Set if the generation spans numeric classes."""
        self._auditor = Auditor(self.generation)
        self._rung = -(-local.steps_total // local.work.rung_divisor)

    def run(self, before_step: Callable[[], None]) -> Outcome:
        """Train until the generation ends. Raise PeerLost if a peer is lost: the state stays as last applied."""
        try:
            return self._train(before_step)
        except Superseded:
            return "left"
        except DivergenceError as error:
            if self.local.work.audit and kind_of(Reason.from_error(error)) == "refused_states":
                raise self._auditor.accuse(Blame(), Reason.of("audit_state", step=self.local.state.step)) from error
            raise

    def _train(self, before_step: Callable[[], None]) -> Outcome:
        local, generation, plan = self.local, self.generation, self.generation.plan
        self._enter()
        if plan.is_closing:
            self._close()
            return "stopped"
        shards = range(*generation.groups.shards)
        local.conformance.enter(local.step, plan.generation, shards, is_restart=plan.restore is not None)
        # The previous generation may have ended during this step's evaluation or save, so repeat them.
        self._after_step(is_save_requested=False)
        while not self._is_done():
            if local.state.step >= self._rung:
                return self._wait_at_rung(before_step)
            before_step()
            match self._run_step():
                case LeaveFor() if self._auditor.allows_leaving():
                    generation.commit(generation.gather_headers())
                    return "left"
                case verdict:
                    self._after_step(is_save_requested=verdict == Continue(save=True))
        return self._finish()

    def _enter(self) -> None:
        """Reach the members' latest state, and report that this rank trains."""
        local, generation, began = self.local, self.generation, time.monotonic()
        reconcile(generation)
        local.holds_state = True
        self._replica_sync = create_step_sync(generation)
        local.reporting.enter(local.state.step, generation.group.rank, generation.group.size)
        local.saving.enter(generation.plan, local.state.step)
        local.moved_at = time.monotonic()
        step, number, report = local.state.step, generation.plan.generation, local.channel.report
        local.channel.update_report(
            state="training", generation=number, lived=number, applied=step, entered=step,
            steps_total=local.steps_total, seconds=report.seconds | {"copy": time.monotonic() - began},
            metrics=report.metrics | local.monitor.metrics | local.journal.report_counts(step),
            **local.reporting.position(step), **local.reporting.times.get_report_fields(),
        )  # fmt: skip
        local.step.enter(generation.group, generation.groups, local.page)
        local.step.digests_sums = generation.group.size > 1 and not local.work.is_relaxed

    def _run_step(self) -> Verdict:
        local, generation, step, index = self.local, self.generation, self.local.step, self.local.state.step
        auditor = self._auditor
        tracer = auditor.create_tracer() if auditor.is_due(index, may_be_last=self._may_end_after(index + 1)) else None
        recomputed = () if tracer is None else auditor.recompute()
        watch = StepWatch(step.clock, generation.reduce, generation.group)
        computed = self._compute_gradients(index, tracer)
        try:
            headers, records = self._reduce_gradients(index, computed)
        finally:
            step.release(list(computed.sums.values()))
        if tracer is not None:
            auditor.compare((*tracer.entries, *summarize(computed)), recomputed)
        self._review_step()
        if (anomaly := local.judge_step()) is not None:
            self._explain_anomaly(anomaly, records, computed)
        local.page.enter(Activity.APPLY, index)
        local.update_weights(generation.plan)
        generation.share_weights()
        local.complete_step(generation.plan, records)
        self._synchronize_replicas()
        local.page.enter(Activity.IDLE, local.state.step)
        self._record_throughput(watch.end(), records)
        if tracer is not None:
            auditor.conclude()
        return after_step(generation.plan.generation, headers)

    def _wait_at_rung(self, before_step: Callable[[], None]) -> Outcome:
        """Report this step's metrics, and wait for the next plan. Early stopping ignores the extra evaluation."""
        local, generation, number = self.local, self.generation, self.generation.plan.generation
        if not self._evaluates_after(local.state.step):
            report_metrics(generation)
        generation.commit(generation.gather_headers())
        if generation.group.rank == 0:
            local.channel.record(Record("rung", number, local.state.step, "", float(local.work.rung_divisor)))
        local.channel.flush()
        while not isinstance(after_step(number, generation.gather_headers()), LeaveFor):
            before_step()
            generation.group.poll()
            time.sleep(RUNG_POLL_SECONDS)
        return "left"

    def _may_end_after(self, step: int) -> bool:
        monitor = self.local.work.monitor
        is_last_chance = monitor is not None and monitor.patience == self.local.monitor.stale + 1
        return step == self._rung or (is_last_chance and self._evaluates_after(step))

    def _review_step(self) -> None:
        """Let a subclass see the reduced gradients before they are judged."""

    def _explain_anomaly(self, anomaly: Anomaly, records: tuple[ShardRecord, ...], computed: Computed) -> None:
        """Rule out the hardware, and find the samples. Raise BadStep, after a checkpoint, if the job must fail."""
        local, generation, plan = self.local, self.generation, self.generation.plan
        if not local.journal.is_shared:  # ranks of earlier releases would join none of these exchanges
            raise BadStep(Reason.of("anomaly_unexplained", step=anomaly.step, why=anomaly.why))
        generation.gather_headers()  # peers may still read the gradient buffers
        if len(plan.members) > plan.layout.network and not local.work.is_relaxed:
            claimed = summarize(computed)
            self._auditor.compare(claimed, self._auditor.recompute()[-len(claimed) :])
        local.journal.samples = find_samples(generation, anomaly, records)
        if anomaly.action == "fail":
            local.step_commit.end()
            local.channel.record(*local.list_journal_records(plan))
            self._save_durably()
            raise BadStep(local.journal.describe_anomaly())

    def _compute_gradients(self, index: int, tracer: TracingExecutor | None) -> Computed:
        """Run this rank's micro-batches. The all-reduce may already send gradients during the backward passes."""
        generation, step = self.generation, self.local.step
        key, occupied = (step.sampling.seed, index), step.sampling.occupied(index)
        begin = partial(generation.reduce.begin, key, occupied, step.model.reduced)
        with self.local.conformance.recording(index), nullcontext() if tracer is None else tracer.attached():
            return step.compute(index, generation.groups.shards, self.local.page, generation.group.poll, begin)

    def _reduce_gradients(self, index: int, computed: Computed) -> tuple[tuple[Header, ...], tuple[ShardRecord, ...]]:
        """Complete the all-reduce into `model.reduced`. Return all members' headers and micro-batch records."""
        local, generation, step, reduce = self.local, self.generation, self.local.step, self.generation.reduce
        generation.fence()  # it may raise, so it precedes the exchange after which a peer may apply the step
        header = generation.make_header(computed.records if generation.groups.reports_loss else ())
        header = local.journal.annotate_header(header, generation.plan, step.model, computed.digests)
        local.page.enter(Activity.SEND, index)
        totals = reduce.collect(header, step.sampling.occupied(index), computed.sums)
        generation.commit(totals.headers)
        records = collect_records(totals.headers)
        local.journal.begin(generation.plan, totals.headers, records)
        if not (local.journal.is_shared or step.model.may_overflow()):
            check_finite_losses(index, records, generation.plan, generation.group.rank)
        if local.work.anomaly.action == "fail":  # otherwise the loss is NaN, and the step is dropped
            check_nonzero_weight(index, totals.weight)
        local.page.enter(Activity.GATHER, index)
        step.model.hasher.known.clear()  # an interrupted all-reduce may have left some
        reduce.finish(replace(totals, hasher=step.model.hasher), step.model.reduced)
        step.sum_tied(generation.group, generation.groups)
        if generation.plan.layout.ranks > 1:
            local.step_commit.agree(generation.make_header(), reduce, records, local.measure_update())
        else:
            local.step_commit.stats = local.measure_update()
        return totals.headers, records

    def _synchronize_replicas(self) -> None:
        """Remove the rounding differences between the replicas' updates, if the generation spans numeric classes."""
        if self._replica_sync is None:
            return
        with self.local.page.within(Activity.SEND):
            has_copied = self._replica_sync.synchronize(self.local.state, self.generation.fence)
        if has_copied:
            self.generation.share_weights()

    def _record_throughput(self, spent: Clock, records: tuple[ShardRecord, ...]) -> None:
        local, plan = self.local, self.generation.plan
        local.reporting.times.add(spent)
        if (tokens := sum_tokens(records)) is not None:
            local.record(plan, "reading", "tokens_per_second", tokens / spent.whole)
        if spent.transferred:
            local.record(plan, "reading", "host_device_bytes", float(spent.transferred))
        local.profiling.after(local.state.step, spent, plan)

    def _after_step(self, *, is_save_requested: bool) -> None:
        """Evaluate and save if due. All members decide identically, and the call is safe to repeat."""
        local, step = self.local, self.local.state.step
        history = local.journal.history = add_restore_point(local.journal.history, local.work.anomaly, step)
        if self._evaluates_after(step) and step < local.steps_total:
            run_evaluation(self.generation)
        every = local.work.checkpoint.keep_every
        if (step in history.restore_points or (every and step and step % every == 0)) and not self._is_done():
            self._save_durably()
        # The last step's state is saved by _finish, together with its evaluation.
        if self._is_done() or not (is_save_requested or local.saving.is_due_after(step)):
            return
        if local.storage.is_remote and not local.saving.has(step) and self._is_any_saving():
            local.saving.postpone()
        else:
            self._save()

    def _evaluates_after(self, step: int) -> bool:
        work = self.local.work
        every = work.evaluate_every or (0 if work.monitor is None else self.local.step.sampling.steps_per_epoch)
        return every > 0 and step % every == 0 if step else work.eval_on_start

    def _is_done(self) -> bool:
        local = self.local
        return local.state.step >= local.steps_total or should_stop(local.monitor, local.work.monitor)

    def _is_any_saving(self) -> bool:
        """Agree on whether a member is still uploading the previous checkpoint, which would block the next one."""
        is_busy = self.local.saving.is_busy(self.local.state.step, self.generation.plan, self.generation.group.poll)
        return any(header.save for header in self.generation.gather_headers(save=is_busy))

    def _save(self) -> None:
        if not self.local.saving.has(self.local.state.step):
            self.generation.begin_save()

    def _close(self) -> None:
        """Save the state that all members hold, and end once it is published."""
        self.generation.commit(self.generation.gather_headers())
        self.local.channel.update_report(state="saving")
        self._save_durably()

    def _save_durably(self) -> None:
        self._save()
        self.generation.wait_saved()
        self.generation.gather_headers()  # no member continues before rank 0 has published the checkpoint

    def _finish(self) -> Result:
        """Evaluate and save the last step, and wait for the conformance check."""
        local, generation, step = self.local, self.generation, self.local.state.step
        local.conformance.flush(generation.group.poll)
        generation.commit(generation.gather_headers())
        if (why := find_missing_update(local.journal.history, step)) is not None:
            raise ProgramError(why)
        if stopped_early := step < local.steps_total:
            local.step.feed.verify_first_batch()  # this step has been evaluated, but lacks a last step's data check
        else:
            run_evaluation(generation)
        local.channel.update_report(state="saving")
        began, saves = time.perf_counter(), local.checkpointing
        local.channel.report_durations(checkpoint_blocked=saves.blocked_seconds, checkpoint_count=float(saves.count))
        self._save()
        generation.wait_saved()
        local.page.enter(Activity.IDLE, step)
        checking = local.conformance.conclude(generation.group.poll)
        generation.gather_headers()  # no member ends before the checkpoint and the verdicts are published
        local.channel.report_durations(
            checkpoint_final=time.perf_counter() - began - checking, **local.reporting.times.summary(local.step.clock)
        )
        return Result(
            step, local.step.sampling.samples_before(step), local.evaluation, generation.hash_weights(),
            local.state.ledger.hex(), number_of(local.storage, local.work.job, step), stopped_early, local.monitor.best,
            bitwise_reproducible=local.is_reproducible, conformance=local.conformance.read_verdicts(),
            step_counts=local.journal.history.count_steps(step),
        )  # fmt: skip
