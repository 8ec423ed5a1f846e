"""A regression network for any layout, with optional bad samples and simulated hardware faults.

`bad` lists [kind, index]: `nan` is a NaN input, `zero` has no finite gradient, and `spike` has a huge label.
`huge` overflows in the first block.
"""

import numpy as np
from hardware import install_fault
from mindspore import nn, ops

SAMPLES, WIDTH = 570, 8


class Embed(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense = nn.Dense(WIDTH, WIDTH, has_bias=False)

    def construct(self, x):
        hidden = self.dense(x)
        return hidden + ops.sqrt((hidden * hidden).sum(1, keepdims=True))


class Block(nn.Cell):
    def __init__(self, ctx):
        super().__init__()
        self.feed = ctx.Sum([nn.Dense(WIDTH, WIDTH, activation="tanh") for _ in range(2)])

    def construct(self, x):
        return x + self.feed(x)


def drop_nans(gradients):
    return tuple([ops.masked_fill(gradient, ops.isnan(gradient), 0.0) for gradient in gradients])


def build(ctx):
    if fault := ctx.params.get("fault"):
        install_fault(**fault)
    x = np.random.default_rng(0).normal(size=(SAMPLES, WIDTH)).astype(np.float32)
    y = x[:, :1].copy()
    for kind, index in ctx.params.get("bad", ()):
        (y if kind == "spike" else x)[index] = {"nan": np.nan, "zero": 0, "spike": 1000, "huge": 1e21}[kind]
    network = nn.SequentialCell(Embed(), Block(ctx), Block(ctx), nn.Dense(WIDTH, 1))
    if ctx.params.get("normalizes"):
        network = nn.SequentialCell(nn.BatchNorm1d(WIDTH), nn.Dense(WIDTH, 1))
    return ctx.Program(
        network=nn.Dense(WIDTH, 1, "zeros", "zeros") if ctx.params.get("linear") else network,
        loss=nn.MSELoss(),
        dataset=(x, y),
        on_gradients=drop_nans if ctx.params.get("repairs") else None,
        optimizer=lambda parameters: nn.Adam(parameters, 0.01),
    )
