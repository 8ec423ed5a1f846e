"""Correct ways to load images of shape (3, 4, 4) and their labels. Each function returns fields of the program."""

import random
import tempfile
from pathlib import Path

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore.dataset import transforms, vision
from PIL import Image


def make_arrays(count, seed=0):
    rng = np.random.default_rng(seed)
    return rng.standard_normal((count, 3, 4, 4), np.float32), rng.choice(3, count, p=[0.8, 0.1, 0.1]).astype(np.int32)


def make_slices(count, seed=0, **options):
    return ds.NumpySlicesDataset(make_arrays(count, seed), ["image", "label"], **options)


def open_folder(**options):
    folder, rng = Path(tempfile.mkdtemp(dir=".")), np.random.default_rng(0)
    for number in range(60):
        (parent := folder / "abc"[min(number % 6, 2)]).mkdir(exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (8, 8, 3), np.uint8)).save(parent / f"{number:02}.{('png', 'jpg')[number % 2]}")
    return ds.ImageFolderDataset(str(folder), **options)


def prepare(dataset, *operations):
    ending = [vision.Resize((4, 4)), vision.Normalize([120] * 3, [60] * 3), vision.HWC2CHW()]
    return dataset.map([vision.Decode(), *operations, *ending], "image").map(transforms.TypeCast(ms.int32), "label")


def arrays():
    return {"dataset": make_arrays(37), "evaluate": make_arrays(50, 1)}


def shared_samples():
    return {"dataset": make_arrays(20), "evaluate": tuple(column[:5] for column in make_arrays(20))}


def folder():
    return {"dataset": prepare(open_folder()).shuffle(20).batch(8, drop_remainder=True)}


def folder_with_pil():
    operations = [vision.Decode(to_pil=True), vision.Resize((4, 4)), vision.ToTensor(), vision.Normalize([0.5] * 3, [0.2] * 3, is_hwc=False)]
    return {"dataset": open_folder(shuffle=False).map(operations, "image")}


def augmented_split():
    training, held_out = open_folder(shuffle=False).split([0.8, 0.2])
    augmented = prepare(training, vision.RandomResizedCrop(6), vision.RandomHorizontalFlip(), vision.RandomColorAdjust(0.2))
    return {"dataset": augmented.batch(8), "evaluate": prepare(held_out).batch(5)}


def split_of_shuffled_folder():
    training, held_out = open_folder().split([0.5, 0.5])
    return {"dataset": prepare(training), "evaluate": prepare(held_out)}


def split_after_map():
    first, second, third = prepare(open_folder(shuffle=False)).split([20, 20, 20])
    return {"dataset": first + third, "evaluate": second}


def take_and_skip():
    dataset = make_slices(80, shuffle=False).shuffle(10)
    return {"dataset": dataset.take(50), "evaluate": dataset.skip(50).batch(7, drop_remainder=True)}


def two_flips():
    return {"dataset": prepare(open_folder(), vision.RandomHorizontalFlip(), vision.RandomVerticalFlip())}


def two_views():
    images, labels = make_arrays(60)
    dataset = ds.NumpySlicesDataset((images, images, labels), ["first", "second", "label"])
    return {"dataset": dataset.map(vision.RandomHorizontalFlip(), "first").map(vision.RandomHorizontalFlip(), "second")}


def one_flip():
    return {"dataset": prepare(open_folder(), vision.RandomHorizontalFlip(0.1))}


def balanced_sampler():
    labels = make_arrays(400)[1]
    sampler = ds.WeightedRandomSampler((1 / np.bincount(labels)[labels]).tolist(), 400)
    return {"dataset": make_slices(400, sampler=sampler), "evaluate": make_slices(30, 1)}


def class_sampler():
    return {"dataset": prepare(open_folder(sampler=ds.PKSampler(8, shuffle=True)))}


def random_subset():
    return {"dataset": make_slices(200, sampler=ds.RandomSampler(num_samples=40))}


def zipped():
    labels = ds.NumpySlicesDataset({"label": make_arrays(30)[1]}, shuffle=True)
    return {"dataset": ds.zip((make_slices(100, shuffle=True).project("image"), labels))}


def mix(items):
    images, labels = map(np.stack, zip(*items))
    weight = np.float32(np.random.beta(0.4, 0.4))
    return weight * images + (1 - weight) * images[::-1], labels


def add_noise(item, rng):
    return item[0] + rng.standard_normal(item[0].shape, np.float32) * np.float32(random.random()), item[1]


def mixup():
    return arrays() | {"transform": add_noise, "collate": mix}


def pick_negatives(items):
    images, labels = map(np.stack, zip(*items))
    return images, np.roll(labels, np.random.randint(1, len(items)))


def negatives():
    return arrays() | {"collate": pick_negatives}


def pipeline_with_mixup():
    return augmented_split() | {"transform": add_noise, "collate": mix}


class Records:
    def __init__(self, count):
        self.images, self.labels = make_arrays(count)

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return self.images[index] * np.float32(np.random.uniform(0.9, 1.1)), self.labels[index]


def generator():
    return {"dataset": ds.GeneratorDataset(Records(40), ["image", "label"], num_parallel_workers=2)}


def named_columns():
    images, labels = make_arrays(20)
    return {"dataset": [{"label": int(y), "path": "a.png", "image": x} for x, y in zip(images, labels)], "drop_remainder": True}


def large():
    return {"dataset": (np.zeros((300_000, 1), np.float32), np.zeros(300_000, np.int32))}


def large_pipeline():
    return {"dataset": ds.NumpySlicesDataset(large()["dataset"], ["image", "label"]), "evaluate": make_arrays(9)}
