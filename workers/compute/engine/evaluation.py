"""Distributed evaluation with results that are independent of the number of ranks.

Fixed-size batches are assigned to a fixed number of logical workers, whose float64 sums are combined in tree
order.
"""

import hashlib
import logging
import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.headers import MicroBatchRecord
from workers.compute.engine.step import Step
from workers.data.feed import Feed
from workers.numerics.sampling import Ids, split_evenly
from workers.numerics.state import Array
from workers.program import Evaluation, Program

ADDITIVE_TOLERANCE = 1e-2
"""The relative error of a batch's sum that rounding in 16 bits can explain."""
FILLED_PASSES = 4
"""The passes of `_sum_filled_batch`."""
log = logging.getLogger(__name__)


def warm_up_evaluation(engine: Step, batch: int) -> None:
    """Evaluate one batch of each size and discard the results, to compile and to surface errors before training."""
    evaluation = engine.model.program.evaluate
    if evaluation is not None:
        feed = Feed(evaluation.dataset, engine.model.program, 0, training=False)
        for number in sorted({0, _count_batches(feed, batch) - 1}):
            _evaluate_batch(engine, evaluation, feed, number, batch)


def batches_of_each_size(program: Program, batch: int) -> Iterator[Sequence[Array]]:
    """Yield the first and the last batch of an evaluation, if there is one."""
    if program.evaluate is not None:
        feed = Feed(program.evaluate.dataset, program, 0, training=False)
        for number in sorted({0, _count_batches(feed, batch) - 1}):
            ids = _list_ids(feed, number, batch)
            if _needs_filling(program, feed, ids, batch):
                ids = _fill(ids, batch)
            yield feed.fetch(ids, 0).arrays


def evaluate_share(
    engine: Step, micro_batch_count: int, batch: int, workers: tuple[int, int]
) -> tuple[MicroBatchRecord, ...]:
    """Evaluate this rank's share of the logical workers [begin, end), which a weight sharding group interleaves."""
    program = engine.model.program
    mesh = engine.model.mesh
    size = mesh.layout.weights
    if program.evaluate is None or size == 1:
        return evaluate(engine, micro_batch_count, batch, workers)
    feed = Feed(program.evaluate.dataset, program, 0, training=False)
    assigned = split_evenly(_count_batches(feed, batch), micro_batch_count)
    counts = [_count_passes(program, feed, numbers, batch) for numbers in assigned[slice(*workers)]]
    passes = [sum(counts[index::size]) for index in range(size)]
    with engine.serving_weights():
        records = evaluate(engine, micro_batch_count, batch, (workers[0] + mesh.weight_rank, workers[1], size))
        for _ in range(max(passes) - passes[mesh.weight_rank]):
            engine.serve_evaluation()
    return records


def evaluate(engine: Step, micro_batch_count: int, batch: int, mine: tuple[int, ...]) -> tuple[MicroBatchRecord, ...]:
    """Evaluate the logical workers `range(*mine)`; each record's metrics are (sum, weight) by name."""
    evaluation = engine.model.program.evaluate
    if evaluation is None:
        return ()
    feed = Feed(evaluation.dataset, engine.model.program, 0, training=False)
    assigned = split_evenly(_count_batches(feed, batch), micro_batch_count)
    records = []
    for micro_batch in range(*mine):
        sums = [0.0] * _count_sums(evaluation)
        samples = 0
        for number in range(*assigned[micro_batch]):
            values, used = _evaluate_batch(engine, evaluation, feed, number, batch)
            sums = [total + value for total, value in zip(sums, values, strict=True)]
            samples += used
        if samples:
            weight = sums.pop() if evaluation.sums is None else float(samples)
            metrics = {name: (value, weight) for name, value in zip(evaluation.names, sums, strict=True)}
            digest = hashlib.sha256(f"evaluation|{micro_batch}".encode()).digest()
            records.append(MicroBatchRecord(micro_batch, samples, 0.0, 0.0, digest, metrics))
    return tuple(records)


def _count_passes(program: Program, feed: Feed, numbers: tuple[int, int], batch: int) -> int:
    """Return the passes that the batches [begin, end) take."""
    begin, end = numbers
    is_filled = begin < end and _needs_filling(program, feed, _list_ids(feed, end - 1, batch), batch)
    return end - begin + (FILLED_PASSES - 1) * is_filled


def _count_batches(feed: Feed, batch: int) -> int:
    return math.ceil(feed.length / batch)


def _evaluate_batch(
    engine: Step, evaluation: Evaluation, feed: Feed, number: int, batch: int
) -> tuple[tuple[float, ...], int]:
    """Return a batch's sums and its number of samples."""

    def compute_sums(ids: Ids) -> Array:
        values = engine.evaluate(feed.fetch(ids, 0).arrays, number)
        if values is None:
            values = (0.0,) * _count_sums(evaluation)
        check_sums(evaluation, values)
        return np.array(values, np.float64)

    ids = _list_ids(feed, number, batch)
    if not _needs_filling(engine.model.program, feed, ids, batch):
        return tuple(compute_sums(ids).tolist()), len(ids)
    sums = _sum_filled_batch(compute_sums, ids, batch)
    if sums is None:
        log.warning("the evaluation omits its last %d samples: its sums are not additive over samples", len(ids))
        return (0.0,) * _count_sums(evaluation), 0
    return tuple(sums.tolist()), len(ids)


def _needs_filling(program: Program, feed: Feed, ids: Ids, batch: int) -> bool:
    """Return whether this is a short last batch of a network that may support only full ones."""
    return program.drop_remainder and len(ids) < batch < feed.length


def _fill(ids: Ids, batch: int) -> Ids:
    """Fill a batch with copies of sample 0."""
    return np.pad(ids, (0, batch - len(ids)))


def _sum_filled_batch(compute_sums: Callable[[Ids], Array], ids: Ids, batch: int) -> Array | None:
    """Return the sums of a short batch from full ones, or None if a sample's share depends on the others.

    All four batches always run, since only the last pipeline stage knows their sums.
    """
    filled = compute_sums(_fill(ids, batch))
    filler = compute_sums(np.zeros(batch, np.int64)) / batch
    other = compute_sums(np.full(batch, ids[0])) / batch
    mixed = compute_sums(_fill(np.full(batch // 2, ids[0]), batch))
    expected = other * (batch // 2) + filler * (batch - batch // 2)
    is_additive = np.allclose(mixed, expected, rtol=ADDITIVE_TOLERANCE, atol=1e-6, equal_nan=True)
    return filled - filler * (batch - len(ids)) if is_additive else None


def check_sums(evaluation: Evaluation, values: Sequence[float]) -> None:
    """Raise ProgramError unless there is one sum for each metric."""
    if len(values) != _count_sums(evaluation):
        raise ProgramError(Reason.of("refused_sums", count=len(values), names=str(evaluation.names)))


def _count_sums(evaluation: Evaluation) -> int:
    """Return the number of values per batch. The program's own loss has a sum and a weight."""
    return 2 if evaluation.sums is None else len(evaluation.names)


def _list_ids(feed: Feed, number: int, batch: int) -> Ids:
    return np.arange(number * batch, min((number + 1) * batch, feed.length), dtype=np.int64)
