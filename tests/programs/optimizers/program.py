"""Optimizers and factories that depend on more than one element at a time. Every step uses the whole dataset."""

import re

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

X = np.random.RandomState(0).randn(28, 7).astype("float32")
Y = 3 * X[:, :3]


class Base(nn.Optimizer):
    def __init__(self, parameters):
        super().__init__(0.03, parameters)
        self.moments = self.parameters.clone("moment", "zeros")

    def construct(self, gradients):
        self.assignadd(self.global_step, self.global_step_increase_tensor)
        for index, gradient in enumerate(self.change_all(gradients)):
            weight, moment = self.parameters[index], self.moments[index]
            ops.assign(moment, 0.5 * moment + self.change(index, weight, gradient))
            ops.assign_sub(weight, 0.03 * moment)
        return True

    def change_all(self, gradients):
        return gradients

    def change(self, index, weight, gradient):
        return gradient


class Clip(Base):
    def change_all(self, gradients):
        return ops.clip_by_global_norm(gradients, 2.0)


class LateClip(Base):
    def change_all(self, gradients):
        if self.global_step > 1000:
            gradients = ops.clip_by_global_norm(gradients, 2.0)
        return gradients


class SkipSpikes(Base):
    """Other gradients reach a weight only through a condition."""

    def construct(self, gradients):
        if ops.stack([item.max() for item in gradients]).max() < 1e9:
            for index, gradient in enumerate(gradients):
                ops.assign_sub(self.parameters[index], 0.03 * gradient)
        return True


class SharedState(Base):
    """Other gradients reach a weight one step later."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.peak = Parameter(Tensor(1.0, ms.float32), "peak")

    def change_all(self, gradients):
        scaled = [item / self.peak for item in gradients]
        for item in gradients:
            ops.assign(self.peak, ops.maximum(self.peak, item.max()))
        return scaled


class InPlace(Base):
    def change_all(self, gradients):
        total = gradients[0].abs().mean()
        for item in gradients[1:]:
            total += item.abs().mean()
        return [item / total for item in gradients]


class Trust(Base):
    def change(self, index, weight, gradient):
        return gradient * ((weight * weight).sum() / ((gradient * gradient).sum() + 1e-9)).sqrt()


class FanIn(Base):
    def change(self, index, weight, gradient):
        return gradient / weight.shape[-1]


class Position(Base):
    def change(self, index, weight, gradient):
        return gradient * 0.8**index


class Loop(Base):
    def change(self, index, weight, gradient):
        while gradient.max() > 1:
            gradient = gradient / 2
        return gradient


class Warmup(Base):
    """Elementwise, with side effects under a condition for each parameter."""

    def construct(self, gradients):
        self.assignadd(self.global_step, self.global_step_increase_tensor)
        for index, gradient in enumerate(gradients):
            if self.global_step < 2:
                ops.assign(self.moments[index], gradient)
            ops.assign_sub(self.parameters[index], 0.03 * (gradient + self.moments[index]))
        return True


class Masked(Base):
    def __init__(self, parameters, mask):
        super().__init__(parameters)
        self.mask = mask

    def change(self, index, weight, gradient):
        return gradient + weight if self.mask[index] else gradient


class GroupsInside(nn.Momentum):
    def __init__(self, parameters):
        super().__init__(layerwise(parameters), 0.03, 0.9)


class Composite(nn.Optimizer):
    def __init__(self, parameters):
        body, head = matching(parameters, "^[^4]"), matching(parameters, "^4")
        super().__init__(0.01, body + head)
        self.count, self.body, self.head = len(body), nn.Momentum(body, 0.03, 0.9), nn.Adam(head, 0.01)

    def construct(self, gradients):
        return self.body(gradients[: self.count]), self.head(gradients[self.count :])


def matching(parameters, pattern):
    return [item for item in parameters if re.search(pattern, item.name)]


def layerwise(parameters):
    return [{"params": [item], "lr": 0.05 * 0.8 ** (len(parameters) - index)} for index, item in enumerate(parameters)]


def decay(parameters):
    groups = [
        {"params": matching(parameters, "weight$"), "weight_decay": 0.5},
        {"params": matching(parameters, "bias$")},
    ]
    return nn.AdamWeightDecay(groups, 0.02)


def groups(parameters):
    return nn.Adam(
        [{"params": matching(parameters, "^4"), "lr": 0.02}, {"params": matching(parameters, "^[^4]")}], 0.005
    )


def by_depth(parameters):
    return nn.Momentum([{"params": [item], "lr": 0.01 * (1 + int(item.name[0]))} for item in parameters], 0.03, 0.9)


FACTORIES = {
    **{item.__name__: item for item in (Clip, LateClip, SkipSpikes, SharedState, InPlace, Trust, FanIn, Position)},
    **{item.__name__: item for item in (Loop, Warmup, GroupsInside, Composite, decay, groups, by_depth)},
    "adam": lambda parameters: nn.Adam(parameters, 0.02),
    "adafactor": nn.AdaFactor,
    "layerwise": lambda parameters: nn.Momentum(layerwise(parameters), 0.03, 0.9),
    "size": lambda parameters: nn.SGD(parameters, 10 / sum(item.size for item in parameters)),
    "last two": lambda parameters: nn.Adam(parameters[-2:], 0.02),
    "mask": lambda parameters: Masked(parameters, [item.ndim > 1 for item in parameters]),
}


def make_optimizer(name, network, parameters):
    if name == "all but the first":
        return nn.Adam(network.trainable_params()[1:], 0.02)
    if name == "closure":
        rest = (item for item in parameters if not item.name.startswith("0."))
        return nn.Adam([{"params": network[0].trainable_params(), "lr": 0.05}, {"params": list(rest)}], 0.01)
    return FACTORIES[name](parameters)


class PlainSum(nn.Cell):
    def __init__(self, parts):
        super().__init__()
        for index, part in enumerate(parts):
            self.insert_child_to_cell(str(index), part)
        self.parts = parts

    def construct(self, x):
        return self.parts[0](x) + self.parts[1](x)


class TiedLayers(nn.Cell):
    def __init__(self, tied, *widths):
        super().__init__()
        self.tied = tied
        self.first, self.second = nn.Dense(*widths[:2]), nn.Dense(widths[1] // 3, widths[2])

    def construct(self, x):
        return self.second(ops.tanh(self.first(ops.matmul(x, self.tied)))[:, ::3])


def make_tied_network():
    """The tied weight is the largest only in the last stage, so ZeRO-1 gives it another owner in each stage."""
    tied = Parameter(np.eye(7, dtype="float32"))
    return nn.SequentialCell(TiedLayers(tied, 7, 9, 7), TiedLayers(tied, 7, 6, 3))


def add_noise(gradients):
    """Does not compile."""
    try:
        return tuple(item + 0.1 * ops.randn(item.shape) for item in gradients)
    except ValueError:
        return gradients


def make_network(params, make_sum=PlainSum):
    def make_layer(inputs, outputs):
        if params["network"] == "sums":
            return make_sum([nn.Dense(inputs, outputs), nn.Dense(inputs, outputs)])
        return nn.Dense(inputs, outputs)

    first = make_layer(7, 19)
    if params["network"] == "batchnorm":
        first = nn.SequentialCell(first, nn.BatchNorm1d(19))
    network = nn.SequentialCell(first, nn.Tanh(), make_layer(19, 5), nn.Tanh(), make_layer(5, 3))
    rng = np.random.RandomState(2)
    for item in network.trainable_params():
        item.set_data(Tensor(0.5 * rng.randn(*item.shape).astype("float32")))
        item.requires_grad = bool(re.search(params["trains"], item.name))
    return network


def build(ctx):
    FACTORIES["adamw"] = lambda parameters: ctx.AdamW(layerwise(parameters), weight_decay=0.3)
    network = make_tied_network() if ctx.params["network"] == "tied" else make_network(ctx.params, ctx.Sum)
    if ctx.params["network"] == "sliced":
        ctx.slice(network, parts=2)
    return ctx.Program(
        network=network,
        loss=nn.MSELoss(),
        optimizer=lambda parameters: make_optimizer(ctx.params["optimizer"], network, parameters),
        dataset=(X, Y),
        on_gradients=add_noise if ctx.params.get("noise") else None,
    )
