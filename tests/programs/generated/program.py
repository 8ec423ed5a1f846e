"""A binary classifier whose loss, modes, optimizer and evaluation follow `params`. It imports nothing of Muster."""

from types import SimpleNamespace

import mindspore as ms
import numpy as np
from mindspore import Tensor, nn, ops

WIDTH = 6


def each_loss(logits, labels):
    return (logits - labels) ** 2


def hits(logits, labels):
    return ((logits > 0).astype(ms.float32) == (labels > 0).astype(ms.float32)).astype(ms.float32)


def mean(logits, labels):
    return each_loss(logits, labels).mean()


def with_logits(logits, labels):
    return mean(logits, labels), logits


def with_squeezed_logits(logits, labels):
    return mean(logits, labels), logits.squeeze()


def with_two_outputs(logits, labels):
    return mean(logits, labels), logits, labels


def with_accuracy(logits, labels):
    return mean(logits, labels), hits(logits, labels).mean()


def with_percent(logits, labels):
    return mean(logits, labels), 100 * hits(logits, labels).mean()


def with_hits(logits, labels):
    return mean(logits, labels), hits(logits, labels).sum()


def counted(logits, labels):
    return each_loss(logits, labels).sum(), labels.shape[0]


def weighted(logits, labels):
    weights = 0.25 + labels.abs()
    return (each_loss(logits, labels) * weights).sum(), weights.sum()


def tokens(logits, labels):
    """Each sample stands for a sequence of 1,000 or 3,000 tokens."""
    counts = 1000 + 2000 * (labels > 0).astype(ms.float32)
    return (each_loss(logits, labels) * counts).sum(), counts.sum()


def summed_with_accuracy(logits, labels):
    return each_loss(logits, labels).sum(), hits(logits, labels).mean()


def with_second_loss(logits, labels):
    return mean(logits, labels), (logits**2).mean()


def summed_with_second_loss(logits, labels):
    return each_loss(logits, labels).sum(), (logits**2).sum()


def counted_with_accuracy(logits, labels):
    return each_loss(logits, labels).sum(), labels.shape[0], hits(logits, labels).mean()


def with_terms(logits, labels):
    return mean(logits, labels), (logits**2).mean(), logits, hits(logits, labels).sum()


def named(logits, labels):
    """The derivative of `excess` is infinite, and `tokens` is a metric of Muster's."""
    excess = ops.relu(logits - 100).mean().sqrt() * (logits - logits).sum().sqrt()
    size = (logits**2).mean()
    return {"logits": logits, "size": size, "loss": mean(logits, labels), "tokens": 3, "excess": excess, "past": None}


def named_sum(logits, labels):
    return {"loss": each_loss(logits, labels).sum(), "count": labels.shape[0]}


def sums(logits, labels):
    return each_loss(logits, labels).sum(), logits.abs().sum()


class Network(nn.Cell):
    def __init__(self, has_norm):
        super().__init__()
        norm = [nn.BatchNorm1d(WIDTH)] if has_norm else []
        self.backbone = nn.SequentialCell(nn.Dense(WIDTH, WIDTH, has_bias=False), *norm, nn.Tanh(), nn.Dense(WIDTH, 1))

    def construct(self, x):
        return self.backbone(x)


class WithLoss(nn.Cell):
    def __init__(self, network, loss):
        super().__init__()
        self.network = network
        self.loss = loss

    def construct(self, x, labels):
        return self.loss(self.network(x), labels)


class WithOptionalLoss(WithLoss):
    def construct(self, x, mask=None, labels=None):
        logits = self.network(x if mask is None else x * mask)
        return logits if labels is None else self.loss(logits, labels)


class Decay(nn.learning_rate_schedule.LearningRateSchedule):
    """In PyNative mode, `-=` and `*=` change neither the optimizer's step nor the base rate."""

    def __init__(self):
        super().__init__()
        self.base = Tensor(0.05, ms.float32)

    def construct(self, step):
        rate = self.base
        if step >= 2:
            step -= 2
            rate *= 0.5
        return rate / (1 + step.astype(ms.float32))


class Scheduled(nn.Optimizer):
    def __init__(self, parameters):
        super().__init__(Decay(), parameters)

    def construct(self, gradients):
        rate = self.get_lr()
        ops.assign_add(self.global_step, self.global_step_increase_tensor)
        for weight, gradient in zip(self.parameters, gradients):
            ops.assign_sub(weight, rate * gradient)
        return True


class HalvedForBiases(nn.Optimizer):
    """In PyNative mode, `*=` leaves the optimizer's rate unchanged."""

    def __init__(self, parameters):
        super().__init__(0.05, parameters)

    def construct(self, gradients):
        for weight, gradient in zip(self.parameters, gradients):
            rate = self.get_lr()
            if weight.ndim == 1:
                rate *= 0.5
            ops.assign_sub(weight, rate * gradient)
        return True


OPTIMIZERS = {
    "sgd": lambda parameters: nn.SGD(parameters, 0.05),
    "scaled": lambda parameters: nn.Momentum(parameters, 0.02, 0.9, weight_decay=0.01, loss_scale=128.0),
    "adam": lambda parameters: nn.Adam(parameters, 0.01, eps=1e-2),
    "decay": lambda parameters: nn.AdamWeightDecay(parameters, [0.01, 0.005] * 20, eps=1e-2, weight_decay=0.1),
    "halved": HalvedForBiases,
    "scheduled": Scheduled,
    "lazy": lambda parameters: nn.LazyAdam(parameters, 0.05, weight_decay=0.1),
    "use_lazy": lambda parameters: nn.Adam(parameters, 0.05, use_lazy=True),
}


def make_network(options):
    """Return the network with its initial weights, and in the modes that a user leaves it in."""
    modes = options["modes"]
    network = nn.EmbeddingLookup(options["samples"], 1) if options["sparse"] else Network(modes != "no norm")
    rng = np.random.default_rng(options["number"])
    for item in network.get_parameters():
        if item.name.endswith(("weight", "bias", "table")):
            item.set_data(Tensor(rng.standard_normal(item.shape, np.float32) / WIDTH**0.5))
        if modes in ("adapter", "bare adapter"):
            item.requires_grad = item.name.startswith("backbone.3.")
    if modes in ("adapter", "frozen statistics"):
        network.set_train()
    if modes in ("adapter", "bare adapter", "frozen statistics"):
        network.backbone.set_train(False)
    if modes == "left over":
        network.set_train(False)
    return network


def make_data(options, count, seed):
    rng = np.random.default_rng([options["number"], seed])
    x = rng.standard_normal((count, WIDTH), np.float32)
    return np.arange(count, dtype=np.int32) if options["sparse"] else x, np.tanh(x[:, :1] - x[:, 1:2])


def make_parts(options):
    return SimpleNamespace(
        network=make_network(options),
        loss=globals()[options["form"]],
        optimizer=OPTIMIZERS[options["optimizer"]],
        data=make_data(options, options["samples"], 0),
        held_out=make_data(options, options["held_out"], 1),
    )


def build(ctx):
    options = ctx.params
    parts = make_parts(options)
    skips = options.get("skips")
    if skips:
        parts.data, parts.held_out = ({"labels": labels, "x": x} for x, labels in (parts.data, parts.held_out))
    if options.get("slices"):
        ctx.slice(parts.network, options["slices"])
    evaluations = {"none": None, "loss": ctx.Evaluation(parts.held_out), "sums": ctx.Evaluation(parts.held_out, ("loss", "size"), sums)}
    network = parts.network.backbone if options.get("is_chain") else parts.network
    return ctx.Program(
        network=(WithOptionalLoss if skips else WithLoss)(network, parts.loss) if options["enclosed"] else network,
        loss=None if options["enclosed"] else parts.loss,
        optimizer=parts.optimizer,
        dataset=parts.data,
        drop_remainder=options["drop_remainder"],
        clip_norm=options["clip_norm"],
        evaluate=evaluations[options["evaluation"]],
    )
