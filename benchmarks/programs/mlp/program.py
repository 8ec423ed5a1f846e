"""An MLP on seeded random data for step time benchmarks. It has five million parameters at the default width."""

import numpy as np
from mindspore import nn, ops

FEATURES, WIDTH = 256, 1512


def loss(logits, labels):
    return ops.cross_entropy(logits, labels)


def build(ctx):
    random = np.random.default_rng(7)
    samples = int(ctx.params.get("samples", 4096))
    width = int(ctx.params.get("width", WIDTH))
    widths = (FEATURES, width, width, width)
    features = random.standard_normal((samples, FEATURES)).astype(np.float32)
    labels = random.integers(0, 10, samples).astype(np.int32)
    layers = []
    for width, following in zip(widths, widths[1:]):
        layers += [nn.Dense(width, following), nn.ReLU()]
    return ctx.Program(
        network=nn.SequentialCell(*layers, nn.Dense(widths[-1], 10)), loss=loss, dataset=(features, labels),
        optimizer=lambda parameters: nn.Adam(parameters, learning_rate=0.001),
    )  # fmt: skip
