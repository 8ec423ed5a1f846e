"""The hooks that evaluate: periodically, with the best checkpoint and sample generation, and at a sweep's rung."""

import time
from collections.abc import Callable

from workers.common.storage.verifying import find_best_step
from workers.common.wire.activity import Activity
from workers.common.wire.protocol import Monitor
from workers.common.wire.reports import Record
from workers.compute.engine.evaluation import evaluate
from workers.numerics.early_stopping import observe
from workers.numerics.metrics import EVALUATION_PREFIX, aggregate_metrics, collect_records
from workers.rank.answers import record_answers
from workers.rank.checkpointer import Checkpointer, Guarantee
from workers.rank.generation import Generation
from workers.rank.hooks import Hook, LeaveIfPlanned

RUNG_POLL_SECONDS = 0.05


class Evaluator(Hook):
    """Runs the job's evaluations. Each is safe to repeat after a regroup."""

    def __init__(self, generation: Generation, checkpointer: Checkpointer, leave_if_planned: LeaveIfPlanned) -> None:
        super().__init__(generation)
        self._checkpointer = checkpointer
        self._leave_if_planned = leave_if_planned

    def after_step(self) -> None:
        """Evaluate if due. The last step is evaluated when the job ends."""
        step = self._local.state.step
        if self._local.evaluates_after(step) and step < self._local.steps_total:
            self.evaluate()

    def evaluate(self) -> None:
        """Report the metrics of the current weights, and their answers to the evaluation prompts."""
        local = self._local
        step = local.state.step
        self.answer_deferred()  # the last checkpoint must not pin those of earlier evaluations
        if local.prompts is not None and step not in local.unanswered:
            local.unanswered += (step,)
        report_metrics(self._generation)
        if local.step.model.program.evaluate is not None and local.work.monitor is not None and step:
            self._track_best(local.work.monitor)
        if local.prompts is not None and self._publish_for_answers():
            record_answers(self._generation, local.prompts, step, self._leave_if_planned)

    def _publish_for_answers(self) -> bool:
        """Save this step. Return False if a storage outage defers its answers to the next evaluation."""
        local = self._local
        self._generation.barrier()
        is_last = local.is_done or local.state.step >= local.rung
        if is_last or local.is_mixed or not local.storage.is_remote:
            self._checkpointer.save(Guarantee.DURABLE)
            return True
        self._checkpointer.save(Guarantee.PINNED)
        return self._checkpointer.wait_unless_delayed()

    def answer_deferred(self) -> None:
        """If the job may end at this step, wait for the storage and generate the answers of earlier evaluations."""
        local = self._local
        if local.prompts is None or local.is_mixed:
            return
        last = local.state.step - 1
        is_due = local.may_end_after(local.state.step) and any(step <= last for step in local.unanswered)
        # After an interrupted evaluation, members may differ in both conditions.
        if any(header.save for header in self._generation.gather_headers(save=is_due)):
            self._checkpointer.wait_pinned()
            self._generation.barrier()
            record_answers(self._generation, local.prompts, last, self._leave_if_planned)

    def _track_best(self, monitor: Monitor) -> None:
        """Count the evaluation, and save a checkpoint if it is the best so far."""
        local = self._local
        step = local.state.step
        is_recovering = local.journal.history.is_recovering(step)
        observed = observe(local.monitor, monitor, step, local.evaluation, is_recovering=is_recovering)
        is_best = observed.is_best(step)
        local.monitor = observed.with_digest(self._generation.hash_weights()) if is_best else observed
        local.record_metrics(self._generation.plan, local.monitor.metrics)
        if is_best and not self._is_saved_as_best():
            self._checkpointer.save(Guarantee.DURABLE if local.is_done else Guarantee.PINNED, is_stale=True)
        else:
            self._generation.barrier()

    def _is_saved_as_best(self) -> bool:
        """Agree on whether this step's checkpoint is marked as best. One from a pause may predate the evaluation."""
        local = self._local
        step = local.state.step
        if not local.saving.has(step):
            return False
        local.page.enter(Activity.SAVE, step)
        is_missing = self._generation.group.rank == 0 and find_best_step(local.storage, local.work.job) != step
        return not self._generation.gather_headers(save=is_missing)[0].save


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
        local = self._local
        generation = self._generation
        step = local.state.step
        if step < local.rung:
            return
        if not local.evaluates_after(step):
            report_metrics(generation)
            self._evaluator.answer_deferred()
        self._checkpointer.wait_pinned()  # the sweep may end the trial, and export its best checkpoint
        generation.barrier()
        if generation.group.rank == 0:
            local.channel.record(Record("rung", generation.plan.generation, step, "", float(local.work.rung_divisor)))
        local.channel.flush()
        while True:
            self._leave_if_planned(generation.gather_headers())
            self._serve_commands()
            generation.group.poll()
            time.sleep(RUNG_POLL_SECONDS)


def report_metrics(generation: Generation) -> None:
    """Evaluate the current weights and report the metrics, if the program has an evaluation."""
    local = generation.local
    groups = generation.groups
    if local.step.model.program.evaluate is None:
        return
    local.page.enter(Activity.EVALUATE, local.state.step)
    local.channel.update_report(state="evaluating")
    records = evaluate(local.step, local.work.shards, local.work.shard_batch, groups.shards)
    local.step.end_exchanges()
    local.step.drop_metrics()
    headers = generation.gather_headers(shards=records if groups.reports_loss else ())
    local.evaluation = aggregate_metrics(collect_records(headers), prefix=EVALUATION_PREFIX)
    local.record_metrics(generation.plan, local.evaluation)
    generation.commit(headers)
