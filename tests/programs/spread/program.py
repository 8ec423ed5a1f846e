"""A small network that may be spread over ranks in any layout, and compiles in a second: tests start many ranks."""

import os
import time

import numpy as np
from mindspore import nn, ops

WIDTH, PARTS = 32, 2
cross_entropy = ops.SparseSoftmaxCrossEntropyWithLogits()


class Block(nn.Cell):
    def __init__(self, ctx):
        super().__init__()
        parts = [nn.SequentialCell(nn.Dense(WIDTH, WIDTH), nn.ReLU(), nn.Dense(WIDTH, WIDTH)) for _ in range(PARTS)]
        self.feed, self.drop = ctx.Sum(parts), nn.Dropout(p=0.1)

    def construct(self, x):
        return x + self.drop(self.feed(x))


def loss(logits, labels):
    return cross_entropy(logits, labels)


def make_gate(folder, pause):
    """Return the options that slow the job down while the file `held` exists. See tests.support.e2e.jobs.held."""

    def transform(item, rng):
        time.sleep(pause if os.path.exists(f"{folder}/held") else 0)
        return item

    return {"transform": transform, "prefetch": False}


def build(ctx):
    gate = make_gate(ctx.params["folder"], ctx.params["pause"]) if ctx.params.get("fault") == "held" else {}
    random = np.random.default_rng(5)
    samples = random.standard_normal((1792, WIDTH)).astype(np.float32), random.integers(0, 4, 1792).astype(np.int32)
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(WIDTH, WIDTH), Block(ctx), nn.Dense(WIDTH, 4)),
        loss=loss, dataset=samples, clip_norm=1.0, **gate,
        optimizer=lambda parameters: nn.Momentum(parameters, learning_rate=0.05, momentum=0.9),
    )  # fmt: skip
