"""Distributed evaluation with results that are independent of the number of ranks.

Fixed-size batches are assigned to a fixed number of logical workers, whose float64 sums are combined in tree
order. A dataset with named parts also gets each metric for each part. For an evaluation's `metrics`, the ranks also
keep each batch's outputs (host_metrics.py).
"""

import hashlib
import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any

import numpy as np

from workers.common.error_text import parse_graph_error
from workers.common.errors import ProgramError
from workers.common.messages.reason import NOTHING, Reason
from workers.common.wire.headers import MicroBatchRecord
from workers.common.wire.protocol import Monitor
from workers.compute.device.trials import naming_trial
from workers.compute.engine.host_metrics import check_metrics, read_outputs
from workers.compute.engine.step import Step
from workers.data.evaluation_batches import EvaluationBatches, name_part_metric
from workers.data.evaluation_outputs import BatchOutputs, OutputStore, check_output_size, remove_filler
from workers.data.feed import Feed
from workers.numerics.sampling import Ids, split_evenly
from workers.numerics.state import Array
from workers.program import Evaluation, Program, evaluates_loss

ADDITIVE_TOLERANCE = 1e-2
"""The relative error of a batch's sum that rounding in 16 bits can explain."""
FILLED_PASSES = 4
"""The passes of `_sum_filled_batch`."""
FILLED = Reason.of("trial_filled_batch")
BatchSums = tuple[tuple[float, ...], int]
"""A batch's sums and its number of samples."""
RunBatch = Callable[[Sequence[Array], int, Callable[[Any], None] | None, int], Sequence[float] | None]
"""Evaluates one batch on this rank's stages, as `PassRunner.evaluate` does."""
log = logging.getLogger(__name__)


def warm_up_evaluation(engine: Step, batch: int) -> None:
    """Evaluate one batch of each size and discard the results, to compile and to surface errors before training."""
    evaluation = engine.model.program.evaluate
    if evaluation is not None:
        feed, batches = open_evaluation(engine.model.program, batch)
        for number in batches.select_each_size():
            with explaining_missing_loss(engine.model.program):
                _evaluate_batch(engine.evaluate, engine.model.program, feed, batches, number)


@contextmanager
def explaining_missing_loss(program: Program) -> Iterator[None]:
    """Say how to evaluate only `metrics`, if a network returns predictions where its loss is expected."""
    try:
        yield
    except Exception as error:
        has_metrics = program.evaluate is not None and program.evaluate.metrics
        refusal = parse_graph_error(str(error))
        if has_metrics and program.loss is None and refusal:
            # A report would reduce the message to its cause.
            raise ProgramError(Reason.all([refusal, Reason.of("advice_no_loss")])) from None
        raise


def warm_up_metrics(run: RunBatch, program: Program, batch: int, monitor: Monitor | None) -> list[Reason]:
    """Try an evaluation's `metrics` on one batch of each size, and return notes. Raises ProgramError for a mistake."""
    if program.evaluate is None or not program.evaluate.metrics:
        return []
    feed, batches = open_evaluation(program, batch)
    store = OutputStore()
    for number in batches.select_each_size():
        _evaluate_batch(run, program, feed, batches, number, store)
    if not store.batches:  # only the last pipeline stage has outputs
        return []
    check_output_size(min(each.nbytes * feed.length // each.samples for each in store.batches))
    _, notes = feed.find_labels()
    return notes + check_metrics(program.evaluate, store.batches, monitor)


def batches_of_each_size(program: Program, batch: int) -> Iterator[Sequence[Array]]:
    """Yield the first and the last batch of an evaluation and one of each other size, if there is an evaluation."""
    if program.evaluate is not None:
        feed, batches = open_evaluation(program, batch)
        for number in batches.select_each_size():
            ids = batches.list_ids(number)
            is_filled = _needs_filling(program, batches, number)
            with naming_trial(FILLED if is_filled else NOTHING):
                arrays = feed.fetch(_fill(ids, batch, _find_filler(batches, number)) if is_filled else ids, 0).arrays
            yield arrays


def list_trials(program: Program, batch: int) -> list[Reason]:
    """Return the reason for `naming_trial` for each of `batches_of_each_size`."""
    _, batches = open_evaluation(program, batch)
    return [FILLED if _needs_filling(program, batches, number) else NOTHING for number in batches.select_each_size()]


def open_evaluation(program: Program, batch: int) -> tuple[Feed, EvaluationBatches]:
    """Return the reader of a program's evaluation dataset, and its batches."""
    assert program.evaluate is not None
    feed = Feed(program.evaluate.dataset, program, 0, training=False)
    return feed, EvaluationBatches(program.evaluate.dataset, feed.length, batch)


def evaluate_share(
    engine: Step, micro_batch_count: int, batch: int, workers: tuple[int, int], store: OutputStore | None = None
) -> tuple[MicroBatchRecord, ...]:
    """Evaluate this rank's share of the logical workers [begin, end), which a weight sharding group interleaves."""
    program = engine.model.program
    mesh = engine.model.mesh
    size = mesh.layout.weights
    if program.evaluate is None or size == 1:
        return evaluate(engine, micro_batch_count, batch, workers, store)
    _, batches = open_evaluation(program, batch)
    assigned = split_evenly(batches.count, micro_batch_count)
    counts = [_count_passes(program, batches, range(*numbers)) for numbers in assigned[slice(*workers)]]
    passes = [sum(counts[index::size]) for index in range(size)]
    with engine.serving_weights():
        mine = workers[0] + mesh.weight_rank, workers[1], size
        records = evaluate(engine, micro_batch_count, batch, mine, store)
        for _ in range(max(passes) - passes[mesh.weight_rank]):
            engine.serve_evaluation()
    return records


def evaluate(
    engine: Step, micro_batch_count: int, batch: int, mine: tuple[int, ...], store: OutputStore | None = None
) -> tuple[MicroBatchRecord, ...]:
    """Evaluate the logical workers `range(*mine)`; each record's metrics are (sum, weight) by name.

    `store` takes the outputs of each batch.
    """
    program = engine.model.program
    evaluation = program.evaluate
    if evaluation is None:
        return ()
    feed, batches = open_evaluation(program, batch)
    assigned = split_evenly(batches.count, micro_batch_count)
    numbers_of = {worker: range(*assigned[worker]) for worker in range(*mine)}
    upcoming = batches.prefetch_ahead([number for numbers in numbers_of.values() for number in numbers], feed.announce)
    records = []
    for worker, numbers in numbers_of.items():
        by_part: dict[str, list[BatchSums]] = defaultdict(list)
        for number in islice(upcoming, len(numbers)):
            part, _ = batches.find_part(number)
            by_part[part].append(_evaluate_batch(engine.evaluate, program, feed, batches, number, store))
        record = _make_record(evaluation, worker, by_part)
        if record.samples:
            records.append(record)
    return tuple(records)


def _make_record(evaluation: Evaluation, worker: int, by_part: dict[str, list[BatchSums]]) -> MicroBatchRecord:
    """Return a logical worker's metrics over each named part, and over all its batches."""
    metrics = {
        name_part_metric(name, part): pair
        for part, results in by_part.items()
        if part
        for name, pair in _add_batches(evaluation, results).items()
    }
    everything = [result for results in by_part.values() for result in results]
    metrics |= _add_batches(evaluation, everything)
    digest = hashlib.sha256(f"evaluation|{worker}".encode()).digest()
    return MicroBatchRecord(worker, sum(samples for _, samples in everything), 0.0, 0.0, digest, metrics)


def _add_batches(evaluation: Evaluation, results: Sequence[BatchSums]) -> dict[str, tuple[float, float]]:
    """Return each metric's sum and weight. The additions are in order: from Python 3.12, `sum` rounds differently."""
    sums = [0.0] * _count_sums(evaluation)
    for values, _ in results:
        sums = [total + value for total, value in zip(sums, values, strict=True)]
    samples = sum(count for _, count in results)
    weight = sums.pop() if evaluates_loss(evaluation) else float(samples)
    return {name: (value, weight) for name, value in zip(evaluation.names, sums, strict=True)}


def _count_passes(program: Program, batches: EvaluationBatches, numbers: range) -> int:
    """Return the passes that these batches take."""
    return sum(FILLED_PASSES if _needs_filling(program, batches, number) else 1 for number in numbers)


def _evaluate_batch(  # noqa: PLR0913
    run: RunBatch,
    program: Program,
    feed: Feed,
    batches: EvaluationBatches,
    number: int,
    store: OutputStore | None = None,
) -> BatchSums:
    """Return a batch's sums and its number of samples, and give `store` its outputs."""
    evaluation = program.evaluate
    assert evaluation is not None
    passes: list[tuple[Any, Array]] = []

    def compute_sums(ids: Ids) -> Array:
        arrays = feed.fetch(ids, 0).arrays
        outputs: list[Any] = []
        keep_outputs = None if store is None else lambda each: outputs.append(read_outputs(each))
        values = run(arrays, number, keep_outputs, len(ids))
        if values is None:
            return np.zeros(_count_sums(evaluation))
        check_sums(evaluation, values)
        if outputs:  # an interleaved stage may have traced the batch first
            place, _ = feed.find_labels()
            passes.append((outputs[-1], read_outputs(arrays[place])))
        return np.array(values, np.float64)

    ids = batches.list_ids(number)
    is_filled = _needs_filling(program, batches, number)
    filler = _find_filler(batches, number)
    sums = _sum_filled_batch(compute_sums, ids, batches.size, filler) if is_filled else compute_sums(ids)
    if store is not None and passes:
        kept = BatchOutputs(number, batches.find_part(number)[0], len(ids), *passes[0], _find_loss(evaluation, sums))
        store.add(remove_filler(kept, batches.size) if is_filled else kept)
    if sums is None:
        log.warning("the evaluation omits its last %d samples: its sums are not additive over samples", len(ids))
        return (0.0,) * _count_sums(evaluation), 0
    return tuple(sums.tolist()), len(ids)


def _find_loss(evaluation: Evaluation, sums: Array | None) -> float | None:
    """Return a batch's mean loss, if it has one."""
    if sums is None or not evaluates_loss(evaluation) or sums[-1] == 0:
        return None
    return float(sums[0]) / float(sums[-1])


def _needs_filling(program: Program, batches: EvaluationBatches, number: int) -> bool:
    """Return whether this is a short batch of a network that may support only full ones."""
    return program.drop_remainder and batches.is_short(number)


def _find_filler(batches: EvaluationBatches, number: int) -> int:
    """Return the sample whose copies fill a short batch: the first of its part."""
    _, samples = batches.find_part(number)
    return samples.start


def _fill(ids: Ids, batch: int, filler: int) -> Ids:
    return np.pad(ids, (0, batch - len(ids)), constant_values=filler)


@naming_trial(FILLED)
def _sum_filled_batch(compute_sums: Callable[[Ids], Array], ids: Ids, batch: int, filler: int) -> Array | None:
    """Return the sums of a short batch from full ones, or None if a sample's share depends on the others.

    All four batches always run, since only the last pipeline stage knows their sums. The first has the samples.
    """
    filled = compute_sums(_fill(ids, batch, filler))
    of_filler = compute_sums(np.full(batch, filler, np.int64)) / batch
    other = compute_sums(np.full(batch, ids[0])) / batch
    mixed = compute_sums(_fill(np.full(batch // 2, ids[0]), batch, filler))
    expected = other * (batch // 2) + of_filler * (batch - batch // 2)
    is_additive = np.allclose(mixed, expected, rtol=ADDITIVE_TOLERANCE, atol=1e-6, equal_nan=True)
    return filled - of_filler * (batch - len(ids)) if is_additive else None


def check_sums(evaluation: Evaluation, values: Sequence[float]) -> None:
    """Raise ProgramError unless there is one sum for each metric."""
    if len(values) != _count_sums(evaluation):
        raise ProgramError(Reason.of("refused_sums", count=len(values), names=str(evaluation.names)))


def _count_sums(evaluation: Evaluation) -> int:
    """Return the number of values per batch. The program's own loss has a sum and a weight."""
    return 2 if evaluates_loss(evaluation) else len(evaluation.names)
