"""Compares generated pipelines with plain MindSpore over several epochs: rows, pairing and the overlap of splits.

A failure names the pipeline. The pipelines are fixed, and the commit chooses among them: other seeds can hit a
coincidence in MindSpore's own seeding, such as a shuffle of two rows that repeats in every epoch.
"""

from collections import Counter

import numpy as np
import pytest

from workers.compute.loading.building import with_samples
from workers.data.arrangement import arrange_data
from workers.data.feed import Feed
from workers.program import Program

pytestmark = pytest.mark.mindspore
PIPELINES = 500
CHUNKS = 10
EPOCHS = 3
FIRST_SEED = 10_001
PLAIN_EPOCHS = 6
CONFIRMING_EPOCHS = 1000
"""A few epochs may agree by chance, as those of a small shuffle buffer do."""
SPLITS = {"split", "source_split"}
SHUFFLES = {"shuffle", "shuffled", "one_shard", "random", "subset_random"}


def iterate(dataset, seed, epochs=1):
    """Return the rows of plain MindSpore's epochs."""
    import mindspore.dataset as ds

    ds.config.set_seed(seed)
    iterator = dataset.create_tuple_iterator(num_epochs=epochs, output_numpy=True)
    return [[tuple(map(int, row)) for row in iterator] for _ in range(epochs)]


def read(dataset, seed, shuffle, epochs):
    """Return the rows of a job's epochs, by position."""
    import mindspore.dataset as ds

    ds.config.set_seed(seed)
    program = arrange_data(with_samples(Program(None, list, dataset)), shuffle=shuffle, batch=1)
    feed = Feed(program.dataset, program, seed)
    ids = np.arange(feed.length)
    return [[tuple(map(int, np.atleast_1d(item))) for item in feed.read_items(ids, epoch)] for epoch in epochs]


def list_members(epochs, column):
    return {row[column] for rows in epochs for row in rows}


def check_ordered_job(made, seed, plain, ordered):
    """With `shuffle: false`, an epoch is MindSpore's first epoch under that epoch's seed."""
    assert ordered[0] == plain[0]
    if made.kinds & {*SPLITS, "repeat"}:  # a new seed would move the split, and MindSpore reseeds no pass
        return
    if "user" not in made.kinds and "one_shard" not in made.kinds:
        assert ordered[1:] == [iterate(made.dataset, seed + 1_000_003 * epoch)[0] for epoch in range(1, EPOCHS)]


def count_distinct(epochs):
    return len({frozenset(Counter(rows).items()) for rows in epochs})


def check_epochs(made, seed, plain, ours):
    """What is the same in all of MindSpore's epochs must be the same in the job's, and what varies must vary."""
    assert {len(rows) for rows in ours} == {len(plain[0])}
    if count_distinct(plain) == PLAIN_EPOCHS and not made.kinds & SPLITS:
        assert count_distinct(ours) > 1
    repeats_first_draw = bool(made.kinds & {"weighted", "weighted_once"})  # as MindSpore does if it has a seed
    # The job reshuffles a part of shuffled data, whereas MindSpore redraws it and may keep some positions.
    has_shuffled_part = bool(made.kinds & SPLITS and made.kinds & SHUFFLES)
    if count_distinct(plain) == 1 < count_distinct(ours) and not (repeats_first_draw or has_shuffled_part):
        assert count_distinct(iterate(made.dataset, seed, CONFIRMING_EPOCHS)) > 1


def check_pairing(made, seed, plain, ours):
    """Columns that always come from the same row of their sources must do so in the job."""

    def is_aligned(epochs, column):
        return all(row[0] % 1000 == row[column] % 1000 for rows in epochs for row in rows)

    if made.kinds & SPLITS and "unlike" in made.kinds:  # such parts are aligned only by chance
        return
    for column in range(1, len(plain[0][0])):
        if is_aligned(plain, column) and not is_aligned(ours, column) and len(list_members(plain, 0)) > 5:
            assert not is_aligned(iterate(made.dataset, seed, CONFIRMING_EPOCHS), column)


def check_split(made, seed, shuffle, ours):
    """Parts share a sample only if MindSpore's do in its first epoch, as those of repeated rows may."""
    parts = [made.dataset, *made.other_parts]
    plain = [list_members(iterate(part, seed), 0) for part in parts]
    found = [list_members(ours, 0), *(list_members(read(part, seed, shuffle, range(EPOCHS)), 0) for part in parts[1:])]
    if "repeat" not in made.kinds:
        assert sum(map(len, plain)) == len(set().union(*plain))
        assert sum(map(len, found)) == len(set().union(*found))


def check_pipeline(made, seed):
    plain = iterate(made.dataset, seed, PLAIN_EPOCHS)
    for shuffle in (False, True):
        ours = read(made.dataset, seed, shuffle, range(PLAIN_EPOCHS))
        assert read(made.dataset, seed, shuffle, [4, 1]) == [ours[4], ours[1]], "a new rank starts at any epoch"
        check_epochs(made, seed, plain, ours)
        check_pairing(made, seed, plain, ours)
        if made.other_parts:
            check_split(made, seed, shuffle, ours)
        is_first_pass = "repeat" not in made.kinds
        if not shuffle and is_first_pass:
            check_ordered_job(made, seed, plain, ours[:EPOCHS])
        elif is_first_pass and not made.kinds & SPLITS:
            assert sorted(ours[0]) == sorted(plain[0])


@pytest.mark.sample(1)
@pytest.mark.parametrize("chunk", range(CHUNKS))
def test_pipelines_give_the_rows_that_mindspore_gives(chunk, tmp_path):
    import mindspore.dataset as ds

    from tests.numerics.data.pipeline_generator import Generator, write_files

    write_files(tmp_path)
    for number in range(chunk, PIPELINES, CHUNKS):
        seed = FIRST_SEED + number
        ds.config.set_seed(seed)
        made = Generator(seed, tmp_path).make()
        try:
            check_pipeline(made, seed)
        except Exception as error:
            error.add_note(f"pipeline {number}: {made.text}")
            raise
