"""An MLP on the data sources of the data benchmark."""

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
    if kind == "ctx.text_dataset":
        return ctx.text_dataset(path, ctx.params["tokenizer"], length=FEATURES).train
    if kind == "ImageFolderDataset":
        return ds.ImageFolderDataset(path).map([ds.vision.Decode(), ds.vision.RandomResizedCrop(8)])
    return np.random.rand(4096, FEATURES).astype(np.float32), np.arange(4096, dtype=np.int32) % 10


def build(ctx):
    kind, width = ctx.params["kind"], ctx.params.get("width", 16)
    layers = [nn.Dense(FEATURES, width), nn.ReLU(), nn.Dense(width, width), nn.ReLU(), nn.Dense(width, 10)]
    return ctx.Program(
        network=nn.SequentialCell(layers),
        loss=loss,
        dataset=open_dataset(ctx, kind, ctx.params["path"]),
        transform=None if kind == "arrays" else to_sample,
        optimizer=lambda parameters: nn.Momentum(parameters, 0.001, 0.9),
        prefetch=ctx.params.get("prefetch", True),
    )
