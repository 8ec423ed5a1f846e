"""Networks with Python state, side effects and code that does not compile. `params.case` selects one."""

import random
from functools import cache, partial
from types import SimpleNamespace

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

WIDTH = 4
PENALTIES, HISTORY, CACHE, SETTINGS = [], [], {}, SimpleNamespace(index=0)
CALLS = 0


class Layer(nn.Cell):
    def __init__(self):
        super().__init__()
        self.dense = nn.Dense(WIDTH, WIDTH)

    def construct(self, x):
        return ops.tanh(self.dense(x))


class Network(nn.Cell):
    layer = Layer

    def __init__(self, layer=None):
        super().__init__()
        self.layers = nn.CellList([(layer or self.layer)() for _ in range(3)])

    def run(self, x, *arguments):
        for layer in self.layers:
            x = layer(x, *arguments)
        return x

    def construct(self, x):
        return self.run(x)


def make_table():
    """Return a frozen parameter that is so large that the trace replaces its values."""
    return Parameter(Tensor(np.ones((5000, WIDTH), np.float32)), requires_grad=False)


# Caches


class CachedInLayer(Layer):
    def __init__(self):
        super().__init__()
        self.table, self.mean = make_table(), None

    def read_mean(self):
        if self.mean is None:
            self.mean = self.table.mean(0)
        return self.mean

    def construct(self, x):
        return ops.tanh(self.dense(x) + self.read_mean())


class CachedInGlobal(CachedInLayer):
    def read_mean(self):
        if "mean" not in CACHE:
            CACHE["mean"] = self.table.mean(0)
        return CACHE["mean"]


class CachedInClass(CachedInLayer):
    def read_mean(self):
        if not hasattr(CachedInClass, "shared"):
            CachedInClass.shared = self.table.mean(0)
        return CachedInClass.shared


class CachedInPlace(CachedInLayer):
    def __init__(self):
        super().__init__()
        self.register_buffer("filled", ops.zeros(WIDTH))

    def read_mean(self):
        if not self.filled.any():
            self.filled[:] = ops.stop_gradient(self.table.mean(0))
        return self.filled


class CachedInNetwork(Network):
    def __init__(self):
        super().__init__()
        self.table, self.mean = make_table(), None

    def construct(self, x):
        return self.run(x) + CachedInLayer.read_mean(self)


@cache
def memoize_mean(cell):
    return cell.table.mean(0)


class Memoized(CachedInNetwork):
    def construct(self, x):
        return self.run(x) + memoize_mean(self)


# Auxiliary losses


class Appending(Layer):
    def construct(self, x, penalties):
        y = ops.tanh(self.dense(x))
        penalties.append((y * y).mean())
        return y


class ListArgument(Network):
    layer = Appending

    def construct(self, x):
        penalties = []
        return self.run(x, penalties) + sum(each * number for number, each in enumerate(penalties, 1))


class Storing(Layer):
    def construct(self, x, penalties):
        penalties[len(penalties)] = (self.dense.weight**2).sum()
        return ops.tanh(self.dense(x))


class DictArgument(Network):
    layer = Storing

    def construct(self, x):
        penalties = {}
        return self.run(x, penalties) + penalties[0] - penalties[2]


def add_penalty(value):
    PENALTIES.append(value)


class Penalized(Layer):
    def construct(self, x):
        add_penalty((self.dense.weight**2).sum() * x.mean())
        return ops.tanh(self.dense(x))


class GlobalList(Network):
    layer = Penalized

    def construct(self, x):
        PENALTIES.clear()
        return self.run(x) + sum(PENALTIES)


class PenalizedInTraining(Layer):
    def construct(self, x):
        if self.training:
            PENALTIES.append(self.dense(x).mean())
        else:
            PENALTIES.extend([x.mean(), x.max()])
        return ops.tanh(self.dense(x))


class Evaluated(GlobalList):
    layer = PenalizedInTraining


class TwoViews(GlobalList):
    def construct(self, x):
        PENALTIES.clear()
        return self.run(x) * self.run(x * 0.5) + sum(PENALTIES)


class ListInLoss(Network):
    """Only the last stage reaches the code that clears the list."""

    layer = Penalized

    @staticmethod
    def loss(outputs, labels):
        total = ops.square(outputs - labels).mean() + sum(PENALTIES) / len(PENALTIES)
        PENALTIES.clear()
        return total


class Collecting(Layer):
    def construct(self, x):
        y = ops.tanh(self.dense(x))
        self.shared.terms.append(("balance", (y * y).mean()))
        return y


class SharedObject(Network):
    layer = Collecting

    def __init__(self):
        super().__init__()
        self.shared = SimpleNamespace(terms=None)
        for layer in self.layers:
            layer.shared = self.shared

    def construct(self, x):
        self.shared.terms = []
        return self.run(x) + sum(term for _, term in self.shared.terms)


class Reporting(Layer):
    def construct(self, x, report):
        report.terms.append((self.dense(x) ** 2).mean())
        return ops.tanh(self.dense(x))


class ObjectArgument(Network):
    layer = Reporting

    def construct(self, x):
        report = SimpleNamespace(terms=[])
        return self.run(x, report) + sum(report.terms)


class RarelyPenalized(Layer):
    def construct(self, x):
        if x.max() > 5:
            PENALTIES.append(self.dense.weight.sum())
        return ops.tanh(self.dense(x))


class LateAppend(GlobalList):
    layer = RarelyPenalized


class Logging(Network):
    def construct(self, x):
        HISTORY.append(float(x.sum()))
        return self.run(x)


# State that other code sets


class Switched(Layer):
    enabled = True

    def construct(self, x):
        return ops.tanh(self.dense(x)) if self.enabled else x * 0.5


class ClassFlag(Network):
    layer = Switched

    def construct(self, x):
        Switched.enabled = False
        base = self.layers[0](x)
        Switched.enabled = True
        return self.run(x) - base


class Indexed(Layer):
    def construct(self, x):
        return ops.tanh(self.dense(x)) * SETTINGS.index


class SharedIndex(Network):
    layer = Indexed

    def construct(self, x):
        for SETTINGS.index, layer in enumerate(self.layers, 1):  # noqa: B020
            x = layer(x)
        return x


class Masked(Layer):
    def construct(self, x):
        return ops.tanh(self.dense(x)) * self.mask


class AssignedMask(Network):
    layer = Masked

    def construct(self, x):
        for layer in self.layers:
            layer.mask = x > 0
            x = layer(x)
            layer.mask = None
        return x


class OverwrittenMask(Network):
    layer = Masked

    def __init__(self):
        super().__init__()
        self.mask = ops.zeros((2, WIDTH))
        for layer in self.layers:
            layer.mask = self.mask

    def construct(self, x):
        self.mask[:] = x
        return self.run(x)


class ModeDependent(Layer):
    def construct(self, x):
        return ops.tanh(self.dense(x)) * (2.0 if self.training else 1.0)


class ModeSwitch(Network):
    def __init__(self):
        super().__init__()
        self.layers = nn.SequentialCell([ModeDependent() for _ in range(3)])

    def construct(self, x):
        self.layers.set_train(False)
        target = self.run(x)
        self.layers.set_train(True)
        return self.run(x) - 0.5 * target


# Hooks


def halve(cell, inputs, outputs):
    return tuple(None if item is None else item * 0.5 for item in inputs)


class BackwardHook(Network):
    def __init__(self):
        super().__init__()
        self.layers[1].register_backward_hook(halve)


class OuterHook(Network):
    def __init__(self):
        super().__init__()
        self.last = nn.SequentialCell(Layer(), Layer())
        self.last.register_backward_hook(halve)

    def construct(self, x):
        return self.last(self.run(x))


class ForwardHooks(Network):
    def __init__(self):
        super().__init__()
        self.seen = seen = []
        self.layers[0].register_forward_hook(lambda cell, inputs, output: output * 2)
        self.layers[0].dense.register_forward_hook(lambda cell, inputs, output: seen.append(output))
        self.layers[2].dense.weight.register_hook(lambda gradient: gradient * 3)

    def construct(self, x):
        self.seen.clear()
        return self.run(x) + self.seen[0]


# Code that the compiler gets wrong or rejects


class Noisy(Layer):
    """The gradient of `dense.bias` shows the random numbers."""

    def construct(self, x):
        return x + self.dense.bias * Tensor(np.random.rand(WIDTH).astype(np.float32))


class AddedInPlace(Layer):
    def construct(self, x):
        y = skip = self.dense(x)
        y += ops.tanh(x)
        x += ops.tanh(y) * skip
        return x


class AssignedItem(Layer):
    def construct(self, x):
        y = other = self.dense(x)
        y[:, 0] = 1.0
        return ops.tanh(y) + other


class Overwriting(Layer):
    def construct(self, x):
        x[:, 0] = 1.0
        return ops.tanh(self.dense(x))


class DiscardedInput(Network):
    def __init__(self):
        super().__init__()
        self.layers[1] = Overwriting()


class OverwrittenInput(DiscardedInput):
    def construct(self, x):
        y = self.layers[0](x)
        return self.layers[2](self.layers[1](y)) + y


class CopiedToInput(Layer):
    def construct(self, x):
        return self.dense(x.copy_(x * 2))


class DetachedMask(Network):
    layer = Masked

    def construct(self, x):
        mask = x
        for layer in self.layers:
            layer.mask = mask
            x = layer(x)
            if layer is self.layers[0]:
                mask = ops.stop_gradient(x)
        return x


class Doubling(Layer):
    def __call__(self, x):
        return super().__call__(x) * 2


class OverriddenCall(Layer):
    def __init__(self):
        super().__init__()
        self.dense = Doubling()


class NoGrad(Layer):
    def construct(self, x):
        with ms._no_grad():
            target = self.dense(x)
        return ops.tanh(self.dense(x)) * target


class ThroughNumpy(Layer):
    def construct(self, x):
        return ops.tanh(self.dense(x)) * Tensor(np.abs(x.asnumpy()))


def scale(x, factor):
    return x * factor


class KeywordPartial(Layer):
    def __init__(self):
        super().__init__()
        self.scale = partial(scale, factor=0.5)

    def construct(self, x):
        return self.scale(self.dense(x))


class LazyInline(Layer):
    @ms.lazy_inline
    def __init__(self):
        super().__init__()


class Recomputing(Network):
    def construct(self, x):
        x = ms.recompute(self.layers[1], self.layers[0](x))
        return ms.recompute(self.layers[2], x, use_reentrant=False)


# Code that must stay compiled


class Accumulating(Layer):
    def __init__(self):
        super().__init__()
        self.total = Parameter(ops.zeros(WIDTH), requires_grad=False)

    def construct(self, x):
        y = self.dense(x)
        y[:, 0] = 1.0
        self.total += ops.stop_gradient(x.sum(0))
        return ops.tanh(y)


class NestedGradient(Layer):
    def construct(self, x):
        return ms.grad(ops.tanh)(self.dense(x))


# State that one micro-batch passes to the next


class RunningMean(Layer):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", ops.zeros(WIDTH))

    def construct(self, x):
        y = self.dense(x) - self.center
        self.center.copy_(ops.stop_gradient(0.5 * self.center + 0.5 * x.mean(0)))
        return y


class TensorCounter(Network):
    def __init__(self):
        super().__init__()
        self.calls = Tensor(0)

    def construct(self, x):
        self.calls = self.calls + 1
        return self.run(x) * (1.0 + (self.calls > 50))


def count_call():
    global CALLS  # noqa: PLW0603
    CALLS += 1


class GlobalCounter(Layer):
    def construct(self, x):
        count_call()
        return self.dense(x) * (1.0 + (CALLS > 5000))


class PeriodicCounter(Network):
    def construct(self, x):
        count_call()
        return self.run(x) * (1.0 + (CALLS % 100 == 0))


class Worklist(Layer):
    def construct(self, x):
        hops = [self.dense(x)]
        for hop in hops:
            if len(hops) < 3:
                hops.append(ops.tanh(self.dense(hop)))
        return sum(hops)


class RareItemLayer(Layer):
    def construct(self, x, shared):
        if x.max() > 1e6:
            shared["keys"] = x
        return self.dense(x) + shared["keys"]


class RareItem(Network):
    def __init__(self):
        super().__init__(RareItemLayer)

    def construct(self, x):
        shared = {"keys": x}
        for layer in self.layers:
            x = layer(x, shared)
        return x


class LateAssignment(Layer):
    def construct(self, x):
        ops.assign(self.dense.bias, ops.stop_gradient(self.dense.bias + (x.max() > 5).astype(x.dtype)))
        return self.dense(x)


STATISTICS = {"samples": 0, "sum": Tensor(0.0)}


class Statistics(Layer):
    def construct(self, x):
        count_call()
        STATISTICS["samples"] += len(x)
        STATISTICS["sum"] += ops.stop_gradient(x.sum())
        return self.dense(x)


class EvaluationMean(RunningMean):
    def construct(self, x):
        self.center.copy_(ops.stop_gradient(0.5 * self.center + 0.5 * x.mean(0)))
        return self.dense(x if self.training else x - self.center)


class FirstBatch(Layer):
    mean = None

    def construct(self, x):
        if self.mean is None:
            self.mean = ops.stop_gradient(x.mean(0))
        return self.dense(x - self.mean)


class FirstWeights(Layer):
    anchor = None

    def construct(self, x):
        if self.anchor is None:
            self.anchor = ops.stop_gradient(self.dense.bias * 1)
        return self.dense(x) - self.anchor


class NeverCleared(Network):
    layer = Penalized

    def construct(self, x):
        return self.run(x) + sum(PENALTIES)


class OwnGenerator(Layer):
    generator = random.Random(0)

    def construct(self, x):
        return self.dense(x) * self.generator.random()


class LateCounter(Network):
    spikes = 0

    def construct(self, x):
        if x.max() > 5:
            self.spikes += 1
        return self.run(x) / (1 + self.spikes)


class LateFlag(Network):
    """It is no state, because every pass assigns it."""

    is_large = False

    def construct(self, x):
        self.is_large = bool(x.max() > 5)
        return self.run(x) / (1 + self.is_large)


# Cells with `bprop` that a block calls more than once


class Quantize(nn.Cell):
    def construct(self, x):
        return ops.round(x * 8) / 8

    def bprop(self, x, out, gradient):
        return (gradient,)


class Tanh(nn.Cell):
    """Its gradient reads its output."""

    def construct(self, x):
        return ops.tanh(x)

    def bprop(self, x, out, gradient):
        return (gradient * (1 - out * out),)


class Swish(nn.Cell):
    """Has several inputs and outputs. Only its gradient reads the second output."""

    def construct(self, x, beta):
        sigmoid = ops.sigmoid(x * beta)
        return x * sigmoid, sigmoid, x > 0

    def bprop(self, x, beta, out, gradients):
        return gradients[0] * (out[1] + out[0] * (1 - out[1]) * beta), None


class ClippedQuantize(Quantize):
    def construct(self, x):
        return super().construct(x).clip(-1, 1)


QUANTIZE = Quantize()


class BpropInLoop(Layer):
    def __init__(self):
        super().__init__()
        self.act = Tanh()

    def construct(self, x):
        for _ in range(3):
            x = self.act(self.dense(x))
        return x


class Activated(nn.Cell):
    def __init__(self, act):
        super().__init__()
        self.acts = (act,)

    def construct(self, x):
        return self.acts[0](x, 2.0)[0]


class BpropInChild(Layer):
    def __init__(self):
        super().__init__()
        self.act = Swish()
        self.child = Activated(self.act)

    def construct(self, x):
        gate, _, is_positive = self.act(x, 2.0)
        return self.child(self.dense(x)) * gate + x * is_positive


class BpropOfWeights(Layer):
    def __init__(self):
        super().__init__()
        self.other = nn.Dense(WIDTH, WIDTH, has_bias=False)

    def construct(self, x):
        return x @ QUANTIZE(self.dense.weight) @ QUANTIZE(self.other.weight) + self.dense.bias


class BpropInLateBranch(BpropInLoop):
    def construct(self, x):
        y = self.act(self.dense(x))
        if x.max() > 5:
            y = y * self.act(x)
        return y


@ms.jit
def quantize_compiled(x):
    return QUANTIZE(x)


class BpropInJit(Layer):
    def construct(self, x):
        return quantize_compiled(self.dense(x)) * quantize_compiled(x) + x


def quantize_anew(x):
    return Quantize()(x)


class BpropCreatedInCall(Layer):
    def construct(self, x):
        return quantize_anew(self.dense(x)) * quantize_anew(x) + x


class QuantizedLoss(nn.Cell):
    def construct(self, outputs, labels):
        return ops.square(QUANTIZE(outputs) * QUANTIZE(outputs + labels) - 1).mean()


class BpropInLoss(Network):
    def __init__(self):
        super().__init__()
        self.loss = QuantizedLoss()


class BpropTwiceInSum(BpropInLoop):
    """MindSpore compiles this correctly, because no gradient reads the outputs."""

    def __init__(self):
        super().__init__()
        self.act = self.other = Quantize()

    def construct(self, x):
        return self.act(self.dense(x)) + x * x / 3 + self.other(x)


class BpropOnceInSum(BpropTwiceInSum):
    def __init__(self):
        super().__init__()
        self.other = Quantize()


class BpropWithSuper(BpropInLoop):
    def __init__(self):
        super().__init__()
        self.act = ClippedQuantize()


# Containers that the forward pass creates. MindSpore renames the parameters of their cells.


class SlicedLayer(Layer):
    def __init__(self):
        super().__init__()
        self.steps = nn.SequentialCell(Layer(), Layer(), nn.ReLU())

    def construct(self, x):
        return self.dense(self.steps[:-1](x))


class Residual(nn.Cell):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def construct(self, x):
        return x + self.inner(x)


class Sliced(Network):
    layer = SlicedLayer

    def construct(self, x):
        for layer in self.layers[1:]:
            x = layer(x)
        x = Residual(self.layers[0])(x)
        return nn.SequentialCell([self.layers[0]])(x)


def make_network(case):
    kind = globals()[case]
    return kind() if issubclass(kind, Network) else Network(kind)


def loss(outputs, labels):
    return ops.square(outputs - labels).mean()


def sums(outputs, labels):
    return (ops.square(outputs - labels).sum(),)


def build(ctx):
    network = make_network(ctx.params["case"])
    dataset = tuple(np.random.default_rng(0).standard_normal((2, 6, WIDTH), np.float32))
    return ctx.Program(
        network=network,
        loss=getattr(network, "loss", loss),
        optimizer=lambda parameters: nn.SGD(parameters, 0.1),
        buffers={item.name: "sum" for item in network.get_parameters() if item.name.endswith("total")},
        dataset=dataset,
        evaluate=ctx.Evaluation(dataset, ("error",), sums) if isinstance(network, Evaluated) else None,
    )
