"""The recipe's padding-free micro-batches."""

from itertools import pairwise

import numpy as np
import pytest

from workers.recipes.finetune.objectives.joining import MAX_JOINED_TOKENS, Joiner
from workers.recipes.finetune.objectives.sft import count_tokens, list_close_lengths


def create_sample(number, sizes, length):
    positions = np.concatenate([np.arange(size) for size in sizes])
    ids = 1000 * number + 1 + np.arange(len(positions))
    padding = 0, length - len(positions)
    return np.pad(ids, padding), np.pad(positions, padding), np.pad(ids + 1, padding, constant_values=-100)


def list_documents(ids, positions, labels):
    """Return each document's tokens. No document may continue in the next row of the positions."""
    assert not positions[:, 0].any()
    tokens = [each for each in zip(ids.flat, positions.flat, labels.flat, strict=True) if each != (0, 0, -100)]
    starts = [index for index, (_, position, _) in enumerate(tokens) if position == 0]
    return [tokens[begin:end] for begin, end in pairwise([*starts, len(tokens)])]


@pytest.mark.parametrize("size", [1, 3, 16])
def test_joining_keeps_each_document_and_drops_the_padding(size):
    rng = np.random.default_rng(size)
    sizes = [[597]] + [rng.integers(2, 250, rng.integers(1, 3)) for _ in range(20 * size)]
    dataset = [create_sample(number, each, 597) for number, each in enumerate(sizes)]
    largest, *samples = dataset
    joiner = Joiner(dataset, list_close_lengths(597), size)
    for begin in range(0, len(samples), size):
        for count in {size, 1 + begin % size, min(size, 7)}:
            batch = samples[begin : begin + count]
            columns = joiner(batch)
            ids, positions, labels = columns
            assert list_documents(*columns) == list_documents(*map(np.stack, zip(*batch, strict=True)))
            assert len(ids) == len(labels) == len(batch)
            assert positions.shape[1] in joiner.lengths
            assert count < size or ids.size <= max(32 * size, 1.125 * count_tokens(*columns))
    assert joiner.largest_sample == 0
    assert {each.shape for each in joiner([*samples[1:size], largest])} == {(size, 597)}, "it bounds the memory"


def test_a_very_long_micro_batch_keeps_its_rows():
    dataset = [create_sample(number, [size], 16000) for number, size in enumerate((16000, 15000, 9000, 40))]
    joiner = Joiner(dataset, list_close_lengths(16000), 2)
    assert max(joiner.lengths) == MAX_JOINED_TOKENS
    assert [joiner(dataset[begin : begin + 2])[1].shape for begin in (1, 2)] == [(2, 15360), (1, 9216)]
