"""A dataset that draws from its own generator for one sample, which the startup probe does not read."""

import numpy as np
from mindspore import nn

GENERATOR = np.random.default_rng(1)


class Samples:
    def __len__(self):
        return 400

    def __getitem__(self, index):
        x = np.full(3, index / 400, np.float32)
        if index == 123:
            x += GENERATOR.random(3, np.float32)
        return x, x[:1] * 2


def build(ctx):
    return ctx.Program(network=nn.Dense(3, 1), loss=nn.MSELoss(), optimizer=lambda p: nn.SGD(p, 0.1), dataset=Samples())
