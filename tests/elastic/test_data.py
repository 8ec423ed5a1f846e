"""Micro-batch `w` of each step is the batch that MindSpore's own iterator gives worker `w`."""

from functools import partial

import numpy as np
import pytest

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kind_of
from workers.data.feed import Feed
from workers.numerics.sampling import Sampling
from workers.program import Program

ds = pytest.importorskip("mindspore.dataset")
pytestmark = pytest.mark.mindspore
WHERE = Reason("train.py, line 9")
ROWS = 23


@pytest.fixture(autouse=True)
def _seed_datasets():
    ds.config.set_seed(1)


def divide(build, workers):
    from workers.data.script_data import divide_data, summarize_worker

    return divide_data(
        build(workers, 0), workers, WHERE, lambda: summarize_worker(build(workers, workers - 1), workers - 1)
    )


def read_job(build, workers, epochs=1):
    """Return each worker's batches in some of the script's epochs."""
    data = divide(build, workers)
    feed = Feed(data.dataset, Program(None, list, data.dataset), 0)
    sampling = Sampling(feed.length, workers, data.batch_size, 0, shuffle=False, is_even=data.dataset.is_even)

    def read(step, worker):
        return describe(feed.fetch(sampling.ids(step, worker), sampling.epoch_of(step)).arrays)

    return [[read(step, worker) for step in range(epochs * data.batch_count)] for worker in range(workers)]


def read_plain(build, workers, epochs=1):
    iterators = [build(workers, worker).create_tuple_iterator(None, epochs, True) for worker in range(workers)]
    return [[describe(batch) for _ in range(epochs) for batch in iterator] for iterator in iterators]


def describe(batch):
    return [(array.dtype.name, array.tolist()) for array in batch]


def numbers(workers=None, worker=None, **options):
    options = options if "sampler" in options else {"shuffle": False} | options
    columns = np.arange(ROWS, dtype=np.int32), np.arange(2.0 * ROWS, dtype=np.float32).reshape(-1, 2)
    return ds.NumpySlicesDataset(columns, ["a", "b"], num_shards=workers, shard_id=worker, **options)


def ragged(workers, worker):
    rows = [(np.arange(1 + row % 5, dtype=np.int32), np.int32(row)) for row in range(ROWS)]
    return ds.GeneratorDataset(rows, ["a", "b"], shuffle=False, num_shards=workers, shard_id=worker)


class Strided:
    """A sampler like those of the model zoo."""

    def __init__(self, workers, worker):
        self.workers = workers
        self.worker = worker
        self.epoch = 0

    def __len__(self):
        return ROWS // self.workers

    def __iter__(self):
        return iter(np.roll(np.arange(ROWS), 5)[self.worker :: self.workers][: len(self)].tolist())


def generate():
    yield from ((np.float32(row), np.int32(row % 3)) for row in range(7))


def add_numbers(a, b, info):
    return [value + 100 * info.get_batch_num() + 1000 * info.get_epoch_num() for value in a], b


PIPELINES = {
    "short last batch": lambda *shard: numbers(*shard).batch(5),
    "dropped remainder": lambda *shard: numbers(*shard).batch(5, drop_remainder=True),
    "DistributedSampler": lambda *shard: numbers(sampler=ds.DistributedSampler(*shard, shuffle=False)).batch(5),
    "num_samples": lambda *shard: numbers(*shard, num_samples=7).batch(5),
    "repeat after batch": lambda *shard: numbers(*shard).batch(5).repeat(2),
    "repeat before batch": lambda *shard: numbers(*shard).repeat(2).batch(5),
    "unsharded": lambda *shard: numbers().batch(5),
    "Python sampler": lambda *shard: numbers(sampler=Strided(*shard)).batch(5),
    "generator": lambda *shard: ds.GeneratorDataset(generate, ["a", "b"]).batch(3),
    "reshape after batch": lambda *shard: numbers(*shard).batch(5).map(np.ravel, "b").project(["b", "a"]),
    "BatchInfo": lambda *shard: numbers(*shard).batch(3, per_batch_map=add_numbers, input_columns=["a", "b"]),
    "BatchInfo below repeat": lambda *shard: PIPELINES["BatchInfo"](*shard).repeat(2),
    "BatchInfo below two repeats": lambda *shard: PIPELINES["BatchInfo"](*shard).repeat(2).take(3).repeat(3),
    "more columns": lambda *shard: numbers(*shard).batch(
        5, per_batch_map=lambda a, info: (a, np.negative(a)), input_columns=["a"], output_columns=["c", "d"]
    ),
    "padded to the longest": lambda *shard: ragged(*shard).padded_batch(3, pad_info={}),
    "padded to a shape": lambda *shard: ragged(*shard).padded_batch(3, pad_info={"a": ([3], -1)}),
    "take after batch": lambda *shard: numbers(*shard).batch(3).take(2),
    "buckets": lambda *shard: numbers(*shard).batch(3) + numbers(*shard).batch(5),
    "no batch": lambda *shard: numbers(*shard).project(["b", "a"]),
}


@pytest.mark.parametrize("name", PIPELINES)
def test_each_worker_has_the_batches_of_mindspores_iterator(name):
    for workers in (2, 3):
        assert read_job(PIPELINES[name], workers, epochs=2) == read_plain(PIPELINES[name], workers, epochs=2)


def write_mindrecord(file, rows):
    from mindspore.mindrecord import FileWriter

    writer = FileWriter(file)
    writer.add_schema({"text": {"type": "int32"}})
    writer.write_raw_data([{"text": row} for row in rows])
    writer.commit()


def write_tfrecord(file, rows):
    from tensorboardX.record_writer import RecordWriter

    def field(number, body):
        return bytes([number << 3 | 2, len(body)]) + body

    writer = RecordWriter(file)
    for row in rows:
        writer.write(field(1, field(1, field(1, b"text") + field(2, field(3, field(1, bytes([row])))))))
    writer.close()


FILES = {
    "MindRecord": (write_mindrecord, ds.MindDataset),
    "TFRecord": (write_tfrecord, partial(ds.TFRecordDataset, shard_equal_rows=True)),
    "text": (partial(np.savetxt, fmt="%d"), ds.TextFileDataset),
}


def write_files(kind, folder, **options):
    """Return the pipeline of three files of different lengths."""
    write, source = FILES[kind]
    files = [str(folder / f"part{number}") for number in range(3)]
    for file, rows in zip(files, np.split(np.arange(ROWS), [5, 16]), strict=True):
        write(file, rows.tolist())

    def build(workers, worker):
        rows = source(files, num_shards=workers, shard_id=worker, **{"shuffle": False} | options)
        return rows.map(lambda text: np.int32(text)).batch(5)

    return build


@pytest.mark.parametrize("kind", FILES)
def test_files_are_divided_as_mindspore_divides_them(tmp_path, kind):
    build = write_files(kind, tmp_path)
    for workers in (1, 2, 3):
        assert read_job(build, workers) == read_plain(build, workers)


@pytest.mark.parametrize("kind", FILES)
def test_shuffled_shards_of_files_cover_the_dataset(tmp_path, kind):
    job = read_job(write_files(kind, tmp_path, shuffle=True), 2)
    rows = np.concatenate([np.ravel(batch[0][1]) for batches in job for batch in batches]).tolist()
    assert set(rows) == set(range(ROWS))
    assert rows[:5] != sorted(rows[:5])


def test_mindrecord_shards_of_consecutive_rows_are_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("MS_DEV_MINDRECORD_SHARD_BY_BLOCK", "True")
    with pytest.raises(ProgramError, match=pattern("elastic_data_option")):
        divide(write_files("MindRecord", tmp_path), 2)
    (tmp_path / "shuffled").mkdir()
    divide(write_files("MindRecord", tmp_path / "shuffled", shuffle=True), 2)


def test_a_refusal_names_the_class_indexing_that_omits_a_folder(tmp_path):
    for name in ("cat", "dog"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "0.png").write_bytes(b"image")
    with pytest.raises(ProgramError, match=pattern("elastic_omitted_classes", found="1", wanted="2")):
        divide(lambda *_: ds.ImageFolderDataset(str(tmp_path), class_indexing={"cat": 0}).batch(1), 1)


def test_shards_of_different_lengths_are_refused(tmp_path):
    with pytest.raises(ProgramError, match=pattern("elastic_uneven_shards")):
        divide(write_files("TFRecord", tmp_path, shard_equal_rows=False), 2)


def test_shuffled_shards_cover_the_dataset_in_a_new_order_in_each_epoch():
    job = read_job(lambda *shard: numbers(*shard, shuffle=True).batch(8), 3, epochs=2)
    first, second = ([row for batches in job for row in batches[epoch][0][1]] for epoch in (0, 1))
    assert set(first) == set(second) == set(range(ROWS))
    assert set(first[:8]) != set(second[:8])


def test_an_endless_repeat_after_batch_counts_as_one_pass():
    assert read_job(lambda *shard: numbers(*shard).batch(5).repeat(), 2, 2) == read_job(
        PIPELINES["short last batch"], 2, 2
    )


def test_only_unsharded_data_has_a_note():
    notes = [divide(PIPELINES[name], 2).notes for name in ("unsharded", "Python sampler", "short last batch")]
    assert [[*map(kind_of, each)] for each in notes] == [["elastic_unsharded"], [], []]


class Logging(ds.DSCallback):
    def ds_epoch_begin(self, context):
        self.epoch = context.cur_epoch_num


REFUSED = {
    "elastic_own_shards": lambda workers, worker: numbers().skip(10 * worker).take(10).batch(5),
    "elastic_other_shards": lambda workers, worker: numbers(8, worker).batch(5),
    "refused_varying_batch": lambda *shard: numbers(*shard).batch(lambda info: 1 + info.get_batch_num()),
    "refused_generator": lambda *shard: ds.GeneratorDataset(lambda: iter(np.random.rand(4, 1)), ["a"]).batch(2),
    "refused_filter": lambda *shard: numbers(*shard).filter(lambda a, b: a > 1).batch(2),
}


@pytest.mark.parametrize("code", REFUSED)
def test_data_that_cannot_be_reproduced_is_refused_with_the_line(code):
    with pytest.raises(ProgramError, match=pattern(code)) as caught:
        divide(REFUSED[code], 2)
    assert str(caught.value).startswith(WHERE)
