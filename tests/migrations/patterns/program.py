"""An image classifier with common pipelines and losses, whose results later releases must reproduce.

`params.data` selects the pipeline, and `params.weighted` a loss that returns a sum and a weight.
"""

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, ops
from mindspore.dataset import vision

SIDE, CLASSES = 6, 4


def make_source(count, seed, *, shuffle):
    random = np.random.default_rng(seed)
    images = random.integers(0, 256, (count, SIDE, SIDE, 3), np.uint8)
    labels = random.integers(0, CLASSES, count).astype(np.int32)
    return ds.NumpySlicesDataset((images, labels), ["image", "label"], shuffle=shuffle)


def rescale(image):
    return image.astype(np.float32) / 255


def add_noise(image):
    return image + np.random.normal(0, 0.1, image.shape).astype(np.float32)


def make_datasets(kind):
    """Return the training set and the held-out set."""
    held_out = make_source(16, 1, shuffle=False).map(rescale, "image")
    if kind == "augmented":
        operations = [vision.RandomCrop(SIDE, 1), vision.RandomHorizontalFlip(), rescale, add_noise]
        return make_source(48, 0, shuffle=True).map(operations, "image").batch(8), held_out
    plain = make_source(64, 0, shuffle=False).map(rescale, "image")
    if kind == "split":
        return plain.split([0.75, 0.25])
    if kind == "concat":
        other = make_source(16, 2, shuffle=False).map([vision.RandomVerticalFlip(), rescale], "image")
        return (plain + other).shuffle(80).batch(8), held_out
    return plain, held_out


def sum_known_labels(logits, labels):
    mask = (labels != 0).to(ms.float32)
    return (ops.cross_entropy(logits, labels, reduction="none") * mask).sum(), mask.sum()


def build(ctx):
    train, held_out = make_datasets(ctx.params.get("data"))
    mean = nn.SoftmaxCrossEntropyWithLogits(sparse=True, reduction="mean")
    return ctx.Program(
        network=nn.SequentialCell(nn.Flatten(), nn.Dense(3 * SIDE * SIDE, 8, activation="tanh"), nn.Dense(8, CLASSES)),
        loss=sum_known_labels if ctx.params.get("weighted") else mean,
        optimizer=lambda parameters: nn.Momentum(parameters, learning_rate=0.05, momentum=0.9),
        dataset=train,
        evaluate=ctx.Evaluation(held_out),
    )
