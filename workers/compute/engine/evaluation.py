"""Distributed evaluation with results that are independent of the number of ranks.

Fixed-size batches are assigned to a fixed number of logical workers (`shards`), whose float64 sums are combined in tree
order.
"""

import hashlib
from collections.abc import Iterator, Sequence

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.wire.headers import ShardRecord
from workers.compute.engine.step import Step
from workers.data.feed import Feed
from workers.numerics.sampling import Ids, split_evenly
from workers.numerics.state import Array
from workers.program import Evaluation, Program


def warm_up_evaluation(step: Step, batch: int) -> None:
    """Evaluate one batch of each size and discard the results, to compile and to surface errors before training."""
    wanted = step.model.program.evaluate
    if wanted is not None:
        feed = Feed(wanted.dataset, step.model.program, 0, training=False)
        for number in sorted({0, _batches(step.model.program, feed, batch) - 1}):
            _one_batch(step, wanted, feed, number, batch)


def batches_of_each_size(program: Program, batch: int) -> Iterator[Sequence[Array]]:
    """Yield the first and the last batch of an evaluation, if there is one."""
    if program.evaluate is not None:
        feed = Feed(program.evaluate.dataset, program, 0, training=False)
        for number in sorted({0, _batches(program, feed, batch) - 1}):
            yield feed.fetch(_ids(feed, number, batch), 0).arrays


def evaluate(step: Step, shards: int, batch: int, mine: tuple[int, int]) -> tuple[ShardRecord, ...]:
    """Evaluate this rank's evaluation shards; each record's metrics are (sum, weight) by name."""
    wanted = step.model.program.evaluate
    if wanted is None:
        return ()
    feed = Feed(wanted.dataset, step.model.program, 0, training=False)
    assigned = split_evenly(_batches(step.model.program, feed, batch), shards)
    records = []
    for shard in range(*mine):
        sums, samples = [0.0] * _count_sums(wanted), 0
        for number in range(*assigned[shard]):
            values, used = _one_batch(step, wanted, feed, number, batch)
            sums = [total + value for total, value in zip(sums, values, strict=True)]
            samples += used
        if samples:
            weight = sums.pop() if wanted.sums is None else float(samples)
            metrics = {name: (value, weight) for name, value in zip(wanted.names, sums, strict=True)}
            digest = hashlib.sha256(f"evaluation|{shard}".encode()).digest()
            records.append(ShardRecord(shard, samples, 0.0, 0.0, digest, metrics))
    return tuple(records)


def _batches(program: Program, feed: Feed, batch: int) -> int:
    """Return how many batches an evaluation has. With `drop_remainder` a last, smaller one is left out."""
    return max(1, feed.length // batch) if program.drop_remainder else -(-feed.length // batch)


def _one_batch(step: Step, wanted: Evaluation, feed: Feed, number: int, batch: int) -> tuple[tuple[float, ...], int]:
    ids = _ids(feed, number, batch)
    arrays = feed.fetch(ids, 0).arrays
    values = step.evaluate(arrays, number)
    if values is None:
        values = (0.0,) * _count_sums(wanted)
    check_sums(wanted, values)
    return values, len(ids)


def check_sums(wanted: Evaluation, values: Sequence[float]) -> None:
    """Raise ProgramError unless there is one sum for each metric."""
    if len(values) != _count_sums(wanted):
        raise ProgramError(Reason.of("refused_sums", count=len(values), names=str(wanted.names)))


def _count_sums(wanted: Evaluation) -> int:
    """Return the number of values per batch. The program's own loss has a sum and a weight."""
    return 2 if wanted.sums is None else len(wanted.names)


def _ids(feed: Feed, number: int, batch: int) -> Ids:
    return np.arange(number * batch, min((number + 1) * batch, feed.length), dtype=np.int64)
