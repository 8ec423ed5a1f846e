"""Random architectures with odd shapes, for property tests. `params.number` seeds the choice."""

import random
from collections import namedtuple

import mindspore as ms
import numpy as np
from mindspore import Parameter, nn, ops
from mindspore.common.initializer import initializer

VOCABULARY, LENGTH, WIDTH, PARTS = 11, 5, 7, 3
RATE = 0.1
Output = namedtuple("Output", "logits penalty")


class Scaled(nn.Cell):
    """Layers that look alike, but differ in a constant."""

    def __init__(self, factor):
        super().__init__()
        self.dense, self.factor = nn.Dense(WIDTH, WIDTH), factor

    def construct(self, x, mask):
        return ops.tanh(self.dense(x * mask)) * self.factor


class Normalized(nn.Cell):
    def __init__(self):
        super().__init__()
        self.norm, self.unused = nn.BatchNorm1d(WIDTH), nn.Dense(2, 2)

    def construct(self, x, mask):
        return self.norm(x.reshape(-1, WIDTH)).reshape(x.shape) * mask


class Branching(nn.Cell):
    def __init__(self):
        super().__init__()
        self.one, self.other = nn.Dense(WIDTH, WIDTH), nn.Dense(WIDTH, WIDTH)

    def construct(self, x, mask):
        if mask[0, 0, 0] > 0:
            return self.one(x)
        return self.other(x)


class Noisy(Scaled):
    def __init__(self, rate):
        super().__init__(1.0)
        self.dropout, self.rate = nn.Dropout(p=rate), rate

    def construct(self, x, mask):
        return self.dropout(self.dense(self.dropout(x))) + ops.dropout(x, self.rate, self.training)


class Layer(nn.Cell):
    """Takes keywords and returns a nested result, as the layers of model libraries do."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def construct(self, x, mask=None, cache=None):
        y = self.inner(x, mask)
        return {"hidden": x + y, "others": (cache, (y * y).mean())}


class Link(Layer):
    """A layer of an nn.SequentialCell, which passes two tensors on and takes the mask from the samples."""

    def construct(self, pair, mask):
        return pair[0] + self.inner(pair[0] + pair[1], mask), pair[0]


class Embed(nn.Cell):
    def __init__(self, table):
        super().__init__()
        self.table = table

    def construct(self, ids):
        x = ops.gather(self.table, ids, 0)
        return x, x * 0.5


class Head(Embed):
    def construct(self, pair):
        return ops.matmul(pair[0], self.table.T), (pair[1] * pair[1]).mean()


class Library(nn.Cell):
    """Layers in a CellList, with weights, skip connections and random numbers in the code between them."""

    def __init__(self, embed, layers, head, features, rate):
        super().__init__()
        self.embed, self.layers, self.head = embed, nn.CellList(layers), head
        self.positions, self.features, self.rate = make_table(LENGTH), features, rate

    def construct(self, ids, mask):
        x, skip = self.embed(ids)
        x, penalty = x + self.positions, 0.0
        for layer in self.layers:
            found = layer(x, mask=mask)
            x = x * 0.5 + found["hidden"] if "residual" in self.features else found["hidden"]
            x = ops.dropout(x, self.rate, self.training) if "dropout" in self.features else x
            penalty = penalty + found["others"][1] if "penalty" in self.features else found["others"][1]
        x = x + (ops.stop_gradient(skip) if "detach" in self.features else skip)
        logits = ops.matmul(x, self.embed.table.T) if "inline head" in self.features else self.head((x, x))[0]
        return Output(logits, penalty)


def make_table(rows):
    return Parameter(initializer(ms.common.initializer.Normal(0.5), (rows, WIDTH)))


def loss(outputs, labels):
    return ops.square(outputs[0] - labels).mean() + 0.1 * outputs[1]


def sums(outputs, labels):
    return (ops.square(outputs[0] - labels).sum(),)


def make_network(choice, make_sum, rate):
    kinds = [lambda: Scaled(choice.choice([0.5, 0.25])), Normalized, Branching, lambda: Noisy(rate)]
    kinds = choice.sample(kinds, 2)
    inner = [choice.choice(kinds)() for _ in range(choice.randint(3, 5))]
    inner.insert(choice.randint(0, 3), make_sum([choice.choice(kinds)() for _ in range(PARTS)]))
    embed = Embed(make_table(VOCABULARY))
    head = Head(embed.table if choice.random() < 0.7 else make_table(VOCABULARY))
    if choice.random() < 0.3:
        network = nn.SequentialCell(embed, *map(Link, inner), head)
    else:
        features = choice.sample(["residual", "dropout", "penalty", "detach", "inline head"], choice.randint(1, 4))
        network = Library(embed, [Layer(each) for each in inner], head, features, rate)
    for cell in choice.choice([[], [], [embed, *inner[:2]], inner[1:]]):
        for parameter in cell.get_parameters():
            parameter.requires_grad = False
    return network


def build(ctx):
    choice, rng = random.Random(ctx.params["number"]), np.random.default_rng(0)
    samples = ctx.params.get("samples", 18)
    ids = rng.integers(0, VOCABULARY, (samples, LENGTH), np.int32)
    masks = rng.integers(0, 2, (samples, LENGTH, 1)).astype(np.float32)
    dataset = ids, masks, np.eye(VOCABULARY, dtype=np.float32)[np.roll(ids, 1, 1)]
    return ctx.Program(
        network=make_network(choice, ctx.Sum, ctx.params.get("dropout", 0.2)),
        loss=loss,
        optimizer=lambda parameters: nn.Momentum(parameters, RATE, 0.9),
        dataset=dataset,
        clip_norm=1.0,
        evaluate=ctx.Evaluation(dataset, ("error",), sums) if ctx.params.get("evaluates") else None,
    )
