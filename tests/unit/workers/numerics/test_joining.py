"""The choice of the micro-batches that share a pass, and of the rows that they share."""

import numpy as np
import pytest

from workers.numerics import joining


@pytest.mark.parametrize(
    ("shapes", "expected"),
    [
        ([(1, 50)] * 4, [(8, 12)]),
        ([(1, 100)] * 4, [(8, 10), (10, 12)]),
        ([(1, 100)] * 7, [(8, 10), (10, 12), (12, 15)]),
        ([(1, 8), (1, 8), (1, 8), (1, 75)], [(8, 10), (10, 11), (11, 12)]),
        ([(2, 8), (2, 8), (1, 8)], [(8, 10), (10, 11)]),
        ([(1, 400)], [(8, 9)]),
    ],
    ids=["short", "too many tokens", "odd count", "too much padding", "partial micro-batch", "long"],
)
def test_passes_are_subtrees_that_fit_and_save_time(shapes, expected):
    assert list(joining.choose_passes(8, shapes, 300)) == expected


def test_each_sample_shares_its_beginning_with_the_one_before():
    ids = np.array([[1, 2, 3], [1, 4, 5], [1, 4, 6], [1, 4, 6]])
    sources = joining.find_sources(ids, np.indices(ids.shape)[1], np.ones(ids.shape, bool))
    assert sources.tolist() == [0, 1, 2, 0, 4, 5, 0, 4, 8, 0, 4, 8]


def test_only_needed_beginnings_with_equal_ids_and_positions_share_rows():
    samples = [
        ([5, 6, 7, 8], [0, 1, 2, 3], [-1, -1, 8, -1]),
        ([5, 6, 7, 8], [0, 1, 2, 3], [-1, -1, -1, 3]),
        ([5, 6, 7], [0, 0, 1], [-1, 7, -1]),
        ([4], [0], [-1]),
    ]
    padding = 1, 0, -1
    columns = joining.join_columns([[np.array([column]) for column in each] for each in samples], padding)
    assert columns[0].tolist() == [[5, 6, 7, 8], [5, 6, 7, 8], [5, 6, 7, 1], [4, 1, 1, 1]]
    with joining.running_jointly(4, [*columns[:2], columns[2] != -1]) as joint:
        assert joining.PRESENT.get() is joint
    assert joining.PRESENT.get() is None
    assert joint.sources.tolist() == [0, 1, 2, 3, 0, 1, 2, 7, 0, *range(9, 16)]
    assert np.flatnonzero(joint.is_needed).tolist() == [0, 1, 2, 4, 5, 6, 7, 8, 9]


def test_a_pass_knows_the_rows_that_joining_has_added():
    ids = np.zeros((4, 3), int)
    with joining.running_jointly(2, [ids, ids, ids == 0], lengths=[2, 3]) as joint:
        assert np.flatnonzero(~joint.is_own).tolist() == [2, 5]
    with joining.running_jointly(1, [ids, ids, ids == 0]) as joint:
        assert joint.is_own.all()
