"""A chain of C++ operators gives MindSpore's values, and leaves the RNGs as separate calls do."""

import io
import random
from itertools import chain
from unittest.mock import Mock

import numpy as np
import pytest
from PIL import Image

from tests.numerics.data.test_samples import _as_in_a_rank, agreed, feed  # noqa: F401 - a fixture
from workers.program import Program
from workers.rank_hooks import RankHooks

pytestmark = pytest.mark.mindspore
IMAGES = np.random.default_rng(0).integers(0, 256, (12, 13, 11, 3), np.uint8)


@pytest.fixture(autouse=True)
def _after_a_build(monkeypatch):
    from workers.compute.loading import building
    from workers.data.chains import Chain

    monkeypatch.setattr(Chain, "create_executor", None)
    monkeypatch.setattr(building, "call_build", lambda *_: (Program(None, list, IMAGES), RankHooks()))
    building.build(Mock(), list)


def encode(image):
    stream = io.BytesIO()
    Image.fromarray(image).save(stream, "JPEG")
    return np.frombuffer(stream.getvalue(), np.uint8)


def list_cases():
    """Return the input and the operators of each case."""
    from mindspore.dataset import transforms, vision

    normalize = vision.Normalize([0.4, 0.5, 0.6], [0.2, 0.3, 0.1])
    crop = [vision.Resize((17, 9), vision.Inter.BICUBIC), vision.Pad((1, 2)), vision.CenterCrop(7)]
    return [
        (encode(IMAGES[0]), [vision.Decode(), *crop, vision.Rescale(1 / 255, 0.1), normalize, vision.HWC2CHW()]),
        (IMAGES[1][::-1, ::2], [vision.ToTensor(), vision.ToType(np.float16), transforms.TypeCast(np.float64)]),
        (IMAGES[2][..., 0], [vision.Resize(5), vision.Rescale(2, -1), vision.HWC2CHW()]),
        (np.array(3, np.uint32), [transforms.TypeCast(np.int32), transforms.OneHot(5, 0.1)]),
        (np.array(2.7), [transforms.TypeCast(np.int64), transforms.TypeCast(np.int32)]),
    ]


def call_each(operators, value):
    for operator in operators:
        value = operator(value)
    return value


def describe(array):
    return array.dtype, array.shape, array.tobytes()


def list_random_cases():
    from mindspore.dataset import vision

    flips = [vision.RandomHorizontalFlip(), vision.RandomVerticalFlip(0.3)]
    warps = [vision.RandomRotation(20), vision.RandomAffine(15, (0.1, 0.1), (0.9, 1.1))]
    return [
        (encode(IMAGES[0]), [vision.RandomCropDecodeResize(8), *flips, vision.RandomColorAdjust(0.4, 0.4, 0.4, 0.1)]),
        (IMAGES[1], [vision.RandomCrop(11, 2), *warps, vision.RandomResizedCrop(9), vision.CutOut(2)]),
    ]


def test_a_chain_equals_mindspores_pipeline():
    import mindspore.dataset as ds

    from workers.data.chains import chain_operators

    for value, operators in list_cases():
        plain = ds.NumpySlicesDataset(([value],), ["x"]).map(operators)
        [[expected]] = plain.create_tuple_iterator(num_epochs=1, output_numpy=True)
        [chained] = chain_operators(operators)
        assert describe(*chained(value)) == describe(expected)


def test_a_chain_has_the_values_and_rng_states_of_separate_calls(monkeypatch):
    import mindspore.dataset as ds

    from workers.data.chains import CHAINED, chain_operators

    monkeypatch.setattr("workers.data.chains.apply_operations", None)  # the plain path would also pass
    cases = [*list_cases(), *list_random_cases()]
    assert {*map(type, chain.from_iterable(operators for _, operators in cases))} == CHAINED
    for value, operators in cases:
        [chained] = chain_operators(operators)
        for seed in range(20):
            random.seed(seed)
            separate = describe(call_each(operators, value)), random.getstate(), ds.config.get_seed()
            ds.config.set_seed(seed)
            assert (describe(*chained(value)), random.getstate(), ds.config.get_seed()) == separate


def test_a_chain_keeps_pil_images_and_changed_options():
    from mindspore.dataset import vision

    from workers.data.chains import chain_operators

    crop = vision.CenterCrop(4)
    operators = [vision.Resize(6), crop]
    [chained] = chain_operators(operators)
    image = Image.fromarray(IMAGES[0])
    assert chained(image) == (call_each(operators, image),)
    [before] = chained(IMAGES[0])
    crop.size = (3, 3)
    [after] = chained(IMAGES[0])
    assert describe(after) == describe(call_each(operators, IMAGES[0])) != describe(before)


class NoisyColumn:
    def __len__(self):
        return len(IMAGES)

    def __getitem__(self, index):
        return IMAGES[index] ^ np.uint8(np.random.randint(256))


@pytest.mark.parametrize("kind", ["native", "function", "generator", "column"])
def test_samples_are_those_of_seeding_every_rng(kind):
    import mindspore.dataset as ds
    from mindspore.dataset import vision

    def make():
        if kind == "generator":
            rows = ds.GeneratorDataset(NoisyColumn(), ["x"], shuffle=False)
        else:
            second = NoisyColumn() if kind == "column" else IMAGES  # MindSpore checks only the first column's type
            rows = ds.NumpySlicesDataset((IMAGES, second), ["x", "y"], shuffle=False)
        functions = [lambda image: image ^ np.uint8(np.random.randint(256))] if kind == "function" else []
        rows = rows.map([vision.Resize(9), vision.RandomCrop(5), *functions]).map(vision.HWC2CHW())
        return feed(rows.batch(4).map(lambda batch: batch + 1))

    reference = make()
    assert reference.dataset.has_native_rows == (kind == "native")
    reference.dataset.has_native_rows = False
    assert [*map(describe, agreed(make))] == [*map(describe, reference.fetch(np.arange(len(IMAGES)), 1).arrays)]
