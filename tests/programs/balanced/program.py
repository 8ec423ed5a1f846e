"""A class-balanced draw from a split image folder, for a network that supports only full batches."""

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn
from mindspore.dataset import vision


class Network(nn.Cell):
    def __init__(self):
        super().__init__()
        self.head = nn.Dense(3, 3)

    def construct(self, image):
        return self.head(image.reshape(2, 3))


def sum_labels(logits, labels):
    return labels.astype(ms.float32).sum() + 0 * logits.sum()


def build(ctx):
    train, held_out = ds.ImageFolderDataset(ctx.params["images"], decode=True).split([10, 5])
    labels = [int(label) for _, label in train.create_tuple_iterator(num_epochs=1, output_numpy=True)]
    counts = np.bincount(labels)
    train.use_sampler(ds.WeightedRandomSampler([1 / counts[label] for label in labels], len(labels)))
    scale = vision.Rescale(0.1, 0)
    return ctx.Program(
        network=Network(),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.SGD(parameters, 0.1),
        dataset=train.map([vision.RandomInvert(0.2), scale], "image").batch(2, drop_remainder=True),
        evaluate=ctx.Evaluation(held_out.map(scale, "image"), ("label",), sum_labels),
    )
