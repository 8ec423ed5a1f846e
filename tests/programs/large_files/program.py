"""An MLP on a text file, which one of three kinds of dataset reads."""

import mindspore.dataset as ds
import numpy as np
from mindspore import nn, ops

FEATURES = 192
cross_entropy = ops.SparseSoftmaxCrossEntropyWithLogits()


def loss(logits, labels):
    return cross_entropy(logits, labels)


def to_sample(item, rng):
    values = item[0] if isinstance(item, tuple) else np.frombuffer(item.item().encode(), np.uint8)
    features = np.resize(values, FEATURES)
    return (features % 256 / 256).astype(np.float32), np.int32(features[0] % 10)


def open_dataset(ctx, kind, path):
    if kind == "TextFileDataset":
        return ds.TextFileDataset(path)
    if kind == "CSVDataset":
        return ds.CSVDataset(path, column_defaults=["", 0], column_names=["text", "label"]).project(["text"])
    return ctx.text_dataset(path, ctx.params["tokenizer"], length=FEATURES).train


def build(ctx):
    layers = [nn.Dense(FEATURES, 16), nn.ReLU(), nn.Dense(16, 10)]
    return ctx.Program(
        network=nn.SequentialCell(layers),
        loss=loss,
        dataset=open_dataset(ctx, ctx.params["kind"], ctx.params["path"]),
        transform=to_sample,
        optimizer=lambda parameters: nn.Momentum(parameters, 0.001, 0.9),
        prefetch=False,
    )
