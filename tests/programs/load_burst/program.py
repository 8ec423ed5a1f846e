"""A tiny tensor-parallel network on a simulated node that is busy for the first seconds of profiling."""

import os
import time

import numpy as np
from mindspore import nn

WARMUP_SAMPLES, BURST_SECONDS, DELAY_SECONDS = 100, 3.0, 0.005


class Samples:
    fetched = 0

    def __len__(self):
        return 256

    def __getitem__(self, index):
        self.fetched += 1
        if self.fetched > WARMUP_SAMPLES:
            # The environment is shared by all builds of the program in this process.
            start = float(os.environ.setdefault("BURST_START", str(time.monotonic())))
            if time.monotonic() < start + BURST_SECONDS:
                time.sleep(DELAY_SECONDS)
        return np.ones(4, np.float32), np.zeros(4, np.float32)


class Block(nn.Cell):
    def __init__(self, ctx):
        super().__init__()
        self.feed = ctx.Sum([nn.Dense(4, 4), nn.Dense(4, 4)])

    def construct(self, x):
        return self.feed(x)


def build(ctx):
    return ctx.Program(
        network=Block(ctx),
        loss=nn.MSELoss(),
        dataset=Samples(),
        optimizer=lambda parameters: nn.SGD(parameters, learning_rate=0.01),
    )
