"""A program with a slow, random dataset that is cached from uploaded files and read through one open file."""

import os
import random
import time

import numpy as np
from mindspore import nn, ops

from workers.data.prefetch import loader

loader.WINDOW_STEPS, loader.WINDOW_SECONDS = 2, 0.01
loader.MIN_READ_SHARE, loader.MAX_SLOWDOWN = 0, float("inf")


class Samples:
    def __init__(self, ctx, path):
        self.ctx, self.file, self.pid = ctx, open(path, "rb", buffering=0), os.getpid()

    def __len__(self):
        return 70

    def __getitem__(self, index):
        self.file.seek(4 * index)
        time.sleep(0.001)
        x = np.frombuffer(self.file.read(4), np.uint8) / 255 + np.random.rand(4)
        self.ctx.metric("drawn", random.random())
        self.ctx.metric("prefetched", os.getpid() != self.pid)
        return x.astype(np.float32), np.int32(index % 3)


def build(ctx):
    def write(folder):
        parts = [ctx.asset("head.bin"), *sorted(ctx.asset("parts").rglob("*.bin"))]
        (folder / "rows").write_bytes(np.random.bytes(8) + b"".join(part.read_bytes() for part in parts))

    cached = ctx.cache("rows", ["head.bin", "parts"], write, {})
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(4, 7, np.random.rand()), nn.Dropout(p=0.2), nn.Dense(7, 3)),
        loss=loss,
        dataset=Samples(ctx, cached / "rows"),
        optimizer=lambda parameters: nn.Momentum(parameters, 0.05, 0.9),
        prefetch=ctx.params.get("prefetch", True),
    )


cross_entropy = ops.SparseSoftmaxCrossEntropyWithLogits()


def loss(logits, labels):
    return cross_entropy(logits, labels)
