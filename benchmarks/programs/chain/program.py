"""Eight sequential cells with negligible compute, for the paced pipeline runs of benchmarks.layouts."""

import numpy as np
from mindspore import nn


def build(ctx):
    cells = [nn.SequentialCell(nn.Dense(32, 32), nn.ReLU()) for _ in range(7)]
    samples = np.random.default_rng(3).standard_normal((512, 32)).astype(np.float32)
    return ctx.Program(
        network=nn.SequentialCell(*cells, nn.Dense(32, 4)),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.SGD(parameters, 0.01),
        dataset=(samples, (samples.sum(1) > 0).astype(np.int32)),
    )
