"""The hooks that evaluate: periodically, with the best checkpoint and sample generation, and at a sweep's rung."""

import time
from collections.abc import Callable

from workers.collectives.gather import gather_payloads
from workers.common.storage.checkpoints.verifying import find_best_step
from workers.common.wire.activity import Activity
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Monitor
from workers.common.wire.reports import Record
from workers.compute.engine.evaluation import evaluate_share
from workers.compute.engine.host_metrics import Values, compute_metrics, merge_metrics
from workers.data.evaluation_outputs import OutputStore, check_output_size, decode_batches, encode_batches
from workers.numerics.metrics import EVALUATION_PREFIX, aggregate_metrics
from workers.numerics.policies.early_stopping import observe
from workers.numerics.records import collect_records
from workers.program import Evaluation
from workers.rank.features.checkpointer import Checkpointer, Guarantee
from workers.rank.features.completions import record_completions
from workers.rank.features.rolling_out import RolloutHook
from workers.rank.generation import Generation
from workers.rank.hooks import Hook, LeaveIfPlanned

RUNG_POLL_SECONDS = 0.05


class Evaluator(Hook):
    """Runs the job's evaluations. Each is safe to repeat after a regroup."""

    def __init__(
        self,
        generation: Generation,
        checkpointer: Checkpointer,
        leave_if_planned: LeaveIfPlanned,
        rollout_hook: RolloutHook | None,
    ) -> None:
        super().__init__(generation)
        self._rollout_hook = rollout_hook
        self._checkpointer = checkpointer
        self._leave_if_planned = leave_if_planned

    def after_step(self) -> None:
        """Evaluate if due. The last step is evaluated when the job ends."""
        step = self._rank_state.state.step
        if self._rank_state.evaluates_after(step) and step < self._rank_state.steps_total:
            self.evaluate()

    def evaluate(self) -> None:
        """Report the metrics of the current weights, and their completions of the evaluation prompts."""
        rank_state = self._rank_state
        step = rank_state.state.step
        self.generate_deferred_completions()  # the last checkpoint must not pin those of earlier evaluations
        # Mark the completions as pending before the step is saved, so that a failure or an outage only defers them.
        if rank_state.prompts is not None and step not in rank_state.pending_completions:
            rank_state.pending_completions += (step,)
        self.report_metrics()
        # The initial weights cannot be the best.
        has_trained_metrics = rank_state.has_evaluation and step > 0
        if has_trained_metrics and rank_state.work.monitor is not None:
            self._track_best(rank_state.work.monitor)
        if rank_state.prompts is not None and self._publish_for_completions():
            record_completions(self._generation, rank_state.prompts, step, self._leave_if_planned)

    def report_metrics(self) -> None:
        """Evaluate the current weights and report the metrics, if the program has an evaluation."""
        rank_state = self._rank_state
        if not rank_state.has_evaluation:
            return
        rank_state.page.enter(Activity.EVALUATE, rank_state.state.step)
        rank_state.channel.update_report(state="evaluating")
        if self._rollout_hook is None:
            headers, values = _evaluate_dataset(self._generation)
        else:
            values = self._rollout_hook.evaluate()
            headers = self._generation.gather_headers()
        rank_state.evaluation = values
        rank_state.record_metrics(self._generation.plan, values)
        self._generation.report_committed_steps(headers)

    def _publish_for_completions(self) -> bool:
        """Save this step. Return False if a storage outage defers its completions to the next evaluation."""
        rank_state = self._rank_state
        self._generation.barrier()
        # At the end or at a rung, there may be no next evaluation to defer to, so the job waits for the storage.
        is_last = rank_state.is_done or rank_state.state.step >= rank_state.rung
        if is_last or not rank_state.storage.is_remote:
            self._checkpointer.save(Guarantee.DURABLE)
            return True
        self._checkpointer.save(Guarantee.PINNED)
        return self._checkpointer.wait_unless_delayed()

    def generate_deferred_completions(self) -> None:
        """If the job may end at this step, wait for the storage and generate the completions of earlier evaluations."""
        rank_state = self._rank_state
        if rank_state.prompts is None:
            return
        previous_step = rank_state.state.step - 1
        has_deferred = any(step <= previous_step for step in rank_state.pending_completions)
        is_due = has_deferred and rank_state.may_end_after(rank_state.state.step)
        # After an interrupted evaluation, members may differ in both conditions, so any one of them decides.
        headers = self._generation.gather_headers(flag=is_due)
        if any(header.flag for header in headers):
            self._checkpointer.wait_pinned()
            self._generation.barrier()
            record_completions(self._generation, rank_state.prompts, previous_step, self._leave_if_planned)

    def _track_best(self, monitor: Monitor) -> None:
        """Count the evaluation, and save a checkpoint if it is the best so far."""
        rank_state = self._rank_state
        step = rank_state.state.step
        is_recovering = rank_state.step_monitor.is_recovering(step)
        # A regroup can repeat this evaluation. `observe` ignores a step that it has counted, or a failure could make
        # the job stop earlier than an uninterrupted run.
        observed = observe(rank_state.monitor, monitor, step, rank_state.evaluation, is_recovering=is_recovering)
        is_best = observed.is_best(step)
        rank_state.monitor = observed.with_digest(self._generation.hash_weights()) if is_best else observed
        rank_state.record_metrics(self._generation.plan, rank_state.monitor.metrics)
        if is_best and not self._is_saved_as_best():
            guarantee = Guarantee.DURABLE if rank_state.is_done else Guarantee.PINNED
            self._checkpointer.save(guarantee, is_stale=True)
        else:
            self._generation.barrier()

    def _is_saved_as_best(self) -> bool:
        """Agree on whether this step's checkpoint is marked as best. One from a pause may predate the evaluation."""
        rank_state = self._rank_state
        step = rank_state.state.step
        if not rank_state.saving.has_save(step):
            return False
        rank_state.page.enter(Activity.SAVE, step)
        is_reader = self._generation.group.rank == 0  # one rank reads the storage for all
        is_missing = is_reader and find_best_step(rank_state.storage, rank_state.work.job) != step
        # Ranks that read the storage at different times could disagree, and only some would join the save's barrier.
        return not self._generation.broadcast_flag(flag=is_missing)


class RungGate(Hook):
    """Holds a sweep's trial at its rung. Only a newer plan continues it."""

    def __init__(
        self,
        generation: Generation,
        checkpointer: Checkpointer,
        evaluator: Evaluator,
        leave_if_planned: LeaveIfPlanned,
        serve_commands: Callable[[], None],
    ) -> None:
        super().__init__(generation)
        self._checkpointer = checkpointer
        self._leave_if_planned = leave_if_planned
        self._evaluator = evaluator
        self._serve_commands = serve_commands

    def before_step(self) -> None:
        """At the rung, report the metrics and wait. Early stopping ignores the extra evaluation."""
        rank_state = self._rank_state
        generation = self._generation
        step = rank_state.state.step
        if step < rank_state.rung:
            return
        if not rank_state.evaluates_after(step):
            self._checkpointer.fence()  # this step may be pinned, and a moving average replaces the weights
            self._evaluator.report_metrics()
            self._evaluator.generate_deferred_completions()
        self._checkpointer.wait_pinned()  # the sweep may end the trial, and export its best checkpoint
        generation.barrier()
        if generation.group.rank == 0:
            rank_state.channel.record(
                Record("rung", generation.plan.generation, step, "", float(rank_state.work.rung_divisor))
            )
        rank_state.channel.flush()
        # The members must keep exchanging headers, because that is how they agree to leave for a newer plan.
        while True:  # until an exception ends the generation
            self._leave_if_planned(generation.gather_headers())
            self._serve_commands()
            generation.group.poll()
            time.sleep(RUNG_POLL_SECONDS)


def _evaluate_dataset(generation: Generation) -> tuple[tuple[Header, ...], dict[str, float]]:
    """Return the headers that carry the results of the program's `evaluate`, and its metrics."""
    rank_state = generation.rank_state
    groups = generation.groups
    model = rank_state.engine.model
    evaluation = model.program.evaluate
    assert evaluation is not None
    work = rank_state.work
    store = OutputStore() if evaluation.metrics and groups.reports_loss else None
    with generation.using_averages():
        records = evaluate_share(rank_state.engine, work.shards, work.shard_batch, groups.micro_batches, store)
        rank_state.engine.end_exchanges()
    rank_state.engine.drop_metrics()
    # Every member aggregates all records in the same order. Each decides on early stopping by itself, so a metric that
    # differed by a rounding error could stop only some of them.
    headers = generation.gather_records(records)
    values = aggregate_metrics(collect_records(headers), prefix=EVALUATION_PREFIX)
    if evaluation.metrics:
        values = merge_metrics(evaluation, values, _compute_on_rank_0(generation, evaluation, store or OutputStore()))
    return headers, values


def _compute_on_rank_0(generation: Generation, evaluation: Evaluation, store: OutputStore) -> list[Values]:
    """Move the outputs from `store` to rank 0, and return its results of the evaluation's `metrics` to all members."""
    rank_state = generation.rank_state
    group = generation.group
    check_output_size(sum(generation.all_gather(store.nbytes, int)))
    rank_state.page.enter(Activity.SEND, rank_state.state.step)
    messages = gather_payloads(group, encode_batches(store.batches))
    store.batches.clear()
    results = []
    if group.rank == 0:
        rank_state.page.enter(Activity.EVALUATE, rank_state.state.step)  # a slow metric gets an evaluation's timeout
        batches = [batch for message in messages for batch in decode_batches(message)]
        results = compute_metrics(evaluation, batches, rank_state.work.seed, group.poll)
    return generation.all_gather(results, list[Values])[0]
