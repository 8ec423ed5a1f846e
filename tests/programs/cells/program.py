"""Common styles of networks, losses and optimizers. `params.case` selects one."""

from dataclasses import replace

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

RANDOM = np.random.default_rng(0)
X = RANDOM.standard_normal((50, 8)).astype(np.float32)  # an epoch of 32 and 18 samples, whose last micro-batch has 2
Y = (X.sum(1) > 0).astype(np.int32)
IDS = RANDOM.integers(0, 20, (50, 4)).astype(np.int32)


cross_entropy = ops.SparseSoftmaxCrossEntropyWithLogits()
"""The operator itself: ops.cross_entropy compiles for half a second more."""


def ce(logits, labels):
    return cross_entropy(logits, labels)


def ce_sum(logits, labels):
    return ce(logits, labels) * labels.shape[0]


def adam(parameters):
    return nn.Adam(parameters, learning_rate=0.01)


def dense(*between):
    return nn.SequentialCell(nn.Dense(8, 8), *between, nn.Dense(8, 2))


class OwnDropout(nn.Dropout):
    """As mindcv has it."""


class Doubled(nn.Dropout):
    """With a construct of its own."""

    def construct(self, x):
        return super().construct(x) * 2


class Primitives(nn.Cell):
    """Holds the primitive, as mindformers does; makes others while it runs; draws noise, as a variational coder does."""

    def __init__(self):
        super().__init__()
        self.drop, self.normal = ops.Dropout(0.5), ops.StandardNormal()

    def construct(self, x):
        x, _ = self.drop(x)
        x = x + ops.Dropout(keep_prob=0.9)(x)[0] + 0.1 * self.normal(x.shape) + 0.1 * ops.randn_like(x)
        return x * (ops.rand(8) + ops.bernoulli(x, 0.5) + ops.uniform((8,), Tensor(0.0), Tensor(1.0)))


class Always(nn.Cell):
    """Applies dropout during evaluation too, like ops.dropout without the `training` argument."""

    def construct(self, x):
        return ops.dropout(x, 0.5)


class Laplace(nn.Cell):
    def construct(self, x):
        return x + ops.standard_laplace((8,))


class Functions(nn.Cell):
    """Calls dropouts as functions, as a cell of the library does, and as cells of channels."""

    def __init__(self):
        super().__init__()
        self.one, self.two, self.three = nn.Dropout1d(0.2), nn.Dropout2d(0.2), nn.Dropout3d(0.2)

    def construct(self, x):
        x = ops.dropout(x, p=0.2, training=self.training)
        x = self.one(x.reshape(-1, 8, 1))
        return self.three(self.two(x.reshape(-1, 8, 1, 1)).reshape(-1, 8, 1, 1, 1)).reshape(-1, 8)


class Reader(nn.Cell):
    """Embeds ids, and reads them with a layer between."""

    def __init__(self, table, layer=None):
        super().__init__()
        self.table, self.layer, self.head = table, layer, nn.Dense(8, 2)

    def construct(self, ids):
        x = self.table(ids)
        if self.layer is not None:
            x = self.layer(x)
        return self.head(x.mean(1))


class Padded(nn.Cell):
    """Pads with a constant, whose gradient MindSpore gets wrong in graphs."""

    def __init__(self):
        super().__init__()
        self.pad, self.net, self.act = nn.ConstantPad1d((1, -1), 0.5), dense(), nn.RReLU()
        self.repeat, self.mirror = nn.ReplicationPad1d(1), nn.ReflectionPad1d(1)

    def construct(self, x):
        x = ops.pad(self.pad(x), (0, 0, 1, 0))[1:]
        x = ops.pad(x, (1, 1), mode="reflect")[:, 2:]
        x = self.repeat(x.expand_dims(0))[:, :, 2:]
        return self.net(self.act(self.mirror(x)[0, :, 1:-1]))


def half():
    network = dense()
    for parameter in network.get_parameters():
        parameter.set_dtype(ms.float16)
    return network


def halved(logits, labels):
    return ops.cross_entropy(logits.astype(ms.float32), labels)


class Centres(nn.Cell):
    """A loss with weights of its own, as face recognition has; one is called as one of the network's."""

    def __init__(self):
        super().__init__()
        self.centres = Parameter(Tensor(np.eye(2, dtype=np.float32)), name="0.weight")

    def construct(self, logits, labels):
        return ((logits - self.centres[labels]) ** 2).mean()


def watched(ctx):
    loss = Centres()
    return ctx.Program(dense(), adam, (X, Y), loss, extra_state=[loss.centres])


class WithLoss(nn.Cell):
    """Returns what `answer` makes of its logits and labels."""

    def __init__(self, answer, net=None):
        super().__init__()
        self.net, self.answer = net or dense(), answer

    def construct(self, x, labels):
        return self.answer(self.net(x), labels)


def with_logits(logits, labels):
    return ce(logits, labels), logits


def two_losses(logits, labels):
    return ce(logits, labels), (logits**2).mean()


def three_losses(logits, labels):
    return ce(logits, labels), (logits**2).mean(), logits.mean()


def weighted(logits, labels):
    return ce_sum(logits, labels), ops.cast(labels.shape[0], ms.float32)


def counted(logits, labels):
    return ce_sum(logits, labels), labels.shape[0]


def kept_axes(logits, labels):
    total, count = weighted(logits, labels)
    return total.reshape(1, 1), count.reshape(1, 1)


def confident(logits, labels):
    """Counts the samples of which the network is sure, as detectors and pseudo-labels do."""
    sure = (ops.softmax(logits, -1).max(-1) > 0.5).astype(ms.float32)
    return (ops.cross_entropy(logits, labels, reduction="none") * sure).sum(), sure.sum() + 1


def named(logits, labels):
    return {"total": ce(logits, labels)}


def frozen():
    network = dense(nn.BatchNorm1d(8), nn.Dropout(p=0.5))
    network[1].moving_mean.set_data(Tensor(np.full(8, 0.1, np.float32)))
    network[1].set_train(False)
    return network


def evaluated():
    network = dense(nn.Dropout(p=0.5))
    network.set_train(False)
    network(Tensor(X[:2]))
    return network


class Two(nn.Optimizer):
    """Wide and Deep trains its wide part with FTRL and the deep one with Adam."""

    def __init__(self, parameters, scales):
        super().__init__(0.01, parameters)
        self.deep = nn.Adam(parameters[:2], 0.01, loss_scale=scales[0])
        self.wide = nn.FTRL(parameters[2:], learning_rate=0.01, loss_scale=scales[1])

    def construct(self, gradients):
        return self.deep(gradients[:2]), self.wide(gradients[2:])


def noisy(gradients):
    return tuple([gradient + 0.01 * ops.standard_normal(gradient.shape) for gradient in gradients])


def clipped(gradients):
    return ops.clip_by_global_norm(gradients, 0.1)


def momentum(scale, steps=4):
    def make(parameters):
        return nn.Momentum(parameters, [0.05] * steps, 0.9, weight_decay=0.01, loss_scale=scale)

    return make


def eager(ctx):
    ms.set_context(mode=ms.PYNATIVE_MODE)
    ms.set_auto_parallel_context(parallel_mode=ms.ParallelMode.DATA_PARALLEL, gradients_mean=True)
    return ctx.Program(dense(nn.Dropout(p=0.5)), adam, (X, Y), ce)


def pad(items):
    longest = max(len(ids) for ids, _ in items)
    return np.array([[*ids, *[0] * (longest - len(ids))] for ids, _ in items], np.int32), np.array([y for _, y in items])


def lengths(is_open):
    def make(ctx):
        network = Reader(nn.Embedding(20, 8), nn.Dropout(p=0.5))
        if is_open:
            network.set_inputs(Tensor(shape=[None, None], dtype=ms.int32))
        rows = [(IDS[index].tolist() * (1 + (index < 5)), Y[index]) for index in range(50)]
        return ctx.Program(network, adam, rows, ce, collate=pad)

    return make


def communicating(ctx):
    from mindspore.communication import init

    init()


def measuring(ctx):
    def loss(logits, labels):
        ctx.metric("mean", logits.mean())
        return ce(logits, labels)

    return ctx.Program(dense(), adam, (X, Y), loss)


class Fixed(nn.Cell):
    """Made for one size of batch, as many of the model zoo's."""

    def __init__(self):
        super().__init__()
        self.net = dense()

    def construct(self, x):
        return self.net(x.reshape(8, 8))


def fixed(drop_remainder):
    def make(ctx):
        evaluate = ctx.Evaluation((X, Y), ("loss",), ce_sum)
        return ctx.Program(Fixed(), adam, (X, Y), ce, evaluate=evaluate, drop_remainder=drop_remainder)

    return make


class Moving(nn.Cell):
    """Scales gradients by a moving average of the first one's norm."""

    def __init__(self):
        super().__init__()
        self.norm = Parameter(Tensor(np.ones(1, np.float32)), name="moving_norm", requires_grad=False)

    def construct(self, gradients):
        now = ops.sqrt(ops.reduce_sum(gradients[0] * gradients[0]))
        self.norm = self.norm * 0.9 + now * 0.1
        return tuple([gradient * (self.norm / (now + 1e-6)) for gradient in gradients])


def moving(is_declared):
    def make(ctx):
        cell = Moving()
        extra = [cell.norm] if is_declared else ()
        return ctx.Program(dense(), momentum(1.0), (X, Y), ce, on_gradients=cell, extra_state=extra)

    return make


def grouped(parameters):
    """The last layer first, in a group of its own."""
    return nn.Momentum([{"params": parameters[2:]}, {"params": parameters[:2]}], [0.05] * 4, 0.9, weight_decay=0.01)


def last(parameters):
    return nn.Momentum(parameters[2:], [0.05] * 5, 0.9)


def one_sum(logits, labels):
    return ce_sum(logits, labels)


def judged(ctx):
    return ctx.Program(dense(), adam, (X, Y), ce, evaluate=ctx.Evaluation((X, Y), ("loss", "accuracy"), one_sum))


def always(ctx):
    evaluate = ctx.Evaluation((X, Y), ("loss",), ce_sum)
    return ctx.Program(dense(Always()), adam, (X, Y), ce, evaluate=evaluate)


def stepping(ctx):
    network = dense()
    return ctx.Program(nn.TrainOneStepCell(nn.WithLossCell(network, nn.CrossEntropyLoss()), adam(network.trainable_params())), adam, (X, Y))


CASES = {
    "cells": lambda ctx: ctx.Program(dense(OwnDropout(p=0.5), Doubled(p=0.5), Functions()), adam, (X, Y), ce),
    "primitives": lambda ctx: ctx.Program(dense(Primitives()), adam, (X, Y), ce, on_gradients=noisy),
    "library": lambda ctx: ctx.Program(
        Reader(nn.EmbeddingLookup(20, 8), nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)), adam, (IDS, Y), ce
    ),
    "padded": lambda ctx: ctx.Program(Padded(), adam, (X, Y), ce),
    "half": lambda ctx: ctx.Program(half(), adam, (X.astype(np.float16), Y), halved),
    "watched": watched,
    "centres": lambda ctx: ctx.Program(dense(), adam, (X, Y), Centres()),
    "frozen": lambda ctx: ctx.Program(frozen(), adam, (X, Y), ce),
    "evaluated": lambda ctx: ctx.Program(evaluated(), adam, (X, Y), ce),
    "enclosed": lambda ctx: ctx.Program(WithLoss(ce, evaluated()), adam, (X, Y)),
    "eager": eager,
    "always": always,
    "plain": lambda ctx: ctx.Program(dense(), momentum(1.0), (X, Y), ce),
    "grouped": lambda ctx: ctx.Program(dense(), grouped, (X, Y), ce),
    "last": lambda ctx: ctx.Program(dense(), last, (X, Y), ce),
    "steep": lambda ctx: ctx.Program(dense(), lambda given: nn.SGD(given, 1.5), (X, Y), ce),
    "scaled": lambda ctx: ctx.Program(dense(), momentum(1024.0), (X, Y), ce),
    "clipped": lambda ctx: ctx.Program(dense(), momentum(1.0), (X, Y), ce, on_gradients=clipped),
    "clipped and scaled": lambda ctx: ctx.Program(dense(), momentum(1024.0), (X, Y), ce, on_gradients=clipped),
    "limited": lambda ctx: ctx.Program(dense(), momentum(1.0), (X, Y), ce, clip_norm=0.1),
    "two optimizers": lambda ctx: ctx.Program(dense(), lambda given: Two(given, (8.0, 8.0)), (X, Y), ce),
    "kept": moving(True),
    "logits": lambda ctx: ctx.Program(WithLoss(with_logits), momentum(1.0), (X, Y)),
    "weighted": lambda ctx: ctx.Program(dense(), momentum(1.0), (X, Y), weighted),
    "counted": lambda ctx: ctx.Program(dense(), momentum(1.0), (X, Y), counted),
    "kept axes": lambda ctx: ctx.Program(dense(), momentum(1.0), (X, Y), kept_axes),
    "confident": lambda ctx: ctx.Program(dense(), adam, (X, Y), confident),
    "sum": lambda ctx: ctx.Program(dense(), adam, (X, Y), ce_sum),
    "sum by name": lambda ctx: ctx.Program(dense(), adam, (X[:48], Y[:48]), nn.CrossEntropyLoss(reduction="sum")),
    "synchronous": lambda ctx: ctx.Program(dense(nn.SyncBatchNorm(8)), adam, (X, Y), ce),
    "lengths": lengths(False),
    "open lengths": lengths(True),
    "hidden": moving(False),
    "laplace": lambda ctx: ctx.Program(dense(Laplace()), adam, (X, Y), ce),
    "two losses": lambda ctx: ctx.Program(dense(), momentum(1.0), (X, Y), two_losses),
    "three losses": lambda ctx: ctx.Program(WithLoss(three_losses), adam, (X, Y)),
    "named": lambda ctx: ctx.Program(dense(), adam, (X, Y), named),
    "each": lambda ctx: ctx.Program(dense(), adam, (X, Y), nn.SoftmaxCrossEntropyWithLogits(sparse=True)),
    "two scales": lambda ctx: ctx.Program(dense(), lambda given: Two(given, (8.0, 1.0)), (X, Y), ce),
    "short": lambda ctx: ctx.Program(dense(), momentum(1.0, 3), (X, Y), ce),
    "wide": lambda ctx: ctx.Program(dense(), adam, (X.astype(np.float64), Y), ce),
    "communicating": communicating,
    "lost file": lambda ctx: ms.dataset.TextFileDataset("job.yaml"),
    "file": lambda ctx: ms.dataset.TextFileDataset(ctx.asset("job.yaml")),
    "measuring": measuring,
    "fixed": fixed(False),
    "full": fixed(True),
    "judged": judged,
    "stepping": stepping,
}


EVEN = {"cells", "primitives", "library", "padded", "half", "watched", "centres", "frozen", "evaluated", "enclosed",
        "eager", "steep", "two optimizers", "kept", "logits", "synchronous", "limited"}  # fmt: skip
"""Cases that need no smaller last micro-batch, for which each would be compiled once more."""


def build(ctx):
    program = CASES[ctx.params["case"]](ctx)
    if ctx.params["case"] in EVEN:
        program = replace(program, dataset=tuple(column[:48] for column in program.dataset))
    return program
