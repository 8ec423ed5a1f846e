"""ResNet-18 for 32 x 32 images, with random data. benchmarks/peers/resnet_step.py has the same network."""

import numpy as np
from mindspore import Tensor, nn, ops

CLASSES = 10


def convolve(inputs, outputs, size, stride):
    return [nn.Conv2d(inputs, outputs, size, stride, "pad", size // 2), nn.BatchNorm2d(outputs)]


class Residual(nn.Cell):
    def __init__(self, inputs, outputs, stride):
        super().__init__()
        self.main = nn.SequentialCell(*convolve(inputs, outputs, 3, stride), nn.ReLU(), *convolve(outputs, outputs, 3, 1))
        self.skip = nn.Identity() if inputs == outputs else nn.SequentialCell(*convolve(inputs, outputs, 1, stride))

    def construct(self, x):
        return ops.relu(self.main(x) + self.skip(x))


class Pool(nn.Cell):
    def construct(self, x):
        return x.mean((2, 3))


def build(ctx):
    cells = [*convolve(3, 64, 3, 1), nn.ReLU()]
    for inputs, outputs in (64, 64), (64, 128), (128, 256), (256, 512):
        cells += [Residual(inputs, outputs, outputs // inputs), Residual(outputs, outputs, 1)]
    network = nn.SequentialCell(*cells, Pool(), nn.Dense(512, CLASSES, has_bias=False))
    rng = np.random.default_rng(1)
    for weight in network.trainable_params():
        if weight.ndim > 1:
            fan_in = weight.size // weight.shape[0]
            weight.set_data(Tensor(rng.standard_normal(weight.shape, np.float32) / fan_in**0.5))
    rng = np.random.default_rng(0)
    images = rng.standard_normal((ctx.params["samples"], 3, 32, 32), np.float32)
    return ctx.Program(
        network=network,
        loss=nn.CrossEntropyLoss(),
        optimizer=lambda parameters: nn.Momentum(parameters, 0.001, 0.9),
        dataset=(images, rng.integers(0, CLASSES, len(images), np.int32)),
    )
