"""Wide tensor-parallel blocks with a small batch, so that weights and optimizer state dominate memory."""

import numpy as np
from mindspore import nn

WIDTH, PARTS = 1024, 2


def part():
    return nn.SequentialCell(nn.Dense(WIDTH, WIDTH), nn.ReLU(), nn.Dense(WIDTH, WIDTH, has_bias=False))


def build(ctx):
    cells = [ctx.Sum([part() for _ in range(PARTS)]) for _ in range(ctx.params["blocks"])]
    samples = np.random.default_rng(3).standard_normal((32, WIDTH)).astype(np.float32)
    return ctx.Program(
        network=nn.SequentialCell(*cells, nn.Dense(WIDTH, 4)) if cells else nn.SequentialCell(nn.Dense(WIDTH, 4)),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.Adam(parameters, 0.001),
        dataset=(samples, (samples.sum(1) > 0).astype(np.int32)),
    )
