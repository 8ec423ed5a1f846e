"""A linear model whose dataset deadlocks at one sample, in a process whose pid names a file in `folder`."""

import os
import threading
import time
from pathlib import Path

import numpy as np
from mindspore import nn


class Samples:
    def __init__(self, folder, sample):
        self.folder = Path(folder)
        self.sample = sample

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        marker = self.folder / str(os.getpid())
        if index == self.sample and marker.exists():
            marker.write_text(str(time.time()))
            lock = threading.Lock()
            lock.acquire()
            lock.acquire()
        return np.full(4, index / 10, np.float32), np.ones(1, np.float32)


def build(ctx):
    return ctx.Program(
        network=nn.Dense(4, 1),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: nn.SGD(parameters, learning_rate=0.01),
        dataset=Samples(ctx.params["folder"], ctx.params["sample"]),
        prefetch=False,
    )
