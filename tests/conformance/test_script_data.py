"""A script's own iterator in the job's order of samples gives the job's batches, unless it draws random numbers."""

from types import SimpleNamespace

import numpy as np
import pytest

from tests.elastic.test_data import PIPELINES, divide, numbers, write_mindrecord
from workers.common.messages.reason import kind_of
from workers.conformance.recordings import WorkerBatch
from workers.conformance.samples import pack_column
from workers.data.feed import Feed
from workers.numerics.sampling import Sampling
from workers.program import Program

ds = pytest.importorskip("mindspore.dataset")
pytestmark = pytest.mark.mindspore
STEPS = 8


def compare(build, workers=2, spoiled=None):
    """Return the first difference, the number of compared batches and the omission. `spoiled` is a wrong column."""
    from workers.conformance.script_reference.data import ScriptData

    ds.config.set_seed(1)
    data = divide(build, workers)
    feed = Feed(data.dataset, Program(None, list, data.dataset), 0)
    sampling = Sampling(feed.length, workers, data.batch_size, 0, shuffle=False, is_even=True)
    batches = []
    for step in range(STEPS):
        place = sampling.ids(step, 0), sampling.epoch_of(step)
        columns = [array + (number == spoiled) for number, array in enumerate(feed.fetch(*place).arrays)]
        batches.append(
            WorkerBatch(0, [*map(pack_column, columns)], feed.name_rows(place[0].tolist(), place[1]), [], [])
        )
    own = ScriptData(build(workers, 0), SimpleNamespace(first_step=0, pass_steps=sampling.steps_per_epoch), batches)
    own.start(lambda pipeline: pipeline.create_tuple_iterator())
    difference = next(filter(None, map(own.compare_next, range(STEPS))), "")
    return kind_of(difference), own.compared, kind_of(own.omission)


def images(*shard):
    pixels = np.random.default_rng(0).integers(0, 256, (40, 8, 8, 3), np.uint8)
    return ds.NumpySlicesDataset((pixels, np.arange(40)), ["image", "label"], num_shards=shard[0], shard_id=shard[1])


SHUFFLED = {
    "sampler": lambda *shard: numbers(*shard, shuffle=True).batch(5),
    "buffer": lambda *shard: numbers(*shard).shuffle(4).map(np.negative, "b").batch(5, drop_remainder=True).repeat(2),
    "batches": lambda *shard: numbers(*shard).batch(3).shuffle(4),
    "part": lambda *shard: numbers(*shard, shuffle=True).skip(2).take(7).repeat(2).batch(3),
    "resized": lambda *shard: images(*shard).map([ds.vision.Resize(5), ds.vision.Rescale(0.1, 0)], "image").batch(4),
}


@pytest.mark.parametrize("name", [*PIPELINES, *SHUFFLED])
def test_the_jobs_batches_agree_and_other_values_do_not(name):
    build = (PIPELINES | SHUFFLED)[name]
    if name == "buckets":
        assert compare(build) == ("", 0, "conformance_script_order")
        return
    difference, count, omission = compare(build)
    assert (difference, omission) == ("", "")
    assert count >= (2 if name in SHUFFLED else STEPS)
    assert compare(build, spoiled=1)[0] == "conformance_script_column"


@pytest.mark.parametrize("is_shuffled", [False, True])
def test_the_rows_of_mindrecord_files_agree(tmp_path, is_shuffled):
    files = [str(tmp_path / name) for name in "ab"]
    write_mindrecord(files[0], range(11))
    write_mindrecord(files[1], range(11, 24))

    def build(workers, worker):
        return ds.MindDataset(files, shuffle=is_shuffled, num_shards=workers, shard_id=worker).batch(4)

    assert compare(build) == ("", 3 if is_shuffled else STEPS, "")


def test_only_the_columns_with_random_numbers_are_left_out():
    def flip(*shard):
        return images(*shard).map(ds.vision.RandomHorizontalFlip(), "image").rename("image", "x").batch(4)

    def add_rare_noise(*shard):
        return numbers(*shard).map(lambda b: b + (np.random.rand() < 0.1), "b").batch(4)

    assert compare(flip) == ("", 5, "conformance_script_random")
    assert compare(flip, spoiled=1)[0] == "conformance_script_column"
    assert compare(add_rare_noise)[::2] == ("", "conformance_script_random")
