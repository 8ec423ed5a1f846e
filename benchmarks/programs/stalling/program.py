"""A linear model whose dataset stalls on request: a file in `folder`, named by a rank's pid, names the stall."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from mindspore import nn


def download(seconds):
    """Wait for a thread that writes 100 KB/s. The training thread never wakes, as in a deadlock."""

    def write():
        with open(os.devnull, "wb") as file:
            for _ in range(seconds):
                file.write(bytes(100_000))
                time.sleep(1)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(write).result()


def retry(seconds):
    """Wait for a server that does not answer, with a timeout of 10 s per request."""
    for _ in range(seconds // 10):
        threading.Event().wait(10)


def deadlock(seconds):
    threading.Event().wait()


STALLS = {"download": download, "retry": retry, "sleep": time.sleep, "deadlock": deadlock}


class Samples:
    def __init__(self, folder, seconds):
        self.folder = Path(folder)
        self.seconds = seconds

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        request = self.folder / str(os.getpid())
        if request.exists():
            name = request.read_text()
            request.unlink()
            STALLS[name](self.seconds)
        return np.full(4, index / 1000, np.float32), np.ones(1, np.float32)


def build(ctx):
    return ctx.Program(
        network=nn.Dense(4, 1),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: nn.SGD(parameters, learning_rate=0.01),
        dataset=Samples(ctx.params["folder"], ctx.params["seconds"]),
        prefetch=False,
    )
