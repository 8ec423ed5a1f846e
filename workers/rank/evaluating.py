"""Distributed evaluation, and the checkpoint of the best step. Both are safe to repeat after a regroup."""

from workers.common.storage.verifying import find_best_step
from workers.common.wire.activity import Activity
from workers.common.wire.protocol import Monitor
from workers.compute.engine.evaluation import evaluate
from workers.numerics.early_stopping import observe
from workers.numerics.metrics import EVALUATION_PREFIX, aggregate_metrics, collect_records
from workers.rank.answers import record_answers
from workers.rank.generation import Generation


def run_evaluation(generation: Generation) -> None:
    """Report the metrics of the current weights, and their answers to the evaluation prompts."""
    report_metrics(generation)
    local = generation.local
    if local.step.model.program.evaluate is not None and local.work.monitor is not None and local.state.step:
        _track_best(generation, local.work.monitor)
    record_answers(generation)


def report_metrics(generation: Generation) -> None:
    """Evaluate the current weights and report the metrics, if the program has an evaluation."""
    local, groups = generation.local, generation.groups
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


def _track_best(generation: Generation, monitor: Monitor) -> None:
    """Count the evaluation, and publish a checkpoint if it is the best so far."""
    local = generation.local
    is_recovering = local.journal.history.is_recovering(local.state.step)
    observed = observe(local.monitor, monitor, local.state.step, local.evaluation, is_recovering=is_recovering)
    is_best = observed.is_best(local.state.step)
    local.monitor = observed.with_digest(generation.hash_weights()) if is_best else observed
    local.record_metrics(generation.plan, local.monitor.metrics)
    # Training must wait: if a writer died after the next update, these weights could not be saved again.
    if is_best and not _is_saved_as_best(generation):
        generation.begin_save()
        generation.wait_saved()
    generation.commit(generation.gather_headers())


def _is_saved_as_best(generation: Generation) -> bool:
    """Agree on whether this step's checkpoint is marked as best. One from a pause may predate the evaluation."""
    local, step = generation.local, generation.local.state.step
    if not local.saving.has(step):
        return False
    local.page.enter(Activity.SAVE, step)
    is_missing = generation.group.rank == 0 and find_best_step(local.storage, local.work.job) != step
    return not generation.gather_headers(save=is_missing)[0].save
