"""Programs that violate an assumption of bitwise reproducibility, but not in their first micro-batch."""

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

SAMPLES, OUTLIER = 47, 5


class Clean(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense = nn.Dense(5, 1)

    def construct(self, x):
        return self.dense(x)


class RunningMaximum(Clean):
    def __init__(self):
        super().__init__()
        self.largest = Parameter(Tensor(10.0, ms.float32), name="largest", requires_grad=False)

    def construct(self, x):
        ops.assign(self.largest, ops.maximum(self.largest, x.max()))
        return self.dense(x / self.largest)


class ClampedWeight(Clean):
    def __init__(self):
        super().__init__()
        self.gain = Parameter(Tensor([0.0], ms.float32), name="gain")

    def construct(self, x):
        ops.assign(self.gain, ops.clamp(self.gain, -0.01, 0.01))
        return self.dense(x) + self.gain


class NumpyNoise(Clean):
    def construct(self, x):
        return self.dense(x + Tensor(np.random.rand(*x.shape), ms.float32))


class CallCounter(Clean):
    def __init__(self):
        super().__init__()
        self.calls = 0

    def construct(self, x):
        self.calls += 1
        return self.dense(x * 0.5 if self.calls > 30 else x)


class RandomInBranch(Clean):
    def __init__(self):
        super().__init__()
        self.noise = ops.StandardLaplace()

    def construct(self, x):
        if x.max() > 10:
            x = x + self.noise(x.shape)
        return self.dense(x)


class RandomForOneShape(RandomInBranch):
    def construct(self, x):
        if x.shape[1] > 1:
            x = x + self.noise(x.shape)
        return self.dense(x).mean(1)


class NoiseForEachShape(Clean):
    def construct(self, x):
        return self.dense(x + Tensor(np.random.rand(*x.shape), ms.float32)).mean(1)


class Samples:
    def __init__(self, x, y):
        self.x, self.y, self.reads = x, y, 0

    def __len__(self):
        return len(self.x)


class Curriculum(Samples):
    def __getitem__(self, index):
        self.reads += 1
        return self.x[index] * np.float32(1 if self.reads < 160 else 2), self.y[index]


def pad_outliers(items):
    x, y = (np.stack(column) for column in zip(*items, strict=True))
    return np.repeat(x[:, None], 2 if x.max() > 10 else 1, 1), y


def build(ctx):
    draw = np.random.default_rng(0)
    x, y = draw.standard_normal((SAMPLES, 5), np.float32), draw.standard_normal((SAMPLES, 1), np.float32)
    x[OUTLIER, 0] = 20
    kind = globals()[ctx.params["case"]]
    network = kind() if issubclass(kind, Clean) else Clean()
    return ctx.Program(
        network=nn.SequentialCell(nn.Dense(5, 5), network) if kind is NumpyNoise else network,
        loss=nn.MSELoss(),
        optimizer=lambda parameters: nn.Adam(parameters, 0.01),
        dataset=kind(x, y) if issubclass(kind, Samples) else (x, y),
        collate=pad_outliers if kind in (RandomForOneShape, NoiseForEachShape) else None,
    )
