"""The training loop of one generation. Audits, anomalies, evaluation and checkpoints are hooks (hooks.py).

`Trainer._train` is the loop, and `Trainer._run_step` is one step. All members run the same collective operations in
this order:

    before_step      TransportSwitch changes to HCCL once all members are ready; RungGate waits at a sweep's rung;
                     RolloutHook generates and scores the samples; Auditor recomputes the next replica's micro-batches
    passes           forward and backward, which ConformanceRecorder and Auditor observe. Across nodes, the exchange
                     of gradient buckets may begin here.
    fence            waits until no checkpoint reads the state that the update will modify
    all-reduce       1. all-gather of the headers, with the losses, the newest plan and the requests for a checkpoint,
                        and the exchange of partial gradient sums. Earlier steps are now committed, and are reported.
                     2. all-gather of the reduced slices, and then the sum of tied gradients across pipeline stages
                     3. if the model or the optimizer is partitioned, a second all-gather of headers: all members have
                        their gradients, and share their norms and digests
    after_reduce     Auditor compares gradients; AnomalyGuard checks the step, and explains a bad one; Checkpointer
                     notes a requested checkpoint
    update           the optimizer step, a skip or a rollback; then the all-gather of ZeRO-1 weights, the increment of
                     `state.step` and, across numeric classes, the synchronization of the replicas
    after_update     Auditor compares states; Warner sends the warnings of the passes
    before_leave     only for a newer plan: Auditor may ask for one more step; Checkpointer secures pending saves;
                     an all-gather of headers commits the step, and the generation ends
    after_step       AnomalyGuard adds a restore point; Evaluator evaluates; ScriptHook runs an elastic script's
                     callbacks; Checkpointer saves
    after_training   only at the end: SupervisionHook checks a script's training cell; ScriptHook runs the rest of
                     the script

A step is committed once all members have applied it. A generation begins with `reconcile`, the exchange of tensor names
and then `after_step`, unless it only saves the state of a job that stops. Members that leave for a newer plan skip
`after_step`, which the next generation therefore runs for them. A lost peer raises an exception that ends the
generation. `reconcile` then brings all members to the latest applied step, and completes one that only some partitions
have applied.

`rank_state.state.step` counts the completed steps, so it is also the zero-based `index` of the step in progress.
`rank_state.engine` is the `Step` object that runs the passes and the optimizer.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Literal

from workers.collectives.group import Group
from workers.collectives.reduce import create_all_reduce
from workers.common.errors import DivergenceError, ProgramError, WorkerError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.common.storage.checkpoints.lineage import number_of
from workers.common.wire.activity import Activity
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Plan, Work
from workers.common.wire.reports import Result
from workers.compute.device.runtime import is_cpu_target
from workers.compute.engine.passes import Clock
from workers.compute.engine.step import Computed
from workers.numerics.mesh import find_groups
from workers.numerics.metrics import check_nonzero_weight
from workers.numerics.policies.anomalies import find_missing_update
from workers.numerics.policies.voting import FaultAttribution
from workers.numerics.records import StepRecords
from workers.rank.features.auditing import Auditor
from workers.rank.features.checkpointer import Checkpointer, Guarantee
from workers.rank.features.evaluating import Evaluator, RungGate
from workers.rank.features.guarding import AnomalyGuard
from workers.rank.features.rolling_out import create_rollout_hook
from workers.rank.features.transport_switch import TransportSwitch
from workers.rank.generation import Generation
from workers.rank.hooks import NO_OBSERVER, PROGRAM_HOOKS, ConformanceRecorder, Hook, ReducedStep, Warner
from workers.rank.membership.regroup import LeaveFor, count_committed_steps, decide_next_action
from workers.rank.membership.replica_sync import ReplicaSync
from workers.rank.rank_state import RankState
from workers.rank.reconciliation import create_step_sync, reconcile
from workers.rank.supervising import SupervisionHook
from workers.rank.telemetry.step_times import StepWatch

Outcome = Result | Literal["stopped", "left"]
"""How a generation ends: with the job's result, at a published checkpoint, or by leaving for a newer plan."""


class _Left(WorkerError):
    """All members leave for a newer plan."""


class Trainer:
    """Trains in one generation. It alone begins and finishes the gradient all-reduce."""

    def __init__(self, rank_state: RankState, plan: Plan, group: Group) -> None:
        reduce = create_all_reduce(
            plan,
            group,
            find_groups(plan, group.rank),
            rank_state.engine.gradient_layout,
            rank_state.engine.allocator,
            overlaps=rank_state.work.execution != "graph",  # a single graph returns all gradients at once
            is_one_bit=rank_state.work.precision.is_one_bit,
        )
        self.rank_state = rank_state
        self.generation = Generation(rank_state, plan, group, reduce)
        self._replica_sync: ReplicaSync | None = None
        """Set if the generation spans numeric classes."""
        self._switch = TransportSwitch(self.generation)
        self._auditor = Auditor(self.generation)
        self._checkpointer = Checkpointer(self.generation)
        self._guard = AnomalyGuard(self.generation, self._auditor, self._checkpointer)
        self._hooks: list[Hook] = []
        self._leave_if_planned = partial(_leave_if_planned, self.generation, self._hooks)
        self._rollout_hook = create_rollout_hook(self.generation, self._checkpointer)
        self._evaluator = Evaluator(self.generation, self._checkpointer, self._leave_if_planned, self._rollout_hook)

    def _create_hooks(self, serve_commands: Callable[[], None]) -> list[Hook]:
        """Return the hooks that the job uses, in the order of their calls."""
        work = self.rank_state.work
        hooks: list[Hook] = [self._switch]
        if work.rung_divisor > 1:
            leave = self._leave_if_planned
            hooks.append(RungGate(self.generation, self._checkpointer, self._evaluator, leave, serve_commands))
        if self._rollout_hook is not None:
            hooks.append(self._rollout_hook)
        hooks.append(ConformanceRecorder(self.generation))
        if work.audit:
            hooks.append(self._auditor)
        hooks += [self._guard, Warner(self.generation)]
        schedules_evaluations = work.evaluate_every or work.eval_on_start or work.monitor is not None
        if schedules_evaluations:
            hooks.append(self._evaluator)
        model = self.rank_state.engine.model
        if model.supervisor is not None:
            hooks.append(SupervisionHook(self.generation, model.supervisor))
        hooks += [create(self.generation) for create in PROGRAM_HOOKS]
        # The checkpointer comes last, so that a step's checkpoint includes what the other hooks have changed after the
        # step, such as the early stopping state.
        return [*hooks, self._checkpointer]

    def run(self, serve_commands: Callable[[], None]) -> Outcome:
        """Train until the generation ends. Raise PeerLost if a peer is lost. `serve_commands` runs between steps."""
        self._hooks.extend(self._create_hooks(serve_commands))
        try:
            with self._switch.attach():
                self._enter()
                if self.generation.plan.is_closing:
                    return self._close()
                self._switch.prepare_steps()  # after the report, so that the controller's deadlines do not count it
                return self._train(serve_commands)
        except _Left:
            return "left"
        except DivergenceError as error:
            # Replicas whose states differ at the same step count as a failed audit.
            if self.rank_state.work.audit and kind_of(Reason.from_error(error)) == Code.REFUSED_STATES:
                what = Reason.of("audit_state", step=self.rank_state.state.step)
                raise self._auditor.make_corruption_error(FaultAttribution(), what) from error
            raise
        finally:
            self._hooks.clear()  # a reference cycle would keep the generation's buffers until a garbage collection

    def _train(self, serve_commands: Callable[[], None]) -> Result:
        """Run steps until the job is done. Raises _Left when the members leave for a newer plan."""
        rank_state = self.rank_state
        plan = self.generation.plan
        micro_batches = range(*self.generation.groups.micro_batches)
        rank_state.conformance.enter(
            rank_state.engine, plan.generation, micro_batches, is_restart=plan.restore is not None
        )
        while True:
            # This comes first, because the previous generation may have ended before its evaluation or its save.
            for hook in self._hooks:
                hook.after_step()
            if rank_state.is_done:
                return self._finish()
            serve_commands()
            headers = self._run_step()
            self._leave_if_planned(headers)

    def _run_step(self) -> tuple[Header, ...]:
        """Compute, reduce and apply one step. Return the headers of its all-reduce."""
        for hook in self._hooks:
            hook.before_step()
        engine = self.rank_state.engine
        index = self.rank_state.state.step
        rollout_seconds = 0.0 if self._rollout_hook is None else self._rollout_hook.seconds
        watch = StepWatch(engine.clock, self.generation.reduce, self.generation.group, rollout_seconds)
        computed = self._compute_gradients(index)
        try:
            reduced = self._reduce_gradients(index, computed)
        finally:
            engine.release(list(computed.sums.values()))
        for hook in self._hooks:
            hook.after_reduce(reduced)
        self._update(reduced.records)
        self._record_throughput(watch.end(), reduced.records)
        for hook in self._hooks:
            hook.after_update()
        return reduced.headers

    def _enter(self) -> None:
        """Reach the members' latest state, and report that this rank trains."""
        rank_state = self.rank_state
        generation = self.generation
        began = time.monotonic()
        reconcile(generation)
        # Set this only after the copy. If that is interrupted, a joining rank has a mix of old and new tensors, and
        # must not be a source in the next generation.
        rank_state.holds_state = True
        rank_state.checkpointing.duplicates = generation.tensors.duplicates
        rank_state.digest_initial_weights(generation.tensors)
        self._replica_sync = create_step_sync(generation)
        rank_state.reporting.enter(rank_state.state.step, generation.group.rank, generation.group.size)
        rank_state.saving.enter(generation.plan, rank_state.state.step)
        rank_state.moved_at = time.monotonic()
        step = rank_state.state.step
        generation_number = generation.plan.generation
        report = rank_state.channel.report
        metrics = rank_state.progress.describe_budget(step, rank_state.steps_total) | report.metrics
        rank_state.channel.update_report(
            state="training",
            generation=generation_number,
            lived=generation_number,
            applied=step,
            entered=step,
            steps_total=rank_state.steps_total,
            seconds=report.seconds | {"copy": time.monotonic() - began},
            metrics=metrics | rank_state.monitor.metrics | rank_state.step_monitor.report_counts(step),
            **rank_state.reporting.position(step),
            **rank_state.reporting.describe_step_times(),
        )
        rank_state.engine.enter(generation.transport, generation.groups, rank_state.page)
        rank_state.engine.digests_sums = generation.group.size > 1 and not rank_state.work.is_relaxed

    def _compute_gradients(self, index: int) -> Computed:
        """Run this rank's micro-batches. The all-reduce may already send gradients during the backward passes."""
        generation = self.generation
        engine = self.rank_state.engine
        seed_and_step = engine.sampling.seed, index
        begin_all_reduce = partial(
            generation.gradient_reduce.begin, seed_and_step, self.rank_state.count_micro_batches(), engine.model.reduced
        )
        with ExitStack() as observers:
            for hook in self._hooks:
                if (observer := hook.observe_passes()) is not NO_OBSERVER:
                    observers.enter_context(observer)
            return engine.compute(
                index, generation.groups.micro_batches, self.rank_state.page, generation.group.poll, begin_all_reduce
            )

    def _reduce_gradients(self, index: int, computed: Computed) -> ReducedStep:
        """Complete the all-reduce into `model.reduced`."""
        rank_state = self.rank_state
        generation = self.generation
        engine = rank_state.engine
        reduce = generation.gradient_reduce
        self._checkpointer.fence()  # it may raise, so it precedes the exchange after which a peer may apply the step

        # All-gather the headers, and exchange the partial sums.
        # The ranks of a replica share their micro-batches. Only one sends the records, or the loss weight that divides
        # the gradients would be counted several times.
        own_records = computed.records if generation.groups.reports_loss else ()
        header = generation.make_header(own_records)
        header = rank_state.step_monitor.annotate_header(header, computed.digests)
        rank_state.page.enter(Activity.SEND, index)
        totals = reduce.collect(header, rank_state.count_micro_batches(), computed.sums)
        # A rank cannot report a step right after its update, because it may die as the only member that has applied it.
        # These headers prove that all members have applied the previous step.
        generation.report_committed_steps(totals.headers)
        records = totals.records
        rank_state.step_monitor.begin(generation.tensors, totals.headers, records)
        if rank_state.work.anomaly.action == "fail":  # otherwise the loss is NaN, and the step is dropped
            check_nonzero_weight(index, totals.weight)

        # Reduce this rank's slice, and all-gather the slices.
        rank_state.page.enter(Activity.GATHER, index)
        reduce.finish(replace(totals, hasher=engine.reset_hasher()), engine.model.reduced)
        engine.sum_tied(generation.group, generation.groups)

        # No partition of a model may apply the step until all have their gradients. See step_commit.py.
        table = generation.tensors.table
        if generation.plan.layout.ranks > 1:
            rank_state.step_commit.agree(generation.make_header(), reduce, table, records, rank_state.measure_update())
        else:
            rank_state.step_commit.measure(table, rank_state.measure_update())
        return ReducedStep(computed, totals.headers, records)

    def _update(self, records: StepRecords) -> None:
        """Apply or drop the checked step, and count it."""
        rank_state = self.rank_state
        rank_state.page.enter(Activity.APPLY, rank_state.state.step)
        rank_state.update_weights(self.generation.plan)
        self.generation.share_weights()
        # The step counts only once the ZeRO-1 all-gather has ended. If a peer is lost during it, `StepCommit.is_begun`
        # keeps the next generation from updating this rank's shard a second time.
        rank_state.complete_step(self.generation.plan, records)
        self._synchronize_replicas()
        rank_state.page.enter(Activity.IDLE, rank_state.state.step)

    def _synchronize_replicas(self) -> None:
        """Remove the rounding differences between the replicas' updates, if the generation spans numeric classes."""
        if self._replica_sync is None:
            return
        with self.rank_state.page.within(Activity.SEND):
            has_copied = self._replica_sync.synchronize(self.rank_state.state, self.generation.fence)
        if has_copied:
            self.generation.share_weights()

    def _record_throughput(self, spent: Clock, records: StepRecords) -> None:
        rank_state = self.rank_state
        plan = self.generation.plan
        rollouts = None if self._rollout_hook is None else self._rollout_hook.summarize_times()
        rank_state.reporting.add_step_time(spent, rollouts)
        ranks = len(plan.members) if self._replica_sync is None else None
        rates = rank_state.progress.measure_throughput(rank_state.state.step, records, spent.total, ranks)
        for name, value in rates.items():
            rank_state.record(plan, "reading", name, value)
        if spent.transferred:
            rank_state.record(plan, "reading", "host_device_bytes", float(spent.transferred))
        # Rollouts wait for their rewards, and a graph's call may include the wait for the device.
        is_launching = rollouts is None and _launches_kernels(rank_state.work)
        if is_launching and (share := rank_state.reporting.measure_host_share()) is not None:
            rank_state.record(plan, "reading", "host_busy_share", share)
        rank_state.profiling.after_step(rank_state.state.step, spent, plan)

    def _close(self) -> Literal["stopped"]:
        """Save the state that all members hold, and end once it is published."""
        self.generation.barrier()
        self.rank_state.channel.update_report(state="saving")
        self._checkpointer.save(Guarantee.DURABLE)
        return "stopped"

    def _finish(self) -> Result:
        """Evaluate and save the last step, and wait for the conformance check."""
        rank_state = self.rank_state
        step = rank_state.state.step
        rank_state.conformance.flush(self.generation.group.poll)
        # This is also a barrier: the conformance check may conclude only after all ranks have stored their recordings.
        peak_device_memory = self.generation.gather_peak_device_memory()
        if (why := find_missing_update(rank_state.step_monitor.history, step)) is not None:
            raise ProgramError(why)
        stopped_early = step < rank_state.steps_total
        if stopped_early:  # this step has been evaluated, but lacks a last step's data check
            rank_state.engine.verify_data(rank_state.page)
        else:
            self._evaluator.evaluate()
        self._save_last_step()
        for hook in self._hooks:
            hook.after_training()
        return Result(
            step,
            rank_state.count_samples(),
            rank_state.evaluation,
            self.generation.hash_weights(),
            rank_state.format_ledger(),
            number_of(rank_state.storage, rank_state.work.job, step),
            stopped_early,
            rank_state.monitor.best,
            bitwise_reproducible=rank_state.is_reproducible,
            conformance=rank_state.conformance.read_verdicts(),
            step_counts=rank_state.step_monitor.count_steps(step),
            peak_device_memory=peak_device_memory,
        )

    def _save_last_step(self) -> None:
        """Publish the last checkpoint and the conformance verdicts. No member may exit before both are stored."""
        rank_state = self.rank_state
        checkpointing = rank_state.checkpointing
        rank_state.channel.update_report(state="saving")
        rank_state.channel.report_durations(
            checkpoint_blocked=checkpointing.blocked_seconds, checkpoint_count=float(checkpointing.count)
        )
        began = time.perf_counter()
        check_seconds = 0.0

        def conclude_check() -> None:
            nonlocal check_seconds
            rank_state.page.enter(Activity.IDLE, rank_state.state.step)
            check_seconds = rank_state.conformance.conclude(self.generation.group.poll)

        self._checkpointer.save(Guarantee.DURABLE, then=conclude_check)
        rank_state.channel.report_durations(
            checkpoint_final=time.perf_counter() - began - check_seconds,
            **rank_state.reporting.summarize_step_times(rank_state.engine.clock),
        )


def _launches_kernels(work: Work) -> bool:
    """Return whether Python launches a rank's kernels on an NPU, which runs them asynchronously."""
    return work.device == "npu" and work.execution != "graph" and not is_cpu_target()


def _leave_if_planned(generation: Generation, hooks: Sequence[Hook], headers: tuple[Header, ...]) -> None:
    """Raise _Left if all members have a newer plan, and the hooks agree. This is the only way to leave for one."""
    rank_state = generation.rank_state
    if not isinstance(decide_next_action(generation.plan.generation, headers), LeaveFor):
        return
    # The headers of a step's all-reduce predate its update. Those of a waiting hook are current.
    follows_update = count_committed_steps(headers) < rank_state.state.step
    if not all(hook.before_leave() for hook in hooks):
        return
    if follows_update:  # only new headers show that all members have applied the step
        headers = generation.gather_headers()
    generation.report_committed_steps(headers)
    raise _Left
