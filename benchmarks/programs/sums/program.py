"""Eight tensor-parallel layers with GPT-sized activations and negligible compute, to isolate all-reduce time."""

import numpy as np
from mindspore import Parameter, Tensor, nn

CONTEXT, WIDTH = 128, 256


class Scale(nn.Cell):
    def __init__(self):
        super().__init__()
        self.factors = Parameter(Tensor(np.full(WIDTH, 0.5, np.float32)), name="factors")

    def construct(self, x):
        return x * self.factors


class Head(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense = nn.Dense(WIDTH, 4)

    def construct(self, x):
        return self.dense(x.mean(1))


def build(ctx):
    cells = [ctx.Sum([Scale() for _ in range(2)]) for _ in range(8)]
    samples = np.random.default_rng(3).standard_normal((128, CONTEXT, WIDTH)).astype(np.float32)
    return ctx.Program(
        network=nn.SequentialCell(*cells, Head()),
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.SGD(parameters, 0.01),
        dataset=(samples, (samples.sum((1, 2)) > 0).astype(np.int32)),
    )
