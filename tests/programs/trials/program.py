"""Full-batch programs whose loss is not a mean over samples, or that validate their data. `case` lists the traits."""

import mindspore as ms
import numpy as np
from mindspore import nn, ops

POINTS = np.linspace(-1, 1, 16, dtype=np.float32).reshape(8, 2)
ONE_HOT = np.eye(2, dtype=np.float32)[[0, 1, 1, 0, 1, 0, 0, 0]]
SCALES = []


class Residual(nn.Cell):
    def __init__(self, traits):
        super().__init__()
        self.layer = nn.Dense(2, 2, weight_init="zeros", bias_init="zeros")
        self.dropout = nn.Dropout(p=0.5) if "dropout" in traits else nn.Identity()
        self.stored = ms.Tensor(3 * POINTS) if "constants" in traits else None
        self.is_sum = "sum" in traits
        self.has_noise = "noise" in traits
        self.is_contrastive = "contrastive" in traits

    def construct(self, x, y):
        outputs = self.dropout(self.layer(x))
        if self.is_contrastive:
            return -(ops.log_softmax(ops.matmul(outputs, y.T)) * ops.eye(len(x))).sum(1).mean()
        if self.has_noise:
            outputs = outputs + ops.randn_like(outputs)
        terms = ((outputs - (y if self.stored is None else self.stored)) ** 2).mean(0)
        return terms.sum() * (x.shape[0] if self.is_sum else 1), terms


class Validating(Residual):
    def construct(self, x, y):
        assert (y.sum(1) == 1).all(), "the labels are not one-hot"
        self.latest = x
        return super().construct(x, y)


class Positive(Residual):
    def __init__(self, traits):
        super().__init__(traits)
        self.variances = ms.Parameter(np.ones(1 << 15, np.float32))

    def construct(self, x, y):
        assert self.variances.min() > 0
        return super().construct(x, y)


class Bounded(nn.Cell):
    def __init__(self, traits):
        super().__init__()
        self.first = nn.Dense(2, 4, weight_init="zeros", bias_init="zeros")
        self.second = nn.Dense(4, 2)

    def construct(self, x, y):
        hidden = self.first(x)
        if hidden.max() > 0.4:
            raise ValueError("an activation is out of range")
        return ((self.second(hidden) - y) ** 2).mean()


class Counted(Residual):
    def construct(self, x, y):
        return ((self.layer(x) - y) ** 2).sum(), y.sum()


class Scored(nn.Cell):
    """Only the evaluation reads `offset`."""

    def __init__(self):
        super().__init__()
        self.layer = nn.SequentialCell(nn.Dense(2, 2), nn.BatchNorm1d(2))
        self.offset = ms.Parameter(np.full(2, 0.5, np.float32), requires_grad=False)

    def construct(self, x):
        return self.layer(x) if self.training else self.layer(x) + self.offset


class Cached(Scored):
    """The graph that is compiled first decides the scale of both."""

    def construct(self, x):
        return self.layer(x) * choose_scale(self.training)


@ops.constexpr(reuse_result=False)
def choose_scale(is_training):
    SCALES.append(2.0 if is_training else 3.0)
    return SCALES[0]


class Noisy(Scored):
    def construct(self, x):
        return self.layer(x) if self.training else self.layer(x) + np.random.rand()


def sum_errors(outputs, labels):
    return ((outputs - labels) ** 2).sum()


def build_evaluated(ctx, traits):
    SCALES.clear()
    data = POINTS, ONE_HOT
    evaluation = ctx.Evaluation(data) if "loss" in traits else ctx.Evaluation(data, ("error",), sum_errors)
    network = {"cached": Cached, "noisy": Noisy}.get(traits[0], Scored)()
    return ctx.Program(network, lambda parameters: nn.SGD(parameters, 0.01), data, nn.MSELoss(), evaluate=evaluation)


def drop_duplicates(items):
    return tuple(map(np.stack, zip(*{x.tobytes(): (x, y) for x, y in items}.values())))


def mix(items):
    x, y = map(np.stack, zip(*items))
    share = np.float32(np.random.uniform())
    return share * x + (1 - share) * x[::-1], share * y + (1 - share) * y[::-1]


def build(ctx):
    traits = ctx.params["case"].split()
    if "evaluated" in traits:
        return build_evaluated(ctx, traits)
    kinds = {"validating": Validating, "positive": Positive, "counted": Counted, "bounded": Bounded}
    network = kinds.get(traits[0], Residual)(traits)
    if "bounded" in traits:
        ctx.slice(network, parts=2)
    if "cache" in traits:
        ms.set_context(enable_compile_cache=True)
    if "exit" in traits:
        raise SystemExit(0)
    collate = {"distinct": drop_duplicates, "mixup": mix}.get(traits[-1])
    return ctx.Program(network, lambda parameters: nn.SGD(parameters, 0.01), (POINTS, ONE_HOT), collate=collate)
