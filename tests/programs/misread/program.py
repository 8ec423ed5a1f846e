"""Programs whose data, loss, modes or optimizer release 0.3.0 misread. `params.case` names the function."""

import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import Tensor, nn, ops
from mindspore.dataset import vision


def draw(*shape, seed=0):
    return np.random.default_rng([seed, *shape]).standard_normal(shape, np.float32)


def make_samples(count, seed=0):
    return draw(count, 6, seed=seed), draw(count, 3, seed=seed)


def make_pipeline(count, seed=0, **options):
    return ds.NumpySlicesDataset(make_samples(count, seed), ["x", "y"], **{"shuffle": False} | options)


def middle_fold():
    first, second, third = make_pipeline(90).map(np.tanh, "x").split([30, 30, 30])
    return {"dataset": second + first, "evaluate": third}


def evaluation_remainder():
    return {"dataset": make_pipeline(16).batch(4, drop_remainder=True), "evaluate": make_pipeline(7, seed=1)}


def subset_per_epoch():
    return {"dataset": make_pipeline(100, shuffle=None, sampler=ds.RandomSampler(num_samples=16))}


class Segmenter(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense = nn.Dense(4, 4)

    def construct(self, image):
        return self.dense(image[..., 0])


def flipped_masks():
    images = draw(48, 2, 4, 1)
    dataset = ds.NumpySlicesDataset((images, 2 * images), ["image", "mask"], shuffle=False)
    for column in ("image", "mask"):
        dataset = dataset.map(vision.RandomHorizontalFlip(), column, num_parallel_workers=1)
    return {"dataset": dataset.map(lambda mask: mask.reshape(2, 4), "mask"), "network": Segmenter()}


def mix(items):
    weight = np.float32(np.random.uniform())
    columns = map(np.stack, zip(*items))
    return tuple(weight * column + (1 - weight) * np.roll(column, 1, 0) for column in columns)


def mixup():
    return {"collate": mix, "evaluate": make_samples(8, seed=1)}


class Weighted(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense = nn.Dense(6, 3)

    def construct(self, x, y, *, importance=1.0):
        return (importance * (self.dense(x) - y) ** 2).mean()


def keyword_column():
    x, y = make_samples(16)
    return {"dataset": {"x": x, "y": y, "importance": np.abs(y)}, "network": Weighted(), "loss": None}


def loss_with_predictions(outputs, y):
    return ((outputs - y) ** 2).mean(), outputs[:, 0]


def single_prediction():
    return {"dataset": make_samples(13), "loss": loss_with_predictions}


def loss_with_accuracy(outputs, y):
    return ((outputs - y) ** 2).mean(), (outputs * y > 0).astype(ms.float32).mean()


def accuracy():
    return {"loss": loss_with_accuracy}


def frozen_statistics():
    network = nn.SequentialCell(nn.SequentialCell(nn.BatchNorm1d(6, affine=False), nn.Dense(6, 3)))
    network.set_train()
    network[0].set_train(False)
    return {"network": network}


class PhasedIn(nn.Cell):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Dense(6, 8), nn.Dense(8, 3)
        self.calls = ms.Parameter(Tensor([0.0], ms.float32), requires_grad=False)

    def construct(self, x):
        hidden = ops.tanh(self.first(x))
        outputs = self.second(hidden) + ops.relu(self.calls - 9) * hidden.max(1, keepdims=True)
        if self.training:
            ops.assign_add(self.calls, ops.ones_like(self.calls))
        return outputs


def late_term():
    return {"network": PhasedIn(), "buffers": {"calls": "max"}}


def sparse_table():
    dataset = np.arange(32, dtype=np.int32), draw(32, 3)
    return {"dataset": dataset, "network": nn.EmbeddingLookup(32, 3), "optimizer": lambda x: nn.LazyAdam(x, 0.1)}


class Damped(nn.Optimizer):
    def __init__(self, weights):
        super().__init__(0.2, weights)

    def construct(self, gradients):
        rate = self.get_lr()
        rate /= 2
        for weight, gradient in zip(self.parameters, gradients):
            ops.assign_sub(weight, rate * gradient)
        return True


def divided_rate():
    return {"optimizer": Damped}


def build(ctx):
    defaults = {"network": nn.Dense(6, 3), "loss": nn.MSELoss(), "optimizer": lambda weights: nn.SGD(weights, 0.1)}
    fields = defaults | {"dataset": make_samples(16)} | globals()[ctx.params["case"]]()
    for item in fields["network"].trainable_params():
        item.set_data(Tensor(0.3 * draw(*item.shape)))
    if "evaluate" in fields:
        fields["evaluate"] = ctx.Evaluation(fields["evaluate"])
    if ctx.params["case"] == "late_term":
        ctx.slice(fields["network"], parts=2)
    return ctx.Program(**fields)
