"""Plain MindSpore reference: 20 steps of the digits network with eight micro-batches per step.

Batch normalization is per micro-batch and uses elementary operators; dropout is off. Gradients are summed and divided
by the sample count. The optimizer is Momentum, because Adam amplifies rounding differences to 1e-4 within 20 steps.
Writes the weights to the file given as its first argument.
"""

import gc
import random
import sys

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops
from sklearn.datasets import load_digits

SEED = 7
MICRO_BATCHES = 8
BATCH = 16
STEPS = 20
RATE = 0.02
MOMENTUM = 0.9
EPSILON = 1e-5


class Norm(nn.Cell):  # type: ignore[misc]
    """Batch normalization over one micro-batch, which also returns its statistics."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.gamma = Parameter(Tensor(np.ones(channels, np.float32)), name="gamma")
        self.beta = Parameter(Tensor(np.zeros(channels, np.float32)), name="beta")

    def construct(self, x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        count = x.shape[0] * x.shape[2] * x.shape[3]
        mean = x.sum(axis=(0, 2, 3)) / count
        centred = x - mean.reshape(1, -1, 1, 1)
        variance = (centred * centred).sum(axis=(0, 2, 3)) / count
        scale = self.gamma / ops.sqrt(variance + EPSILON)
        out = centred * scale.reshape(1, -1, 1, 1) + self.beta.reshape(1, -1, 1, 1)
        return out, mean, variance * count / (count - 1)


class Network(nn.Cell):  # type: ignore[misc]
    """The digits network, built in the same order so that it gets the same initial weights."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(1, 16, 3, pad_mode="same", has_bias=False)
        self.norm1 = Norm(16)
        self.conv2 = nn.Conv2d(16, 32, 3, pad_mode="same", has_bias=False)
        self.norm2 = Norm(32)
        self.pool = nn.MaxPool2d(2, 2)
        self.dense1 = nn.Dense(32 * 4 * 4, 64)
        self.dense2 = nn.Dense(64, 10)

    def construct(self, images: Tensor) -> tuple[Tensor, ...]:
        x, mean1, variance1 = self.norm1(self.conv1(images))
        x, mean2, variance2 = self.norm2(self.conv2(ops.relu(x)))
        x = self.pool(ops.relu(x))
        x = ops.relu(self.dense1(x.reshape(x.shape[0], -1)))
        return self.dense2(x), mean1, variance1, mean2, variance2


def main() -> None:
    """Train and write."""
    random.seed(SEED)
    np.random.seed(SEED)
    ms.set_seed(SEED)
    ms.set_context(mode=ms.GRAPH_MODE)
    ms.set_device("CPU")
    ms.device_context.cpu.op_tuning.threads_num(1)
    ms.runtime.dispatch_threads_num(1)
    digits = load_digits()
    images = (digits.images[:, None] / 16.0).astype(np.float32)
    labels = digits.target.astype(np.int32)
    training = np.arange(len(labels)) % 6 != 5
    images = images[training]
    labels = labels[training]

    network = Network()
    weights = network.trainable_params()
    optimizer = nn.Momentum(weights, RATE, 0.9)

    def loss(x: Tensor, y: Tensor) -> tuple[Tensor, ...]:
        logits, *statistics = network(x)
        return (ops.cross_entropy(logits, y), *statistics)

    gradient = ms.value_and_grad(loss, None, weights, has_aux=True)
    running = {"norm1": [np.zeros(16), np.ones(16)], "norm2": [np.zeros(32), np.ones(32)]}
    steps_per_epoch = -(-len(images) // (MICRO_BATCHES * BATCH))
    for step in range(STEPS):
        epoch, within = divmod(step, steps_per_epoch)
        key = np.array([SEED, epoch], dtype=np.uint64)
        order = np.random.Generator(np.random.Philox(key=key)).permutation(len(images))
        chosen = order[within * MICRO_BATCHES * BATCH : (within + 1) * MICRO_BATCHES * BATCH]
        sums = [np.zeros(w.shape) for w in weights]
        seen = 0
        means = {name: [np.zeros_like(part) for part in parts] for name, parts in running.items()}
        for begin in range(0, len(chosen), BATCH):
            ids = chosen[begin : begin + BATCH]
            (_, *statistics), gradients = gradient(Tensor(images[ids]), Tensor(labels[ids]))
            for total, part in zip(sums, gradients, strict=True):
                total += part.asnumpy().astype(np.float64) * len(ids)
            for number, (name, index) in enumerate((n, i) for n in ("norm1", "norm2") for i in (0, 1)):
                fresh = MOMENTUM * running[name][index] + (1 - MOMENTUM) * statistics[number].asnumpy()
                means[name][index] += fresh * len(ids)
            seen += len(ids)
        optimizer(tuple(Tensor((total / seen).astype(np.float32)) for total in sums))
        running = {name: [part / seen for part in parts] for name, parts in means.items()}
    found = {weight.name: weight.asnumpy() for weight in weights}
    for name, (mean, variance) in running.items():
        found |= {f"{name}.moving_mean": mean, f"{name}.moving_variance": variance}
    np.savez(sys.argv[1], **found)


if __name__ == "__main__":
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    main()
