"""Two cells whose boundary lies between operators that the compiler may combine."""

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

WIDTH = 37


class Producer(nn.Cell):
    def __init__(self, kind):
        super().__init__()
        self.kind, self.dense = kind, nn.Dense(WIDTH, WIDTH)
        self.scale = Tensor(0.3, ms.float32)

    def construct(self, x):
        x = self.dense(x)
        if self.kind == "scale":
            return self.scale * x
        if self.kind == "sum":
            return ops.addn([x, ops.tanh(x), ops.sin(x)])
        return x.astype(ms.float16).astype(ms.float32)


class Consumer(Producer):
    def construct(self, x):
        if self.kind == "scale":
            return self.dense(self.scale * x)
        if self.kind == "sum":
            return self.dense(ops.addn([ops.cos(x), x * x, x]))
        return self.dense((x.astype(ms.float16) * 1.1).astype(ms.float32))


def build(ctx):
    draw, kind = np.random.default_rng(0), ctx.params["kind"]
    return ctx.Program(
        network=nn.SequentialCell(Producer(kind), Consumer(kind)),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: nn.SGD(parameters, 1.0),
        dataset=tuple(draw.standard_normal((2, 42, WIDTH), np.float32)),
    )
