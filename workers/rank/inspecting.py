"""Explanation of a step by recomputation: its micro-batches one by one, and a bisection of the worst one's samples.

All members must make the same calls. Each overwrites the reduced gradients.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

import numpy as np

from workers.common.messages.reason import Reason, abridge
from workers.common.wire.headers import ShardRecord
from workers.compute.engine.observers import MeasuringExecutor
from workers.data.feed import Feed
from workers.numerics.anomalies import Anomaly, list_non_finite
from workers.numerics.state import Array
from workers.rank.generation import Generation

MAX_NAMED = 8


@dataclass(frozen=True, slots=True)
class Measurement:
    """One micro-batch's loss sum and weight, its squared gradient norms by slot, and its non-finite calls."""

    shard: int
    loss: float
    weight: float
    squares: dict[str, float]
    non_finite: dict[int, str]

    @property
    def norm(self) -> float:
        """The norm of the gradient of the scaled loss sum. A tied weight's uses count separately."""
        return math.sqrt(math.fsum(self.squares.values()))


Score = Callable[[Measurement], float]


def measure_step(generation: Generation) -> list[Measurement]:
    """Measure each micro-batch of the next step on the replica that owns it."""
    local = generation.local
    (begin, end) = generation.groups.shards
    count = local.step.sampling.occupied(local.state.step)
    own = [_measure_locally(generation, shard) for shard in range(begin, min(end, count))]
    parts = [part for each in generation.all_gather(own, list[Measurement]) for part in each]
    return [_merge([part for part in parts if part.shard == shard]) for shard in range(count)]


def _measure_locally(generation: Generation, shard: int, arrays: Sequence[Array] | None = None) -> Measurement:
    with (observer := MeasuringExecutor(generation.local.step)).attached():
        [record] = generation.recompute((shard, shard + 1), arrays).records
    loss, weight = (record.loss, record.weight) if generation.groups.reports_loss else (0.0, 0.0)
    return Measurement(shard, loss, weight, observer.squares, observer.non_finite)


def _merge(parts: Sequence[Measurement]) -> Measurement:
    """Combine the measurements of one replica's ranks."""
    squares = {name: value for part in parts for name, value in part.squares.items()}
    calls = {index: block for part in parts for index, block in part.non_finite.items()}
    loss = sum(part.loss for part in parts)
    weight = sum(part.weight for part in parts)
    return Measurement(parts[0].shard, loss, weight, squares, calls)


def score_gradient(measurement: Measurement) -> float:
    """Rank micro-batches by their gradient norm, with NaN last."""
    return measurement.norm if math.isfinite(measurement.norm + measurement.loss) else math.inf


def find_samples(generation: Generation, anomaly: Anomaly, records: Sequence[ShardRecord]) -> Reason:
    """Name the samples that contribute most to an anomaly."""
    if anomaly.subject == "input":
        return _name_non_finite_inputs(generation, records)
    if anomaly.subject == "gradient":
        return name_worst(generation, measure_step(generation), score_gradient)
    usual = median(generation.local.journal.history.losses or [0.0])

    def score_loss(item: Measurement) -> float:
        return item.loss - usual * item.weight if math.isfinite(item.loss) else math.inf

    return name_worst(
        generation, [Measurement(each.shard, each.loss, each.weight, {}, {}) for each in records], score_loss
    )


def _name_non_finite_inputs(generation: Generation, records: Sequence[ShardRecord]) -> Reason:
    step = generation.local.step
    masked = set(generation.local.journal.history.masked_columns)
    shard = next(each.shard for each in records if not masked.issuperset(each.non_finite_columns))
    ids = step.sampling.ids(generation.local.state.step, shard).tolist()
    epoch = step.sampling.epoch_of(generation.local.state.step)
    samples = name_samples(step.feed, _select_non_finite(generation, ids), epoch, MAX_NAMED)
    return Reason.of("anomaly_samples", shard=shard, samples=samples)


def _select_non_finite(generation: Generation, ids: list[int]) -> list[int]:
    """Return the samples that have a non-finite value, or all if none has."""
    step = generation.local.step
    arrays = step.feed.fetch(np.array(ids), step.sampling.epoch_of(generation.local.state.step)).arrays
    masked = set(generation.local.journal.history.masked_columns)

    def is_non_finite(row: int) -> bool:
        columns = [array[row : row + 1] for array in arrays]
        return not masked.issuperset(list_non_finite(columns, step.model.precision.compute, math.nan))

    return [index for row, index in enumerate(ids) if is_non_finite(row)] or ids


def name_worst(generation: Generation, measurements: Sequence[Measurement], score: Score) -> Reason:
    """Name the micro-batch with the highest score, and the samples in it that cause this."""
    if len(measurements) > 1 and all(score(each) == math.inf for each in measurements):
        return Reason.of("anomaly_everywhere")
    step = generation.local.step
    worst = max(measurements, key=score)
    feed = step.feed
    ids = step.sampling.ids(generation.local.state.step, worst.shard).tolist()
    ids = _bisect(generation, feed, ids, worst, score)
    if len(ids) > 1 and score(worst) == math.inf:  # under a loss scale, a repeated clean sample may overflow too
        ids = _select_non_finite(generation, ids)
    if len(ids) == 1 and hasattr(feed.dataset, "unpack_sample"):
        feed = Feed(feed.dataset.unpack_sample(ids[0]), step.model.program, step.sampling.seed)
        ids = _bisect(generation, feed, [*range(feed.length)], worst, score)
    epoch = step.sampling.epoch_of(generation.local.state.step)
    return Reason.of("anomaly_samples", shard=worst.shard, samples=name_samples(feed, ids, epoch, MAX_NAMED))


def _bisect(generation: Generation, feed: Feed, ids: list[int], whole: Measurement, score: Score) -> list[int]:
    """Narrow down samples. A half is repeated to fill the micro-batch, whose shape is already compiled."""
    sampling = generation.local.step.sampling
    index = generation.local.state.step

    def score_half(half: list[int]) -> float:
        size = len(sampling.ids(index, whole.shard))
        scores = []
        for begin in range(0, len(half), size):  # a packed sample may have more documents than a micro-batch has rows
            arrays = feed.fetch(np.resize(half[begin : begin + size], size), sampling.epoch_of(index)).arrays
            parts = generation.all_gather(_measure_locally(generation, whole.shard, arrays), Measurement)
            scores.append(score(_merge(parts[: generation.plan.layout.network])))
        return max(scores)

    while len(ids) > 1:
        halves = ids[: len(ids) // 2], ids[len(ids) // 2 :]
        first, second = map(score_half, halves)
        if first == second or (score(whole) == math.inf) != (max(first, second) == math.inf):
            break  # both halves are bad, or only their combination
        ids = halves[second > first]
    return ids


def name_samples(feed: Feed, ids: Sequence[int], epoch: int, limit: int) -> Reason:
    """Name samples by file and line if the dataset knows these, and otherwise by their index in its source."""
    if not hasattr(feed.dataset, "locate_sample"):
        return Reason.of("sample_indices", indices=abridge(feed.name_rows(ids, epoch), limit))
    places = [*dict.fromkeys(place for index in ids for place in feed.dataset.locate_sample(index))]
    shown = Reason.all(places[:limit])
    return Reason.of("and_more", names=shown, count=len(places) - limit) if len(places) > limit else shown
