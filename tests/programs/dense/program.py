"""Dense layers of any size. Each repeats its output `fanout` times, which makes activations large at little cost."""

import time

import numpy as np
from mindspore import nn, ops

from workers.common.wire.progress import STARTUP


class Layer(nn.Cell):
    def __init__(self, width, fanout):
        super().__init__()
        self.dense, self.fanout = nn.Dense(width, width), fanout

    def construct(self, x):
        repeated = ops.tile(self.dense(x).reshape(-1, 1), (1, self.fanout))
        return x + (repeated * repeated).sum(1).reshape(x.shape) * (0.01 / self.fanout)


def load_slowly_and_hang(seconds):
    with STARTUP.track("loading", seconds * 10**6):
        for _ in range(seconds):
            time.sleep(1)
            STARTUP.advance("loading", 10**6)
        time.sleep(600)


def build(ctx):
    if seconds := ctx.params.get("hang_after"):
        load_slowly_and_hang(seconds)
    width, fanout = ctx.params["width"], ctx.params.get("fanout", 1)
    network = nn.SequentialCell([Layer(width, fanout) for _ in range(ctx.params["layers"])])
    for layer in list(network)[: ctx.params.get("frozen", 0)]:
        for parameter in layer.get_parameters():
            parameter.requires_grad = False
    samples = np.random.default_rng(0).standard_normal((2, 64, width), np.float32)
    return ctx.Program(
        network=network, loss=nn.MSELoss(), optimizer=lambda weights: ctx.AdamW(weights, 1e-4), dataset=tuple(samples)
    )
