"""A block that MindSpore compiles wrongly only for micro-batches with padding. `params.lengths` has the samples'.

`params.graph_scale` multiplies the results of its graph only, in place of a difference in rounding. `params.block`
selects another block.
"""

import numpy as np
from mindspore import nn, ops


class Masking(nn.Cell):
    def __init__(self, graph_scale):
        super().__init__()
        self.graph_scale = graph_scale
        self.dense = nn.Dense(4, 4)

    def construct(self, x, is_padding):
        y = other = self.dense(x)
        scale = 1.0 if ops.isconstant(y) else self.graph_scale  # always true in Python
        if is_padding.sum() > 0:
            y[:, -1] = 0
        return (ops.tanh(y) + other) * scale


class Scaling(Masking):
    """The error of its graph is small for micro-batches with little padding."""

    def construct(self, x, is_padding, length):
        y = self.dense(x[:, :length])
        return y if ops.isconstant(y) else y * (1 + is_padding.mean() ** 2)


class Shifting(Masking):
    def construct(self, x, is_padding):
        x.add_(is_padding)
        return ops.tanh(self.dense(x))


class Network(nn.Cell):
    def __init__(self, block, graph_scale):
        super().__init__()
        self.layer = {"masking": Masking, "scaling": Scaling, "shifting": Shifting}[block](graph_scale)
        self.passes_length = block == "scaling"

    def construct(self, x, is_padding):
        lengths = (x.shape[1],) if self.passes_length else ()
        return self.layer(x, is_padding, *lengths).mean(1)


def collate(samples):
    length = max(map(len, samples))
    x = np.stack([np.pad(each, ((0, length - len(each)), (0, 0))) for each in samples])
    return x, (x == 0).astype(np.float32), x[:, 0]


def build(ctx):
    rng = np.random.default_rng(0)
    return ctx.Program(
        network=Network(ctx.params.get("block", "masking"), ctx.params.get("graph_scale", 1.0)),
        loss=nn.MSELoss(),
        optimizer=lambda parameters: nn.Adam(parameters, 0.01),
        dataset=[rng.standard_normal((length, 4), np.float32) for length in ctx.params["lengths"]],
        collate=collate,
    )
