"""Deterministic sampler: maps (epoch, step, micro-batch) to sample ids, independently of the number of ranks.

This module also splits the micro-batches among ranks, evenly or by speed.

The last step of an epoch is not padded, because padding would distort BatchNorm statistics. At most one micro-batch is
partial, which costs one more compilation. Empty micro-batches are omitted from the tree.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from fractions import Fraction
from functools import lru_cache
from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.reduction import cover

Ids = NDArray[np.int64]
MAX_STEPS = (1 << 31) - 1


def create_shuffler(seed: int, epoch: int) -> np.random.Generator:
    """Return the generator that shuffles an epoch. Its key is (seed, epoch), so that no epoch depends on another."""
    return np.random.Generator(np.random.Philox(key=np.array([seed, epoch], dtype=np.uint64)))


@lru_cache(maxsize=4)
def permutation(seed: int, epoch: int, length: int) -> Ids:
    """Return the order in which epoch `epoch` uses the samples 0..length-1."""
    order = create_shuffler(seed, epoch).permutation(length).astype(np.int64, copy=False)
    order.setflags(write=False)
    return order


@dataclass(frozen=True, slots=True)
class Sampling:
    """The assignment of samples to steps and micro-batches, fixed for the lifetime of a job.

    `drop_remainder` drops each epoch's last incomplete micro-batch. The dropped samples differ between epochs.
    Without `shuffle`, every epoch uses the ids in ascending order.

    The ids of a stream are its positions, and its dataset shuffles the sources. Every step is full and belongs to epoch
    0, which never ends; `length` only converts `epochs` to steps.
    """

    length: int
    shards: int
    """The number of micro-batches per step. Checkpoints store this and the next field under the spec's names."""
    shard_batch: int
    """The micro-batch size."""
    seed: int
    drop_remainder: bool | None = False
    """None for a stream. Ranks of 0.3.0 ignore `is_stream` in a checkpoint, but refuse this value."""
    shuffle: bool = True
    is_stream: bool = False
    group_size: int = 1
    """Groups of this many consecutive ids are shuffled together, as the completions of a prompt are."""
    is_even: bool = False
    """Whether an epoch's last step is divided equally among all micro-batches, as a script's workers divide it."""

    def __post_init__(self) -> None:
        """Raise ProgramError if `drop_remainder` leaves no samples."""
        if self.length and not self.used:
            raise ProgramError(Reason.of("refused_remainder", samples=self.length, batch=self.shard_batch))

    @property
    def used(self) -> int:
        """The number of samples used in an epoch."""
        return self.length // self.shard_batch * self.shard_batch if self.drop_remainder else self.length

    @property
    def global_batch(self) -> int:
        """The number of samples of a full step."""
        return self.shards * self.shard_batch

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps of an epoch; the last may have fewer samples."""
        return _divide_rounding_up(self.used, self.global_batch)

    def steps_total(self, steps: int | None, epochs: float | None) -> int:
        """Return a job's number of steps. Raise ProgramError if it exceeds MAX_STEPS, the database's limit."""
        passes = Fraction(str(epochs or 1))  # as a float, 0.1 × 30 would be rounded up to 4
        epoch_steps = Fraction(self.length, self.global_batch) if self.is_stream else self.steps_per_epoch
        total = steps if steps is not None else math.ceil(passes * epoch_steps)
        if total > MAX_STEPS:
            raise ProgramError(
                Reason.of("refused_epochs", epochs=epochs, steps=total, samples=self.length, most=MAX_STEPS)
            )
        return total

    def epoch_of(self, step: int) -> int:
        """Return the epoch to which the step with index `step` (from 0) belongs."""
        return 0 if self.is_stream else step // self.steps_per_epoch

    def list_ids_of_each_size(self) -> list[Ids]:
        """Return the sample ids of an epoch's first micro-batch, and of its last if that is smaller."""
        step = self.steps_per_epoch - 1
        first = self.ids(0, 0)
        last = self.ids(step, self.occupied(step) - 1)
        return [first] if len(first) == len(last) else [first, last]

    def ends_epoch(self, step: int) -> bool:
        """Return whether the step with index `step` is the last of its epoch."""
        return not self.is_stream and (step + 1) % self.steps_per_epoch == 0

    def occupied(self, step: int) -> int:
        """Return the number of non-empty micro-batches in a step. They are filled in order."""
        if self.is_stream or self.is_even:
            return self.shards
        first = (step % self.steps_per_epoch) * self.global_batch
        return min(self.shards, _divide_rounding_up(self.used - first, self.shard_batch))

    def ids(self, step: int, micro_batch: int) -> Ids:
        """Return the sample ids of a micro-batch. Only an epoch's last step has incomplete ones."""
        if self.is_stream:
            position = step * self.global_batch + micro_batch * self.shard_batch
            return np.arange(
                position, position + (self.shard_batch if micro_batch < self.shards else 0), dtype=np.int64
            )
        size = self.count_samples(step) // self.shards if self.is_even else self.shard_batch
        return self._list_ids(step, (step % self.steps_per_epoch) * self.global_batch + micro_batch * size, size)

    def list_step_ids(self, step: int) -> Ids:
        """Return the sample ids of all micro-batches of a step. Not for a stream."""
        return self._list_ids(step, (step % self.steps_per_epoch) * self.global_batch, self.global_batch)

    def count_samples(self, step: int) -> int:
        """Return the number of samples in a step."""
        return self.samples_before(step + 1) - self.samples_before(step)

    def _list_ids(self, step: int, begin: int, count: int) -> Ids:
        end = max(begin, min(begin + count, self.used))
        if not self.shuffle:
            return np.arange(begin, end, dtype=np.int64)
        order = self.get_order(self.epoch_of(step))
        if self.group_size == 1:
            return order[begin:end]
        groups, members = np.divmod(np.arange(begin, end, dtype=np.int64), self.group_size)
        return np.asarray(order[groups] * self.group_size + members)

    def get_order(self, epoch: int) -> Ids:
        """Return the shuffled order of an epoch's samples, or of their groups."""
        return permutation(self.seed, epoch, self.length // self.group_size)

    def to_json(self) -> dict[str, int | None]:
        """Return the fields for a checkpoint. A controller of 0.3.0 rejects newer ones, so defaults are omitted."""
        omitted = (("shuffle", True), ("is_stream", False), ("group_size", 1), ("is_even", False))
        values = ((field.name, getattr(self, field.name)) for field in fields(Sampling))
        return dict(item for item in values if item not in omitted)

    def samples_before(self, step: int) -> int:
        """Return how many samples the first `step` steps have used."""
        if self.is_stream:
            return step * self.global_batch
        epochs, rest = divmod(step, self.steps_per_epoch)
        return epochs * self.used + min(rest * self.global_batch, self.used)


def _divide_rounding_up(count: int, size: int) -> int:
    return (count + size - 1) // size


def split_evenly(micro_batch_count: int, ranks: int) -> tuple[tuple[int, int], ...]:
    """Split `micro_batch_count` items evenly into one contiguous range [begin, end) per rank, larger ranges first."""
    small, extra = divmod(micro_batch_count, ranks)
    borders = [rank * small + min(rank, extra) for rank in range(ranks + 1)]
    return tuple(pairwise(borders))


def split_rounds(micro_batch_count: int, copies: int, width: int, group_size: int = 1) -> tuple[tuple[int, int], ...]:
    """Like `split_evenly`, for model copies that compute `width` micro-batches per round (ZeRO-3).

    The ranges are whole rounds, in the order that gives fewer subtrees of the reduction, each of which takes a buffer.
    They are also whole accumulation groups.
    """
    if group_size > 1:
        groups = split_rounds(_divide_rounding_up(micro_batch_count, group_size), copies, width // group_size or 1)
        return _expand_groups(micro_batch_count, [end - begin for begin, end in groups], group_size)
    if width == 1 or micro_batch_count < width * copies:
        return split_evenly(micro_batch_count, copies)
    rounds, rest = divmod(micro_batch_count, width)
    counts = [width * (end - begin) for begin, end in split_evenly(rounds, copies)]
    counts[-1] += rest
    orders = [tuple(pairwise(accumulate(each, initial=0))) for each in (counts, sorted(counts))]
    return min(orders, key=lambda ranges: sum(len(cover(micro_batch_count, *each)) for each in ranges))


def _expand_groups(micro_batch_count: int, counts: Sequence[int], group_size: int) -> tuple[tuple[int, int], ...]:
    """Return the micro-batches of consecutive ranges with these numbers of accumulation groups."""
    return tuple(pairwise(min(micro_batch_count, group_size * border) for border in accumulate(counts, initial=0)))


def split_by_cost(
    micro_batch_count: int, seconds: Sequence[float], widths: Sequence[int] = (), group_size: int = 1
) -> tuple[int, ...]:
    """Return the micro-batch counts (at least one round per model copy) that minimize the time of the slowest copy.

    In a round, which takes its `seconds`, a copy computes as many micro-batches as its `widths`; by default one.
    """
    widths = widths or [1] * len(seconds)
    if group_size > 1:
        costs = [each * _divide_rounding_up(group_size, width) for each, width in zip(seconds, widths, strict=True)]
        group_count = _divide_rounding_up(micro_batch_count, group_size)
        groups = split_by_cost(group_count, costs, [width // group_size or 1 for width in widths])
        return tuple(end - begin for begin, end in _expand_groups(micro_batch_count, groups, group_size))
    counts = list(widths)
    left = micro_batch_count - sum(counts)
    while left > 0:
        # Greedy assignment to the copy that would finish first is optimal.
        earliest = min(range(len(seconds)), key=lambda copy: (counts[copy] // widths[copy] + 1) * seconds[copy])
        counts[earliest] += min(left, widths[earliest])
        left -= widths[earliest]
    return tuple(counts)
