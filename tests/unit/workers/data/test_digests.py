"""The dataset digest in the numeric class."""

import numpy as np

from workers.data.digests import columns_digest, data_digest
from workers.data.feed import Feed
from workers.program import Program


def make_feed(*columns):
    return Feed(columns, Program(network=None, loss=None, optimizer=None, dataset=columns), 0)


def test_one_changed_label_is_detected_although_sampling_misses_it():
    inputs = np.zeros((100_003, 3), np.float32)
    labels = np.zeros(100_003, np.int32)
    before = make_feed(inputs, labels.copy())
    after = make_feed(inputs, labels)
    labels[-1] = 1
    assert data_digest(before, 0) == data_digest(after, 0)
    assert columns_digest(before) != columns_digest(after)


def test_the_memory_layout_does_not_count():
    inputs = np.arange(35.0).reshape(7, 5)
    assert columns_digest(make_feed(inputs)) == columns_digest(make_feed(np.asfortranarray(inputs))) != ""
