"""Explanation of a step by recomputation: its micro-batches one by one, and a bisection of the worst one's samples.

All members must make the same calls. Each overwrites the reduced gradients.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import chain

import msgspec
import numpy as np

from workers.common.messages.reason import Reason
from workers.common.wire.fingerprints import pack_names, unpack_names
from workers.compute.device.trials import naming_trial
from workers.compute.engine.observers import MeasuringExecutor
from workers.data.feed import Feed
from workers.data.naming import name_samples, unpack_sample
from workers.numerics.clipping import condense_squares
from workers.numerics.mesh import list_dp_replicas
from workers.numerics.policies.anomalies import Anomaly, blames_weights, find_last_kept, list_non_finite
from workers.numerics.records import StepRecords, collect_records
from workers.numerics.state import Array
from workers.rank.generation import Generation

MAX_NAMED = 8


class Measurement(msgspec.Struct, frozen=True, array_like=True):
    """One micro-batch's loss sum and weight, the size of its gradient, and its first call with a non-finite output."""

    micro_batch: int
    loss: float
    weight: float
    squares: tuple[float, ...] = ()
    """A few terms whose exact sum is that of all slots' squared norms."""
    non_finite: tuple[int, str] | None = None
    """The call's index and block."""

    @property
    def norm(self) -> float:
        """The norm of the gradient of the scaled loss sum. A tied weight's uses count separately."""
        return math.sqrt(math.fsum(self.squares))


Score = Callable[[Measurement], float]
LocalResult = tuple[Measurement, Mapping[str, float]]
"""A rank's measurement without `squares`, and its squared gradient norms by slot."""


def measure_step(generation: Generation) -> list[Measurement]:
    """Measure each micro-batch of the next step on the replica that owns it."""
    rank_state = generation.rank_state
    begin, end = generation.groups.micro_batches
    count = rank_state.count_micro_batches()
    own = [_measure_locally(generation, micro_batch) for micro_batch in range(begin, min(end, count))]
    parts: list[list[Measurement]] = [[] for _ in range(count)]
    for part in chain.from_iterable(_gather_measurements(generation, own)):
        parts[part.micro_batch].append(part)
    return [*map(_merge, parts)]


def measure_control(generation: Generation, index: int) -> float:
    """Return the loss of an earlier step's batch with the current weights, or NaN if its gradient is not finite.

    The first micro-batch stands for the gradient, because measuring one copies it to the host.
    """
    engine = generation.rank_state.engine
    page = generation.rank_state.page
    records = engine.recompute(index, generation.groups.micro_batches, page, generation.group.poll).records
    with (observer := MeasuringExecutor(engine)).attached():
        engine.recompute(index, (0, 1), page, generation.group.poll)
    allows_non_finite = engine.model.scaler is not None or engine.model.has_custom_update
    is_bad = not allows_non_finite and not all(map(math.isfinite, observer.squares.values()))
    headers = generation.gather_records(records, flag=is_bad)
    return math.nan if any(header.flag for header in headers) else collect_records(headers).mean_loss


def _measure_locally(generation: Generation, micro_batch: int, arrays: Sequence[Array] | None = None) -> LocalResult:
    with (observer := MeasuringExecutor(generation.rank_state.engine)).attached():
        records = generation.recompute((micro_batch, micro_batch + 1), arrays).records
    has_loss = records and generation.groups.reports_loss  # only the first rank of a weight sharding group computes
    loss, weight = (records[0].loss, records[0].weight) if has_loss else (0.0, 0.0)
    return Measurement(micro_batch, loss, weight, (), min(observer.non_finite.items(), default=None)), observer.squares


def _gather_measurements(generation: Generation, results: Sequence[LocalResult]) -> list[list[Measurement]]:
    """Return each member's measurements. A slot counts only on the last rank of a replica that has measured it."""
    rank = generation.group.rank
    slots = generation.gather_distinct(pack_names({slot for _, squares in results for slot in squares}))
    replica = next(ranks for ranks in list_dp_replicas(generation.plan) if rank in ranks)
    later = {slot for data in set(slots[rank + 1 : replica.stop]) for slot in unpack_names(data)}
    own = []
    for measurement, squares in results:
        terms = condense_squares([value for slot, value in squares.items() if slot not in later])
        own.append(msgspec.structs.replace(measurement, squares=terms))
    return generation.all_gather(own, list[Measurement])


def _merge(parts: Sequence[Measurement]) -> Measurement:
    """Combine the measurements of one replica's ranks."""
    squares = tuple(term for part in parts for term in part.squares)
    calls = dict(part.non_finite for part in parts if part.non_finite is not None)
    loss = sum(part.loss for part in parts)
    weight = sum(part.weight for part in parts)
    return Measurement(parts[0].micro_batch, loss, weight, squares, min(calls.items(), default=None))


def score_gradient(measurement: Measurement) -> float:
    """Score a micro-batch by its gradient norm. A non-finite norm or loss gets the highest score."""
    return measurement.norm if math.isfinite(measurement.norm + measurement.loss) else math.inf


def find_samples(generation: Generation, anomaly: Anomaly, records: StepRecords) -> Reason:
    """Name the samples that contribute most to an anomaly, unless the weights are its cause."""
    if anomaly.subject == "input":
        return _name_non_finite_inputs(generation, records)
    if why := _find_damaged_weights(generation, anomaly.step):
        return why
    if anomaly.subject == "gradient":
        return name_worst(generation, measure_step(generation), score_gradient)
    median_loss = generation.rank_state.step_monitor.compute_median_loss()

    def score_loss(item: Measurement) -> float:
        return item.loss - median_loss * item.weight if math.isfinite(item.loss) else math.inf

    losses = [Measurement(*each) for each in records.list_losses()]
    return name_worst(generation, losses, score_loss)


def _find_damaged_weights(generation: Generation, step: int) -> Reason | None:
    """Recompute a batch that the job has trained on. If that is bad too, the worst sample of `step` is innocent."""
    monitor = generation.rank_state.step_monitor
    earlier = find_last_kept(monitor.history, step)
    # The job in `start_from` may have had other data, and earlier rollouts are gone.
    if earlier <= monitor.history.start.total or generation.rank_state.rollouts is not None:
        return None
    is_damaged = blames_weights(monitor.history, monitor.policy, measure_control(generation, earlier - 1))
    return Reason.of("anomaly_weights", step=earlier) if is_damaged else None


def _name_non_finite_inputs(generation: Generation, records: StepRecords) -> Reason:
    engine = generation.rank_state.engine
    masked = generation.rank_state.step_monitor.get_masked_columns()
    micro_batch = records.find_non_finite(masked)
    ids = engine.sampling.ids(generation.rank_state.state.step, micro_batch).tolist()
    epoch = engine.sampling.epoch_of(generation.rank_state.state.step)
    samples = name_samples(engine.feed, _select_non_finite(generation, ids), epoch, MAX_NAMED)
    return Reason.of("anomaly_samples", shard=micro_batch, samples=samples)


def _select_non_finite(generation: Generation, ids: list[int]) -> list[int]:
    """Return the samples that have a non-finite value, or all if none has."""
    engine = generation.rank_state.engine
    arrays = engine.feed.fetch(np.array(ids), engine.sampling.epoch_of(generation.rank_state.state.step)).arrays
    masked = generation.rank_state.step_monitor.get_masked_columns()

    def is_non_finite(row: int) -> bool:
        columns = [array[row : row + 1] for array in arrays]
        return not masked.issuperset(list_non_finite(columns, engine.model.precision.compute, math.nan))

    return [index for row, index in enumerate(ids) if is_non_finite(row)] or ids


def name_worst(generation: Generation, measurements: Sequence[Measurement], score: Score) -> Reason:
    """Name the micro-batch with the highest score, and the samples in it that cause this."""
    if len(measurements) > 1 and all(score(each) == math.inf for each in measurements):
        return Reason.of("anomaly_everywhere")
    engine = generation.rank_state.engine
    worst = max(measurements, key=score)
    feed = engine.feed
    ids = engine.sampling.ids(generation.rank_state.state.step, worst.micro_batch).tolist()
    if engine.rollouts is None:  # otherwise the feed has only placeholders, and a micro-batch has few prompts
        ids = _bisect(generation, feed, ids, worst, score)
    if len(ids) > 1 and score(worst) == math.inf:  # under a loss scale, a repeated clean sample may overflow too
        ids = _select_non_finite(generation, ids)
    if len(ids) == 1 and (documents := unpack_sample(feed.dataset, ids[0])) is not None:
        feed = Feed(documents, engine.model.program, engine.sampling.seed)
        ids = _bisect(generation, feed, [*range(feed.length)], worst, score)
    epoch = engine.sampling.epoch_of(generation.rank_state.state.step)
    return Reason.of("anomaly_samples", shard=worst.micro_batch, samples=name_samples(feed, ids, epoch, MAX_NAMED))


def _bisect(generation: Generation, feed: Feed, ids: list[int], whole: Measurement, score: Score) -> list[int]:
    """Narrow down samples. A half is repeated to fill the micro-batch, whose shape is already compiled."""
    sampling = generation.rank_state.engine.sampling
    index = generation.rank_state.state.step

    def score_half(half: list[int]) -> float:
        size = len(sampling.ids(index, whole.micro_batch))
        scores = []
        for begin in range(0, len(half), size):  # a packed sample may have more documents than a micro-batch has rows
            arrays = feed.fetch(np.resize(half[begin : begin + size], size), sampling.epoch_of(index)).arrays
            members = _gather_measurements(generation, [_measure_locally(generation, whole.micro_batch, arrays)])
            scores.append(score(_merge([part for [part] in members[: generation.plan.layout.network]])))
        return max(scores)

    while len(ids) > 1:
        halves = ids[: len(ids) // 2], ids[len(ids) // 2 :]
        with naming_trial(Reason.of("trial_repeated_samples")):
            first_score, second_score = map(score_half, halves)
        is_whole_non_finite = score(whole) == math.inf
        has_non_finite_half = max(first_score, second_score) == math.inf
        if first_score == second_score or is_whole_non_finite != has_non_finite_half:
            break  # both halves are bad, or only their combination
        ids = halves[1] if second_score > first_score else halves[0]
    return ids
