"""The sampler uses each sample exactly once per epoch."""

from dataclasses import asdict, replace
from itertools import product
from operator import mul

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.numerics.sampling import Sampling, permutation, split_by_cost, split_evenly

samplings = st.builds(
    Sampling,
    length=st.integers(1, 200),
    shards=st.integers(1, 9),
    shard_batch=st.integers(1, 9),
    seed=st.integers(0, 99),
)


@given(samplings, st.integers(0, 3))
def test_each_sample_is_used_once_per_epoch(sampling: Sampling, epoch: int) -> None:
    """Every sample is used once an epoch, for any length, shards and batch."""
    first = epoch * sampling.steps_per_epoch
    used = [
        int(index)
        for step in range(first, first + sampling.steps_per_epoch)
        for micro_batch in range(sampling.shards)
        for index in sampling.ids(step, micro_batch)
    ]
    assert sorted(used) == list(range(sampling.length))


@given(samplings)
def test_without_remainder_all_batches_are_full_and_no_sample_comes_twice(sampling: Sampling) -> None:
    if sampling.length < sampling.shard_batch:
        with pytest.raises(ProgramError, match=pattern("refused_remainder")):
            replace(sampling, drop_remainder=True)
        return
    full = replace(sampling, drop_remainder=True)
    epoch = [full.ids(step, micro_batch) for step in range(full.steps_per_epoch) for micro_batch in range(full.shards)]
    assert {len(ids) for ids in epoch} <= {0, full.shard_batch}
    used = np.concatenate(epoch).tolist()
    assert len(set(used)) == len(used) > full.length - full.shard_batch
    assert full.samples_before(full.steps_per_epoch * 3) == 3 * len(used)


@given(samplings, st.integers(0, 50))
def test_micro_batches_fill_in_order_and_at_most_one_is_partial(sampling: Sampling, step: int) -> None:
    sizes = [len(sampling.ids(step, micro_batch)) for micro_batch in range(sampling.shards)]
    assert sizes == sorted(sizes, reverse=True)
    assert sum(0 < size < sampling.shard_batch for size in sizes) <= 1
    assert sampling.occupied(step) == sum(size > 0 for size in sizes)


@given(samplings, st.integers(0, 40))
def test_samples_before_counts_what_was_used(sampling: Sampling, steps: int) -> None:
    used = sum(len(sampling.ids(step, micro_batch)) for step in range(steps) for micro_batch in range(sampling.shards))
    assert sampling.samples_before(steps) == used


def test_the_order_depends_on_seed_and_epoch_alone() -> None:
    first = permutation(1, 0, 100).tolist()
    assert first == permutation(1, 0, 100).tolist()
    assert first not in (permutation(2, 0, 100).tolist(), permutation(1, 1, 100).tolist())


@given(st.integers(1, 64), st.integers(1, 64))
def test_assignment_is_contiguous_and_even(micro_batch_count: int, ranks: int) -> None:
    dealt = split_evenly(micro_batch_count, ranks)
    assert [index for begin, end in dealt for index in range(begin, end)] == list(range(micro_batch_count))
    sizes = [end - begin for begin, end in dealt]
    assert max(sizes) - min(sizes) <= 1


@given(st.lists(st.floats(0.01, 10), min_size=1, max_size=4), st.integers(0, 5))
def test_assignment_minimizes_the_makespan(seconds: list[float], more: int) -> None:
    micro_batch_count = len(seconds) + more
    ranks = len(seconds)
    counts = split_by_cost(micro_batch_count, seconds)
    assert sum(counts) == micro_batch_count
    assert min(counts) >= 1
    others = (each for each in product(range(1, micro_batch_count + 1), repeat=ranks) if sum(each) == micro_batch_count)
    best = min(max(map(mul, each, seconds)) for each in others)
    assert max(map(mul, counts, seconds)) == best


def test_step_count_follows_the_spec_and_is_bounded() -> None:
    sampling = Sampling(100, 2, 8, 1)
    assert (sampling.steps_total(5, None), sampling.steps_total(None, 3)) == (5, 21)
    with pytest.raises(
        ProgramError, match=pattern("refused_epochs", epochs=2147483647, steps=15032385529, samples=100)
    ):
        sampling.steps_total(None, (1 << 31) - 1)


def test_without_shuffle_every_epoch_is_in_order() -> None:
    sampling = Sampling(10, 2, 3, 1, shuffle=False)
    batches = [sampling.ids(step, micro_batch).tolist() for step in range(4) for micro_batch in range(2)]
    assert batches == [[0, 1, 2], [3, 4, 5], [6, 7, 8], [9]] * 2
    assert Sampling(**sampling.to_json()) == sampling
    assert "shuffle" not in Sampling(10, 2, 3, 1).to_json(), "a controller of 0.3.0 would reject it"


def test_sampling_fields_of_earlier_checkpoints_are_read() -> None:
    old = {"length": 100, "shards": 2, "shard_batch": 8, "seed": 1}
    assert (
        msgspec.convert(old, Sampling)
        == Sampling(100, 2, 8, 1)
        == msgspec.convert(asdict(Sampling(100, 2, 8, 1)), Sampling)
    )
