"""The parts of pipelines that generated ones do not cover: class-balanced and Python samplers, pairing and refusals."""

import io
import struct
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from service.settings import ROOT
from tests.numerics.data.test_samples import _as_in_a_rank  # noqa: F401
from tests.numerics.training.test_export import open_checkpoint
from tests.support.messages import pattern
from tests.support.ranks import runs
from workers.common.error_text import summarize
from workers.common.errors import ProgramError
from workers.common.messages.reason import kind_of
from workers.compute.loading.building import with_samples
from workers.data import order
from workers.data.arrangement import arrange_data, list_data_notes, may_differ_from_release
from workers.data.dataset import as_indexable
from workers.data.digests import data_digest
from workers.data.feed import Feed
from workers.data.seeding import seed_sample
from workers.data.shuffle_buffer import simulate_shuffle
from workers.program import Evaluation, Program

pytestmark = pytest.mark.mindspore
SEED = 3
BALANCED = ROOT / "tests" / "programs" / "balanced"


@pytest.fixture
def ds():
    import mindspore.dataset

    mindspore.dataset.config.set_seed(SEED)
    return mindspore.dataset


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    from tests.numerics.data.pipeline_generator import write_files

    write_files(folder := tmp_path_factory.mktemp("files"))
    return str(folder / "images")


class Job:
    """The data of a program, as a rank reads it."""

    def __init__(self, dataset, held_out=None, shuffle=True):
        import mindspore.dataset as ds

        ds.config.set_seed(SEED)
        program = Program(None, list, dataset, evaluate=None if held_out is None else Evaluation(held_out))
        self.program = arrange_data(with_samples(program), shuffle=shuffle, batch=4)
        self.feed = Feed(self.program.dataset, self.program, SEED)
        self.notes = [kind_of(note) for note in list_data_notes(self.program, self.feed, 4)]

    def read(self, epoch=0, column=0):
        return list_first_values(self.feed.fetch(np.arange(self.feed.length), epoch).arrays[column])

    def evaluate(self):
        feed = Feed(self.program.evaluate.dataset, self.program, 0, training=False)
        return list_first_values(feed.fetch(np.arange(feed.length), 0).arrays[0])


def list_first_values(column):
    return [int(value.flat[0]) for value in column]


def iterate(dataset, column=0):
    import mindspore.dataset as ds

    ds.config.set_seed(SEED)
    dataset_rows = dataset.create_tuple_iterator(num_epochs=1, output_numpy=True)
    return [int(row[column].flat[0]) for row in dataset_rows]


def numbers(ds, count=20, **options):
    return ds.NumpySlicesDataset(np.arange(count), ["n"], **options)


def test_a_split_image_folder_is_balanced_by_weights_in_every_epoch(ds, images):
    train, held_out = ds.ImageFolderDataset(images, decode=True).split([0.8, 0.2])
    members = iterate(train)
    labels = iterate(train, 1)
    plain_held_out = iterate(held_out)
    train.use_sampler(ds.WeightedRandomSampler([1 / labels.count(label) for label in labels], len(labels)))
    plain = iterate(train)
    job = Job(train.batch(4), held_out.batch(4))
    assert job.read() == plain
    assert sorted(job.evaluate()) == sorted(plain_held_out)
    assert {row for epoch in range(40) for row in job.read(epoch)} == set(members)
    counts = Counter(label for epoch in range(40) for label in job.read(epoch, 1))
    assert all(130 < counts[label] < 190 for label in range(3)), counts
    assert job.feed.name_rows(range(12), 7) == [*map(str, job.read(7))], "an image's value is its row in the folder"


def test_a_balanced_job_resumes_on_more_ranks_within_an_epoch_and_evaluates_every_image(ds, images, tmp_path):
    fields = {"params": {"images": images}, "seed": SEED}
    whole = runs.train(BALANCED, 1, tmp_path / "whole", **fields).result
    runs.train(BALANCED, 1, tmp_path / "parts", steps=4, **fields)
    below = open_checkpoint(tmp_path / "parts")[1].number + 1
    report, _ = runs.resume_training(BALANCED, 2, tmp_path / "parts", below, **fields)
    assert report.restored.step == 4
    assert (report.result.weights_sha256, report.result.ledger) == (whole.weights_sha256, whole.ledger)
    held_out = ds.ImageFolderDataset(images).split([10, 5])[1]
    assert report.result.evaluation == whole.evaluation == {"eval_label": pytest.approx(np.mean(iterate(held_out, 1)))}


@pytest.mark.parametrize("options", [{}, {"shuffle": True}, {"num_samples": 6}])
@pytest.mark.parametrize("classes", [None, {"a": 1, "c": 0}, {"a": 0, "b": 1, "c": 0}])
def test_pk_sampler_draws_as_many_rows_of_each_class_as_in_mindspore(ds, images, options, classes):
    def make(**more):
        return ds.ImageFolderDataset(images, decode=True, class_indexing=classes, **more)

    balanced = make(sampler=ds.PKSampler(4, **options))
    plain = iterate(balanced, 1)
    label_of = dict(zip(iterate(make(shuffle=False)), iterate(make(shuffle=False), 1), strict=True))
    job = Job(balanced, shuffle=False)
    epochs = [job.read(epoch) for epoch in range(30)]
    orders = {tuple(label_of[row] for row in rows) for rows in epochs}
    assert tuple(plain) in orders
    assert all(sorted(labels) == sorted(plain) for labels in orders)
    assert (len(orders) > 1) == options.get("shuffle", False)
    assert set().union(*epochs) == {row for row, label in label_of.items() if label in plain}


def test_pk_sampler_reads_the_labels_of_other_file_sources(ds, tmp_path):
    (tmp_path / "train-images-idx3-ubyte").write_bytes(struct.pack(">4I", 2051, 6, 28, 28) + bytes(6 * 28 * 28))
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 2049, 6) + bytes([7, 2, 7, 7, 0, 2]))
    digits = ds.MnistDataset(str(tmp_path), "train", sampler=ds.PKSampler(2))
    assert iterate(digits, 1) == Job(digits, shuffle=False).read(1, 1) == [0, 0, 2, 2, 7, 7]


def test_a_subset_of_classes_has_the_rows_that_mindspore_yields(ds, images):
    subset = ds.ImageFolderDataset(images, decode=True, class_indexing={"a": 0, "c": 1})
    assert sorted(iterate(subset)) == Job(subset).read() == [*range(7), *range(10, 15)]
    parts = subset.split([0.6, 0.4])
    assert [sorted(iterate(part)) for part in parts] == [Job(part).read() for part in parts]


def test_samplers_on_mindrecord_select_as_on_other_sources(ds, tmp_path):
    from mindspore.mindrecord import FileWriter

    writer = FileWriter(path := str(tmp_path / "records"), 1)
    writer.add_schema({"n": {"type": "int32"}})
    writer.write_raw_data([{"n": number} for number in range(20)])
    writer.commit()
    job = Job(*ds.MindDataset(path).split([15, 5]))
    assert sorted(job.read(2) + job.evaluate()) == list(range(20))
    subset = Job(ds.MindDataset(path).take(5))
    assert len({row for epoch in range(30) for row in subset.read(epoch)}) == 20


@pytest.mark.parametrize("name", ["Decode", "Compose", "RandomCropDecodeResize"])
def test_images_in_mindrecord_decode_as_in_mindspore(ds, tmp_path, name):
    """A black last row makes the PPM file end in zero bytes."""
    from mindspore.mindrecord import FileWriter

    image = np.random.default_rng(0).integers(1, 256, (6, 6, 3), np.uint8)
    image[-1] = 0
    file = io.BytesIO()
    Image.fromarray(image).save(file, "JPEG" if name == "RandomCropDecodeResize" else "PPM")
    writer = FileWriter(path := str(tmp_path / "records"), 1)
    writer.add_schema({"image": {"type": "bytes"}})
    writer.write_raw_data([{"image": file.getvalue()}])
    writer.commit()
    decoders = {
        "Decode": ds.vision.Decode(),
        "Compose": ds.transforms.Compose([ds.vision.Decode(), ds.vision.HWC2CHW()]),
        "RandomCropDecodeResize": ds.vision.RandomCropDecodeResize(4, scale=(1, 1), ratio=(1, 1)),
    }
    dataset = ds.MindDataset(path).map(decoders[name])
    [[expected]] = dataset.create_tuple_iterator(num_epochs=1, output_numpy=True)
    assert np.array_equal(as_indexable(dataset)[0], expected)


def test_a_sample_may_be_a_generator_of_its_columns(ds):
    dataset = ds.PaddedDataset([{"x": np.array([number, 1]), "y": np.array(number)} for number in range(4)])
    assert sorted(Job(dataset).read(column=1)) == [0, 1, 2, 3]


def test_the_summary_of_an_operators_error_has_its_cause(ds):
    dataset = ds.NumpySlicesDataset(np.ones((2, 4, 4, 3), np.float32)).map(ds.vision.Normalize([0, 0], [1, 1]))
    with pytest.raises(RuntimeError) as caught:
        as_indexable(dataset)[0]
    summary = summarize(f"RuntimeError: {caught.value}")
    assert summary.startswith("RuntimeError: Normalize: number of channels does not match")
    assert "\n" not in summary


def test_the_summary_of_a_python_functions_error_has_its_exception(ds):
    dataset = ds.NumpySlicesDataset(np.ones((2, 8), np.float32)).map(lambda row: row.reshape(3, 3))
    with pytest.raises(RuntimeError) as caught:
        next(dataset.create_tuple_iterator(num_epochs=1, output_numpy=True))
    cause = "ValueError: cannot reshape array of size 8 into shape (3,3)"
    assert summarize(f"RuntimeError: {caught.value}").endswith(f" function in dataset: {cause}")


def test_a_sampler_with_state_has_the_epochs_of_mindspore_wherever_a_rank_starts(ds):
    from tests.numerics.data.pipeline_generator import Rotating

    dataset = numbers(ds, sampler=Rotating(8))
    iterator = dataset.create_tuple_iterator(num_epochs=4, output_numpy=True)
    plain = [[int(row[0]) for row in iterator] for _ in range(4)]
    job = Job(dataset)
    assert [job.read(epoch) for epoch in (3, 1, 2, 0)] == [plain[epoch] for epoch in (3, 1, 2, 0)]


class Curriculum:
    """An iterable in the style of PyTorch's samplers."""

    def __init__(self, indices=lambda epoch: [epoch, np.random.randint(20)]):
        self.indices = indices

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(self.indices(getattr(self, "epoch", 0)))


def test_an_iterable_sampler_gets_the_epoch_and_seeded_generators(ds):
    one, two = (Job(numbers(ds, sampler=Curriculum())) for _ in range(2))
    epochs = [one.read(epoch) for epoch in range(8)]
    assert [rows[0] for rows in epochs] == list(range(8))
    assert len({rows[1] for rows in epochs}) > 3
    assert two.read(6) == epochs[6]


def test_the_digest_covers_later_epochs(ds):
    steady, moving = (Curriculum(lambda epoch, step=step: [epoch * step, 5]) for step in (0, 1))
    digests = [data_digest(Job(numbers(ds, sampler=each)).feed, 0) for each in (steady, steady, moving)]
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.parametrize("buffer_size", [2, 300, 5000])
def test_the_simulated_shuffle_buffer_equals_that_of_mindspore(ds, buffer_size):
    dataset = numbers(ds, 1500, shuffle=False).shuffle(buffer_size)
    plain = iterate(dataset)
    assert simulate_shuffle(buffer_size, 1500, SEED).tolist() == plain
    assert Job(dataset, shuffle=False).read() == plain


def test_large_draws_come_from_the_cache(ds, monkeypatch):
    dataset = numbers(ds).shuffle(4).take(9)
    expected = Job(dataset).read(2)
    monkeypatch.setattr(order, "MIN_MAPPED_SAMPLES", 8)
    first = Job(dataset)
    assert first.read(2) == expected
    mapped = order.map_ids("key", 8, lambda: np.arange(3))
    assert order.map_ids("key", 8, lambda: pytest.fail("computed twice")).tolist() == mapped.tolist() == [0, 1, 2]


def test_take_and_skip_are_a_split_if_the_evaluation_has_the_other_rows(ds):
    job = Job(numbers(ds).skip(5), numbers(ds).take(5))
    assert job.notes == ["note_held_out"]
    assert all(sorted(job.read(epoch) + job.evaluate()) == list(range(20)) for epoch in range(3))
    alone = Job(numbers(ds).skip(5), numbers(ds, 7).take(5))
    assert len({row for epoch in range(9) for row in alone.read(epoch)}) == 20


def test_splits_keep_the_rows_of_release_0_3_0(ds):
    def permute(length):
        return np.random.Generator(np.random.Philox(key=length)).permutation(length)

    job = Job(*numbers(ds).map(np.copy).split([15, 5]))
    assert job.read(1) == permute(20)[:15].tolist()
    assert job.evaluate() == permute(20)[15:][permute(5)].tolist()


def test_a_random_subset_before_a_split_is_drawn_once_with_a_note(ds):
    job = Job(*numbers(ds, sampler=ds.RandomSampler(num_samples=10)).split([7, 3]))
    assert job.notes == ["note_split_sampler"]
    assert job.read(0) == job.read(1)
    assert not set(job.read()) & set(job.evaluate())


def test_an_evaluation_drops_only_the_remainder_of_its_own_batches(ds):
    train = numbers(ds).batch(4, drop_remainder=True)
    assert Job(train, numbers(ds, 11, shuffle=False).batch(4)).evaluate() == list(range(11))
    job = Job(numbers(ds), numbers(ds, 11, shuffle=False).batch(3, drop_remainder=True))
    assert job.evaluate() == list(range(9))
    assert may_differ_from_release(job.program, 4)
    assert not may_differ_from_release(Job(train, numbers(ds, 12).batch(4)).program, 4)


def test_a_map_function_may_write_into_its_argument(ds, images):
    def increment(value):
        value += 1
        return value

    rows = ds.NumpySlicesDataset({"x": np.zeros((3, 2))}, shuffle=False).map(increment)
    files = ds.ImageFolderDataset(images, decode=True, sampler=[0, 0, 0]).map(increment)
    for job in (Job(rows), Job(files)):
        assert job.read(0) == job.read(1) == [1, 1, 1]


@pytest.mark.parametrize(("workers", "note"), [(1, "note_paired_operators"), (2, "note_unpaired_operators")])
@pytest.mark.parametrize("is_zipped", [False, True])
def test_equal_operators_on_two_columns_agree_where_they_do_in_mindspore(ds, workers, note, is_zipped):
    pictures = np.random.default_rng(0).integers(0, 255, (32, 6, 6, 3), np.uint8)

    def augment(dataset, column, count):
        operators = [ds.transforms.Compose([ds.vision.RandomCrop(4), ds.vision.RandomHorizontalFlip()])]
        return dataset.map(operators, column, num_parallel_workers=count)

    if is_zipped:
        one, two = (ds.NumpySlicesDataset({"image": pictures}) for _ in range(2))
        dataset = ds.zip((augment(one, "image", 1), augment(two, "image", workers).rename("image", "mask")))
    else:
        both = ds.NumpySlicesDataset({"image": pictures, "mask": pictures})
        dataset = augment(augment(both, "image", 1), "mask", workers)
    agrees = all(np.array_equal(*row) for row in dataset.create_tuple_iterator(num_epochs=1, output_numpy=True))
    job = Job(dataset)
    first, second = (job.feed.fetch(np.arange(32), epoch).arrays for epoch in range(2))
    assert np.array_equal(*first) == agrees == (workers == 1)
    assert not np.array_equal(first[0], second[0])
    assert set(job.notes) - {"note_aligned_zip"} == {note}


@pytest.mark.parametrize("kind", ["optional", "boxes"])
def test_a_mask_follows_its_image_through_wrapped_operators(ds, kind):
    pictures = np.random.default_rng(0).integers(0, 255, (32, 6, 6, 3), np.uint8)
    boxes = np.tile(np.float32([[0, 0, 5, 5]]), (32, 1, 1))
    dataset = ds.NumpySlicesDataset({"image": pictures, "boxes": boxes, "mask": pictures})
    if kind == "boxes":
        dataset = dataset.map(ds.vision.RandomCropWithBBox(4), ["image", "boxes"], num_parallel_workers=1)
        dataset = dataset.map(ds.vision.RandomCrop(4), "mask", num_parallel_workers=1)
    else:
        optional = ds.transforms.RandomApply
        never = optional([ds.vision.RandomInvert(1)], 0.0)
        dataset = dataset.map([never, optional([ds.vision.RandomRotation(60)])], "image", num_parallel_workers=1)
        dataset = dataset.map(optional([ds.vision.RandomRotation(60)]), "mask", num_parallel_workers=1)
    dataset = dataset.project(["image", "mask"])
    assert all(np.array_equal(*row) for row in dataset.create_tuple_iterator(num_epochs=1, output_numpy=True))
    first, second = (Job(dataset).feed.fetch(np.arange(32), epoch).arrays for epoch in range(2))
    assert np.array_equal(*first)
    assert not np.array_equal(first[0], second[0])


def test_a_part_that_build_copies_into_arrays_is_not_trained_on(ds):
    train, held_out = numbers(ds, 32, shuffle=False).map(lambda value: value).split([0.75, 0.25])
    copied = iterate(held_out)
    job = Job(train, (np.array(copied),))
    assert sorted(job.read(0) + copied) == sorted(job.read(1) + copied) == list(range(32))


def test_notes_name_a_shuffled_sampler_and_an_aligned_zip(ds):
    assert Job(numbers(ds, sampler=Curriculum())).notes == ["note_sampler_order"]
    assert Job(numbers(ds, sampler=Curriculum()), shuffle=False).notes == []
    one, other = (ds.NumpySlicesDataset({name: np.arange(16)}, shuffle=True) for name in "ab")
    aligned = Job(ds.zip((one, other)))
    assert (aligned.notes, aligned.read(1, 0)) == (["note_aligned_zip"], aligned.read(1, 1))
    mixed = Job(ds.zip((one, other.shuffle(16))))
    assert (mixed.notes, mixed.read(1, 0) == mixed.read(1, 1)) == ([], False)


def test_contrastive_views_draw_independently_as_in_release_0_3_0(ds):
    """That release called the operators one after another, as a Python function does."""
    pictures = np.random.default_rng(0).integers(0, 255, (16, 6, 6, 3), np.uint8)
    crop = ds.vision.RandomCrop(4)

    def duplicate():
        return ds.NumpySlicesDataset({"a": pictures}).map(ds.transforms.Duplicate(), "a", ["a", "b"])

    views = Job(duplicate().map(crop, "a").map(crop, "b"))
    expected = Job(duplicate().map(lambda a, b: (crop(a), crop(b)), ["a", "b"]))
    assert views.notes == ["note_independent_views"]
    assert views.read(1, 0) == expected.read(1, 0) != views.read(1, 1) == expected.read(1, 1)
    restoration = Job(ds.NumpySlicesDataset({"a": pictures, "b": ~pictures}).map(crop, "a").map(crop, "b"))
    assert restoration.read(1, 0) == [255 - value for value in restoration.read(1, 1)]


def test_an_operator_that_is_applied_twice_to_one_column_is_not_paired(ds):
    flip = ds.vision.RandomHorizontalFlip
    pictures = ds.NumpySlicesDataset({"a": np.arange(6, dtype=np.uint8).reshape(1, 1, 2, 3).repeat(32, 0)})
    job = Job(pictures.map(flip(), "a", "b").rename("b", "c").map(flip()))
    assert set(job.read()) == {0, 3}
    assert job.notes == []


def test_pipelines_that_cannot_be_reproduced_are_refused_by_name(ds, images):
    def use(dataset, sampler):
        dataset.use_sampler(sampler)
        return dataset

    def sample(indices):
        return numbers(ds, sampler=Curriculum(indices))

    calls = iter(range(99))
    weighted = ds.WeightedRandomSampler([1.0] * 20, 20)
    refused = [
        ("refused_pk_sampler", use(ds.ImageFolderDataset(images).split([10, 5])[0], ds.PKSampler(2))),
        ("refused_split_replacement", numbers(ds, sampler=weighted).split([15, 5])[0]),
        ("refused_split_replacement", numbers(ds, sampler=weighted).map(np.copy).split([15, 5])[0]),
        ("refused_order", use(numbers(ds) + numbers(ds), ds.RandomSampler()).take(5)),
        ("refused_order", ds.TextFileDataset(f"{images}/../lines", shuffle=ds.Shuffle.FILES).take(5)),
        ("refused_repeat", numbers(ds).batch(2).repeat(2)),
        ("sampler_failed", numbers(ds, 5, sampler=weighted)),
        ("sampler_failed", numbers(ds, sampler=ds.SubsetSampler([3, 20]))),
        ("sampler_not_reproducible", sample(lambda epoch: [next(calls) % 20])),
        ("sampler_not_copyable", numbers(ds, sampler=(index for index in range(3)))),
        ("sampler_length_varies", sample(lambda epoch: range(epoch + 1))),
        ("sampler_bad_indices", sample(lambda epoch: [20])),
        ("sampler_bad_indices", sample(lambda epoch: [])),
    ]
    for code, dataset in refused:
        with pytest.raises(ProgramError, match=pattern(code)):
            Job(dataset)
    with pytest.raises(ProgramError, match=pattern("refused_order")):
        Job(numbers(ds).batch(2).shuffle(4), shuffle=False)


def test_a_pipeline_never_passes_swapped_columns_silently(ds):
    def create(*names):
        return ds.NumpySlicesDataset({name: np.arange(8) for name in names})

    def list_notes(dataset, evaluation=None, construct=lambda ids, mask: 0, loss=abs, **parts):
        given = Program(SimpleNamespace(construct=construct), list, dataset, loss, evaluate=evaluation, **parts)
        program = arrange_data(with_samples(given), shuffle=True, batch=4)
        feed = Feed(program.dataset, program, SEED)
        feed.fetch(np.arange(feed.length), 0)
        return [*map(kind_of, list_data_notes(program, feed, 4))]

    right = "ids", "mask", "label"
    swapped = "mask", "ids", "label"
    assert list_notes(create(*swapped).project([*right]), Evaluation(create(*right))) == []
    assert list_notes(create(*swapped), transform=lambda row, _: row) == ["note_column_order"]
    withheld = Evaluation(create("ids", "label"), ("loss",), abs)
    assert list_notes(create(*right), withheld, lambda ids, mask=None, label=None: 0, None) == []
    for datasets in ((create(*swapped),), (create(*right), Evaluation(create(*swapped)))):
        with pytest.raises(ProgramError, match=pattern("refused_column_order", column="mask")):
            list_notes(*datasets)
    for datasets in ((create(*right), Evaluation(create(*swapped))), (create(*right) + create(*swapped),)):
        with pytest.raises(ProgramError, match=pattern("refused_column_orders", one="ids, mask", other="mask, ids")):
            list_notes(*datasets, construct=lambda a, b: 0)


def describe(*values):
    """Return what a map() function can tell about its arguments."""
    kinds = [(type(value).__name__, getattr(value, "dtype", None), np.shape(value), repr(value)) for value in values]
    return np.array(repr(kinds))


def list_mapped_pipelines(ds):
    """Return functions that add map() calls to a column of images."""
    from mindspore import Tensor
    from PIL import Image

    compose = ds.transforms.Compose
    vision = ds.vision

    def clear(one, other):
        one[...] = 0
        return other

    results = {
        "list": lambda x: x[0, 0].tolist(),
        "int": lambda x: int(x.sum()),
        "float": lambda x: float(x.mean()),
        "NumPy scalar": lambda x: x.max(),
        "string": lambda x: f"no. {x.sum()}",
        "bytes": lambda x: b"abc",
        "image": Image.fromarray,
        "tensor": Tensor,
        "dict": lambda x: {"ids": [int(x.sum())]},
    }
    to_list = results["list"]
    pipelines = {name: lambda data, each=each: data.map(each).map(describe) for name, each in results.items()}
    operations = {
        "fused": [to_list, describe],
        "fused in Compose": [compose([to_list, describe])],
        "fused across Compose": [compose([np.flipud, to_list]), compose([describe])],
        "image to C++": [Image.fromarray, vision.Resize(3), describe],
        "image to C++ in Compose": [compose([Image.fromarray, vision.Resize(3), vision.RandomVerticalFlip(1.0)])],
        "Python operators": [vision.ToPIL(), vision.Resize(3), np.array],
        "function after Python": [vision.ToPIL(), lambda image: image.rotate(90), vision.Resize(3)],
        "list from RandomApply": [ds.transforms.RandomApply([to_list], 1.0), describe],
    }
    return {
        **pipelines,
        **{name: lambda data, each=each: data.map(each) for name, each in operations.items()},
        "image between calls": lambda data: data.map(vision.ToPIL()).map(vision.Resize(3)),
        "copies": lambda data: data.map(lambda x: (x, x), "x", ["a", "b"]).map(clear, ["a", "b"], "x"),
        "views": lambda data: data.map(lambda x: (x, x[::-1]), "x", ["a", "b"]).map(clear, ["a", "b"], "x"),
        "processes": lambda data: data.map([Image.fromarray, vision.Resize(3)], python_multiprocessing=True).map(
            describe
        ),
        "dict from the source": lambda _: ds.GeneratorDataset([{"ids": [1]}], ["x"]).map(describe),
    }


def test_values_between_map_operations_are_those_of_mindspore(ds):
    pixels = np.random.default_rng(0).integers(0, 256, (1, 7, 7, 3), np.uint8)
    found = {}
    plain = {}
    for name, add_maps in list_mapped_pipelines(ds).items():
        pipeline = add_maps(ds.NumpySlicesDataset(pixels, ["x"], num_parallel_workers=1))
        found[name] = as_indexable(pipeline)[0].tolist()
        [[row]] = pipeline.create_tuple_iterator(num_epochs=1, output_numpy=True)
        plain[name] = row.tolist()
    assert found == plain


def test_a_pipeline_that_needs_unconverted_values_runs_as_in_0_4_0(ds):
    rows = ds.NumpySlicesDataset(np.arange(3), ["x"], shuffle=False).map(lambda x: f"a b{x}")
    pipeline = as_indexable(rows.map(lambda text: len(text.split())))
    assert (pipeline[1], [*map(kind_of, pipeline.list_notes())]) == (2, ["note_unconverted_values"])
    assert as_indexable(rows.map(np.char.upper)).list_notes() == []


def test_a_compose_with_functions_draws_the_random_numbers_of_a_direct_call(ds):
    """Releases up to 0.4.0 called it as a whole, and the weights of their jobs depend on these numbers."""
    vision = ds.vision
    pixels = np.random.default_rng(0).integers(0, 256, (1, 9, 9, 3), np.uint8)
    for members in (
        [np.flipud, vision.CutOut(2), np.fliplr, vision.Resize(8)],
        [np.flipud, vision.RandomCrop(8)],
        [vision.ToPIL(), vision.Resize(8), np.array],
        [vision.ToPIL(), vision.RandomCrop(8), np.array],
    ):
        operations = [ds.transforms.Compose(members), vision.RandomCrop(4)]
        dataset = as_indexable(ds.NumpySlicesDataset(pixels, ["x"]).map(operations))
        for seed in range(4):
            seed_sample(seed)
            found = dataset[0]
            seed_sample(seed)
            composed = operations[0](pixels[0])
            assert np.array_equal(found, operations[1](*composed if isinstance(composed, tuple) else [composed]))


def test_a_fixed_order_that_the_job_overrides_gets_a_note(ds):
    def make_ordered():
        return ds.NumpySlicesDataset(np.arange(8), ["x"], shuffle=False)

    assert Job(make_ordered().batch(4)).notes == ["note_pipeline_order"]
    assert Job(make_ordered(), shuffle=False).notes == []
    assert Job(make_ordered().shuffle(8), held_out=make_ordered()).notes == []
    assert Job(make_ordered().batch(4).shuffle(2)).notes == []
