"""A sample depends only on (seed, epoch, index), also with MindSpore transforms and pipelines.

Two data loaders with different histories must agree, so the assignment of samples to ranks cannot affect results.
"""

import random
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.messages import pattern
from workers.common.errors import ProgramError
from workers.compute.internals.transforms import seed_transforms
from workers.compute.loading.building import with_samples
from workers.data.feed import Feed
from workers.data.seeding import install_seeding
from workers.program import Program

pytestmark = pytest.mark.mindspore
X = np.arange(60, dtype=np.float32).reshape(20, 3)
Y = np.arange(20, dtype=np.int32)
IMAGES = np.random.default_rng(0).integers(0, 255, (160, 6, 6, 3)).astype(np.uint8)
Make = Callable[[], Any]


@pytest.fixture(scope="module", autouse=True)
def _as_in_a_rank() -> Iterator[None]:
    import mindspore as ms

    plain = ms.dataset.transforms.transforms.TensorOperation.__call__
    install_seeding()
    seed_transforms()
    ms.set_seed(3)
    yield
    ms.dataset.transforms.transforms.TensorOperation.__call__ = plain


def feed(dataset: Any, **parts: Any) -> Feed:
    program = with_samples(Program(None, list, dataset, **parts))
    return Feed(program.dataset, program, 5)


def agreed(make: Callable[[], Feed]) -> tuple[Any, ...]:
    """Return a batch of all samples, after checking that reading it whole and in shuffled parts gives equal data."""
    one = make()
    two = make()
    ids = np.arange(one.length)
    two.fetch(ids[:5], 3)
    whole = one.fetch(ids, 1).arrays
    back = np.argsort(ids[::-1], kind="stable")
    parts = [two.fetch(piece, 1).arrays for piece in np.array_split(ids[::-1], 4)]
    assert len(whole) == len(parts[0])
    for place, array in enumerate(whole):
        assert np.array_equal(np.concatenate([part[place] for part in parts])[back], array)
    return whole


def flips() -> Callable[..., Any]:
    from mindspore.dataset import vision

    across = vision.RandomHorizontalFlip(0.5)
    down = vision.RandomVerticalFlip(0.5)
    hole = vision.CutOut(1)
    white = np.ones((6, 6, 3), np.uint8)

    def transform(item: Any, rng: Any) -> Any:
        one = across(item)
        two = down(item)
        cut = np.argmin(hole(white)[..., 0]) // 18
        return np.array([not np.array_equal(one, item), not np.array_equal(two, item), cut, np.random.rand() < 0.5])

    return transform


def test_random_transforms_are_independent_per_sample_and_operation() -> None:
    drawn = agreed(lambda: feed(IMAGES, transform=flips()))[0]
    assert len(np.unique(drawn, axis=0)) == 16, "two flips, half of a picture and numpy come in all combinations"
    assert not np.array_equal(feed(IMAGES, transform=flips()).fetch(np.arange(160), 2).arrays[0], drawn), (
        "another epoch"
    )


def test_composed_transforms_are_seeded_individually() -> None:
    from mindspore.dataset import transforms, vision

    applied = transforms.RandomApply([vision.RandomHorizontalFlip(0.5)], 0.5)
    order = transforms.RandomOrder([lambda x: x + 1, lambda x: x * 2, lambda x: x - 3])
    images = np.repeat(IMAGES, 4, axis=0)

    def transform(item: Any, rng: Any) -> Any:
        return np.array([not np.array_equal(applied(item), item), order(5)])

    drawn = agreed(lambda: feed(images, transform=transform))[0]
    assert 0.15 < drawn[:, 0].mean() < 0.35, "a quarter: one half of one half"
    assert len(set(drawn[:, 1])) > 2


def _of_mindspore(item: Any) -> Any:
    from mindspore import ops

    return ops.standard_normal((2,)).asnumpy()


@pytest.mark.parametrize(
    "draw",
    [
        lambda item: np.random.rand(2),
        lambda item: np.array([random.random()]),
        _of_mindspore,
        lambda item: np.random.default_rng().random(2),
        lambda item: np.random.RandomState().rand(2),
    ],
)
def test_global_rngs_are_seeded_per_sample(draw: Callable[[Any], Any]) -> None:
    class Drawn:
        def __len__(self) -> int:
            return 20

        def __getitem__(self, index: int) -> Any:
            return draw(index)

    for make in (lambda: feed(X, transform=lambda item, rng: draw(item)), lambda: feed(Drawn())):
        assert len(np.unique(agreed(make)[0], axis=0)) == 20


def test_numpy_batch_mixing_is_independent_of_the_rank() -> None:
    def mixed(items: Any) -> Any:
        return np.stack(items) * np.random.rand()

    one = feed(X, collate=mixed)
    two = feed(X, collate=mixed)
    two.fetch(np.arange(3), 0)
    assert np.array_equal(one.fetch(Y, 1).arrays[0], two.fetch(Y, 1).arrays[0])


def sources(folder: Path) -> dict[str, Make]:
    import mindspore.dataset as ds
    from mindspore.dataset import vision
    from mindspore.mindrecord import FileWriter
    from PIL import Image

    for number, image in enumerate(IMAGES):
        (folder / "pictures" / f"class{number % 3}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / "pictures" / f"class{number % 3}" / f"{number}.png")
    digits = struct.pack(">4I", 2051, 8, 28, 28) + np.resize(IMAGES, 8 * 28 * 28).tobytes()
    (folder / "train-images-idx3-ubyte").write_bytes(digits)
    (folder / "train-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 2049, 8) + bytes(range(8)))
    writer = FileWriter(str(folder / "records"), 1)
    writer.add_schema({"x": {"type": "float32", "shape": [3]}, "y": {"type": "int32"}})
    writer.write_raw_data([{"x": x, "y": int(y)} for x, y in zip(X, Y, strict=True)])
    writer.commit()
    (folder / "lines").write_text("one\ntwo\nthree\nfour\nfive")
    plain = [vision.Decode(), vision.Resize((4, 4)), vision.Normalize([127.0] * 3, [50.0] * 3), vision.HWC2CHW()]

    def rows() -> Any:
        return ds.NumpySlicesDataset((X, Y), ["x", "y"], shuffle=False)

    return {
        "mapped": lambda: rows().map(lambda x: (x, x + 1), ["x"], ["a", "b"]).batch(4),
        "swapped": lambda: rows().map(lambda y, x: (x, y), ["y", "x"], ["p", "q"]).rename("p", "z").batch(4),
        "joined": lambda: (rows().skip(3).take(9) + rows()).project(["y", "x"]).batch(3),
        "beside": lambda: ds.zip((rows(), ds.NumpySlicesDataset(Y * 2, ["z"], shuffle=False))).repeat(1),
        "given": lambda: ds.GeneratorDataset(list(zip(X, Y, strict=True)), ["x", "y"], shuffle=False).batch(7),
        "folder": lambda: ds.ImageFolderDataset(str(folder / "pictures"), shuffle=False).map(plain, "image").batch(8),
        "mnist": lambda: ds.MnistDataset(str(folder), "train", shuffle=False).batch(3),
        "two": lambda: (
            ds.MnistDataset(str(folder), "train", shuffle=False) + ds.MnistDataset(str(folder), "train", shuffle=False)
        ),
        "records": lambda: ds.MindDataset(str(folder / "records"), shuffle=False).batch(32),
        "lines": lambda: ds.TextFileDataset(str(folder / "lines"), shuffle=False).map(
            lambda text: np.array(len(str(text)))
        ),
    }


def test_a_pipeline_gives_the_samples_that_mindspore_gives(tmp_path: Path) -> None:
    for name, make in sources(tmp_path).items():
        ours = agreed(lambda make=make: feed(make()))  # type: ignore[misc]
        theirs = list(make().create_tuple_iterator(num_epochs=1, output_numpy=True))
        is_batched = theirs[0][0].ndim == ours[0].ndim
        for place, array in enumerate(ours):
            columns = [row[place] for row in theirs]
            wanted = np.concatenate(columns) if is_batched else np.stack(columns)
            assert array.dtype == wanted.dtype, name
            assert np.array_equal(array, wanted), name


def test_random_image_operators_are_reproducible(tmp_path: Path) -> None:
    import mindspore.dataset as ds
    from mindspore.dataset import vision

    sources(tmp_path)
    random_ones = [vision.RandomCropDecodeResize(4), vision.RandomHorizontalFlip(), vision.ToTensor()]
    pictures = agreed(
        lambda: feed(ds.ImageFolderDataset(str(tmp_path / "pictures")).map(random_ones, "image").batch(8))
    )
    assert pictures[0].shape == (160, 3, 4, 4)


def test_pipeline_without_random_access_is_refused_with_a_remedy() -> None:
    import mindspore.dataset as ds

    def rows(**options: Any) -> Any:
        return ds.NumpySlicesDataset((X, Y), ["x", "y"], **options)

    def one_by_one() -> Iterator[Any]:
        yield (np.random.rand(3),)

    refused: dict[str, Make] = {
        pattern("refused_generator"): lambda: ds.GeneratorDataset(one_by_one, ["x"]),
        "SubsetSampler": lambda: rows().filter(lambda y: y > 3, ["y"]),
        pattern("refused_repeat"): lambda: rows().repeat(),
        pattern("refused_after_batch"): lambda: rows().batch(3).take(2),
        pattern("refused_sharded"): lambda: rows(num_shards=2, shard_id=0),
    }
    for words, make in refused.items():
        with pytest.raises(ProgramError, match=words):
            feed(make())


def test_tensors_are_columns() -> None:
    import mindspore as ms

    assert feed((ms.Tensor(X), ms.Tensor(Y))).length == 20
    one = feed(ms.Tensor(X), transform=lambda item, rng: (item, item.shape[0]))
    assert one.fetch(Y[:2], 0).arrays[1].tolist() == [3, 3]
