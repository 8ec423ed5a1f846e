"""An unmodified MindCV network on the image folder `images`, with a split, augmentation and class-balanced sampling."""

import mindcv
import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, ops
from mindspore.dataset import vision

CLASSES = 10
RARE = 5
"""The classes from this one on have few images."""


def load_data(folder):
    """Return the pipelines for training and evaluation."""
    train, held_out = ds.ImageFolderDataset(folder, shuffle=False, decode=True).split([0.8, 0.2])
    labels = [int(label) for _, label in train.create_tuple_iterator(num_epochs=1, output_numpy=True)]
    train.add_sampler(ds.WeightedRandomSampler((1 / np.bincount(labels)[labels]).tolist()))
    augment = [vision.RandomResizedCrop(32, scale=(0.8, 1)), vision.RandomRotation(10)]
    normalize = [vision.Normalize([128] * 3, [128] * 3), vision.HWC2CHW()]
    return train.map(augment + normalize, "image").batch(32, True), held_out.map(normalize, "image").batch(32)


def create_network():
    return mindcv.create_model("mobilenet_v1_025", num_classes=CLASSES)


def sums(logits, labels):
    right = (logits.argmax(1).to(ms.int32) == labels).to(ms.float32).sum()
    return right, ops.cross_entropy(logits, labels, reduction="sum")


def build(ctx):
    def measure_balance(item, rng):
        ctx.metric("rare", float(item[1] >= RARE))
        return item

    train, held_out = load_data(str(ctx.asset("images")))
    return ctx.Program(
        network=create_network(),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.Adam(parameters, 0.003),
        dataset=train,
        transform=measure_balance,
        evaluate=ctx.Evaluation(held_out, ("accuracy", "loss"), sums),
    )
