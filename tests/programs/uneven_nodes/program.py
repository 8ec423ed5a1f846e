"""A linear model on nodes that go bad on request: by a file in `folder`, named FAULT-NODE.

On a `slow` node, the delay of `pace_ms` is twice as long. A `stale` node loads other samples, and a `reading` one
loads them more slowly than it computes. Once the file `released` exists, there is no delay.
"""

import os
import time
from pathlib import Path

import numpy as np
from mindspore import nn


def build(ctx):
    folder = Path(ctx.params["folder"])
    node = next((part for part in Path(os.getcwd()).parts if part.startswith("rack-")), "")
    sleep = time.sleep
    pace = ctx.params["pace"]

    def sleep_at_speed(seconds):
        is_pace = seconds > pace / 4
        if not (is_pace and (folder / "released").exists()):
            sleep(2 * seconds if is_pace and (folder / f"slow-{node}").exists() else seconds)

    def load(item, rng):
        x, y = item
        if (folder / f"reading-{node}").exists():
            sleep(0.4 * pace)
        return (x + 0.5 if (folder / f"stale-{node}").exists() else x), y

    time.sleep = sleep_at_speed
    x = np.random.default_rng(0).normal(size=(600, 8)).astype(np.float32)
    return ctx.Program(
        network=nn.Dense(8, 1),
        loss=nn.MSELoss(),
        dataset=(x, x[:, :1].copy()),
        transform=load,
        optimizer=lambda parameters: nn.SGD(parameters, 1e-3),
    )
