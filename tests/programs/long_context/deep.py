"""Layers that each save many activations, before a large head. The first two share a differentiable tensor."""

import numpy as np
from mindspore import Parameter, nn, ops
from mindspore.common.initializer import Normal

TOKENS = 256
WIDTH = 64
DEPTH = 12


class Marker(nn.Cell):
    def construct(self, x):
        return x + 0

    def bprop(self, x, out, gradient):
        return (gradient,)


class Layer(nn.Cell):
    def __init__(self):
        super().__init__()
        self.scale = Parameter(np.ones(WIDTH, np.float32))
        self.marker = Marker()
        self.factor = None

    def construct(self, x):
        x = self.marker(x * self.scale)
        for _ in range(DEPTH):
            x = ops.tanh(x)
        return x if self.factor is None else x * self.factor


class Model(nn.Cell):
    def __init__(self):
        super().__init__()
        self.exponent = Parameter(np.zeros(WIDTH, np.float32))
        self.layers = nn.CellList([Layer(), Layer(), Layer()])

    def construct(self, x):
        factor = ops.exp(self.exponent)
        for index, layer in enumerate(self.layers):
            layer.factor = factor if index < 2 else None
            x = layer(x)
            layer.factor = None
        return x


def build(ctx):
    rng = np.random.default_rng(0)
    data = rng.standard_normal((4, TOKENS, WIDTH), np.float32), rng.integers(0, 320, (4, TOKENS), np.int32)
    loss = ctx.VocabCrossEntropy(ctx.vocab_table(320, WIDTH, 1, Normal(1.0)), chunk_size=32)
    return ctx.Program(Model(), lambda parameters: nn.SGD(parameters, 0.1), data, loss=loss)
