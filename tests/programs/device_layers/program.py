"""Layers with all that the block executor handles per layer: frozen and trained weights, constants and RNG keys."""

import numpy as np
from mindspore import Parameter, Tensor, mint, nn, ops
from mindspore.common.initializer import initializer

RANK = 8
multiply = ops.MatMul(transpose_b=True)


class Projection(nn.Cell):
    def __init__(self, width):
        super().__init__()
        self.weight = Parameter(initializer("zeros", (width, width)), requires_grad=False)

    def construct(self, x):
        return multiply(x, ops.stop_gradient(self.weight))


class HalfProjection(Projection):
    takes_half_weights = True


class Layer(nn.Cell):
    def __init__(self, params, rng):
        super().__init__()
        width = params["width"]
        self.projection = (HalfProjection if params.get("takes_half_weights", True) else Projection)(width)
        self.gain = Parameter(np.ones(width, np.float32), requires_grad=False)
        self.down = Parameter(rng.normal(0, 0.1, (RANK, width)).astype(np.float32))
        self.up = Parameter(rng.normal(0, 0.1, (width, RANK)).astype(np.float32))
        self.scale = Tensor(np.array([0.5], np.float32))
        self.dropout = nn.Dropout(p=0.25) if params.get("dropout") else None
        self.writes = False

    def construct(self, x):
        if self.writes:
            ops.assign(self.gain, self.gain * 2)
        y = x * self.gain
        dropped = y if self.dropout is None else ops.dropout(self.dropout(y), 0.1)
        return x + (self.projection(y) + multiply(multiply(dropped, self.down), self.up)) * self.scale


def squared_error(outputs, labels):
    errors = outputs - labels
    return mint.mean(errors * errors)


def build(ctx):
    rng = np.random.default_rng(0)
    layers = [Layer(ctx.params, rng) for _ in range(ctx.params["layers"])]
    layers[-1].writes = ctx.params.get("writes", False)
    ctx.keep_stored_dtype([layer.projection.weight for layer in layers])
    network = nn.SequentialCell(layers)
    for index, layer in enumerate(layers):
        ctx.bind_weight(f"matrix{index}", [layer.projection.weight])
    inputs, labels = rng.standard_normal((2, ctx.batch, ctx.params["width"]), np.float32)
    return ctx.Program(
        network=network,
        loss=squared_error,
        optimizer=lambda parameters: ctx.AdamW(parameters, 0.01),
        dataset=(inputs, labels),
        weights=ctx.params["weights"],
        new_parameters=["*.gain", "*.down", "*.up"],
    )
