"""Checks of the optimizers of `blocks` and `eager` execution. test_optimizers.py runs them in a MindSpore process."""

import re
import secrets
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
from mindspore import Parameter, ParameterTuple, Tensor, nn, ops
from mindspore.nn.utils import no_init_parameters

from tests.numerics.programs.optimizer_check import (
    DEFAULTS,
    STEPS,
    load_program,
    make_gradient,
    make_plain,
    pynative_mode,
)
from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kinds_in
from workers.common.wire.protocol import Layout
from workers.compute.optimizers import search
from workers.compute.optimizers.adamw import AdamW
from workers.compute.optimizers.eager.probe import probe_optimizer, time_update
from workers.compute.optimizers.eager.sharder import OptimizerSharder
from workers.compute.optimizers.memory import bind, unbind
from workers.compute.optimizers.unsharded import UnshardedNetwork
from workers.numerics.mesh import Mesh
from workers.program import Program

Base = load_program()["Base"]
FACTORIES = load_program()["FACTORIES"]


class Anchored(Base):
    """Creates its state in several ways."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.anchors = self.parameters.clone("anchor")
        self.ones = ParameterTuple(Parameter(ops.ones_like(item), f"{item.name}_one") for item in self.parameters)

    def change(self, index, weight, gradient):
        return gradient * self.ones[index] + weight - self.anchors[index]


class Pruned(Base):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.masks = [(item.abs() > 0.3).float() for item in self.parameters]

    def change(self, index, weight, gradient):
        return gradient * self.masks[index]


class TorchStyle(Base):
    def construct(self, gradients):
        for index, gradient in enumerate(gradients):
            weight = self.parameters[index]
            weight -= 0.03 * self.moments[index].mul_(0.5).add_(gradient)
        return True


class Uncompilable(Base):
    """Computes what Base does."""

    def construct(self, gradients):
        for weight, moment, gradient in zip(self.parameters, self.moments, gradients, strict=True):
            try:
                moment.set_data(Tensor(0.5 * moment.asnumpy() + gradient.asnumpy()))
            finally:
                weight.set_data(weight - 0.03 * moment)


class Faulty(Base):
    """Calls `fault` from its second step on, which the probe does not reach."""

    def __init__(self, fault, parameters):
        super().__init__(parameters)
        self.fault = fault
        self.count = 0
        self.listed = [Parameter(Tensor(0.0), "listed")]
        self.tensor = Tensor(0.0)
        self.rng = np.random.default_rng(0)

    def change_all(self, gradients):
        if self.global_step > 1:
            self.fault(self)
        return gradients


class Entropy(Base):
    def change(self, index, weight, gradient):
        return gradient * secrets.randbits(24)


def set_flags_by_position(parameters):
    optimizer = nn.Momentum(parameters, 0.03, 0.9, weight_decay=0.5)
    optimizer.decay_flags = tuple(index == 0 for index in range(len(optimizer.parameters)))
    return optimizer


class RateFromWeight(nn.learning_rate_schedule.LearningRateSchedule):
    def __init__(self, weight):
        super().__init__()
        self.weights = [weight]

    def construct(self, step):
        return self.weights[0].abs().mean()


HISTORY = []
FAULTS = {
    "counter": lambda self: setattr(self, "count", self.count + 1),
    "global": lambda self: HISTORY.append(1),
    "listed": lambda self: ops.assign_add(self.listed[0], Tensor(1.0)),
    "tensor": lambda self: self.tensor.add_(1.0),
    "generator": lambda self: self.rng.random(),
    "replaced": lambda self: setattr(self.moments[0], "data", self.moments[0] * 2),
    "numpy": lambda self: np.random.rand(),
    "operator": lambda self: ops.RandomShuffle()(self.moments[0]),
}
FACTORIES |= {item.__name__: item for item in (Base, Anchored, Pruned, TorchStyle, Uncompilable, Entropy, AdamW)}
FACTORIES |= {name: partial(Faulty, fault) for name, fault in FAULTS.items()}
FACTORIES["flags"] = set_flags_by_position
FACTORIES["rate from weight"] = lambda parameters: nn.Adam(parameters, RateFromWeight(parameters[0]))
FACTORIES["one rate"] = lambda parameters: AdamW(parameters, [0.03])


def make_sharder(name, network=None, on_gradients=None, ema_decay=None):
    network = network or load_program()["make_network"](DEFAULTS)
    optimizer = partial(load_program()["make_optimizer"], name, network)
    program = Program(network, optimizer, (), on_gradients=on_gradients, ema_decay=ema_decay)
    return OptimizerSharder(program, UnshardedNetwork(program)), list(network.get_parameters())


def run_steps(own, steps):
    """Return views of the state, taken before the steps."""
    views = {item.name: item.asnumpy() for item in own.optimizer.get_parameters()}
    for step in steps:
        own.graph(*(Tensor(make_gradient(item.name, item.shape, step)) for item in own.updated))
    for item in own.optimizer.get_parameters():
        np.testing.assert_array_equal(views[item.name], item.asnumpy(), f"{item.name} was not updated in place")
    assert all(np.shares_memory(views[item.name], item.asnumpy()) for item in own.optimizer.get_parameters())
    return views


def train_stages(name, stages):
    """Return the state of all stages, each of which has NaN for the weights of the others, and the probe's digest."""
    state = {}
    digests = set()
    for stage in range(stages):
        sharder, weights = make_sharder(name)
        begin, end = (index * len(weights) // stages for index in (stage, stage + 1))
        for item in (*weights[:begin], *weights[end:]):
            bind(item, np.full(item.shape, np.nan, np.float32))
        own = sharder.shard(Mesh(Layout(stages=stages), stage), weights[begin:end])
        digests.add(probe_optimizer(sharder, lambda: None))
        state |= run_steps(own, range(STEPS))
    return state, digests


def compare_stages(name, stages, reference=None):
    """Assert that the stages match one rank bitwise, and match compiled MindSpore. Return whether they compiled."""
    with pynative_mode(), patch.object(search, "compile_update", wraps=search.compile_update) as compile_update:
        state, digests = train_stages(name, 1)
        np.testing.assert_equal(train_stages(name, stages), (state, digests))
    _, optimizer = make_plain({"optimizer": reference or name})
    for step in range(STEPS):
        optimizer(tuple(Tensor(make_gradient(item.name, item.shape, step)) for item in optimizer.parameters))
    for item in optimizer.parameters:
        np.testing.assert_allclose(state[item.name], item.asnumpy(), rtol=1e-5, atol=1e-6, err_msg=name)
    return compile_update.called


@pynative_mode()
def find_refusal(name, stages):
    try:
        train_stages(name, stages)
    except ProgramError as error:
        return kinds_in(Reason.from_error(error))
    return set()


@pynative_mode()
def time_optimizer(name):
    return time_update(make_sharder(name)[0])


@pynative_mode()
def change_layout(name):
    """Move from weights 0-3 to weights 2-5, with a step of the old optimizer in between."""
    expected, _ = train_stages(name, 1)
    sharder, weights = make_sharder(name)
    peer, peer_weights = make_sharder(name)
    mesh = Mesh(Layout(stages=2))
    old = sharder.shard(mesh, weights[:4])
    run_steps(old, [0])
    new = sharder.shard(mesh, weights[2:], old)
    before = run_steps(old, [1])
    after = run_steps(new, [])
    sent = run_steps(peer.shard(mesh, peer_weights[4:]), [0, 1])
    assert all(np.shares_memory(before[key], after[key]) for key in before.keys() & after.keys())
    for key in after.keys() - before.keys():
        assert key in sharder.trained or not after[key].any(), key
        after[key][...] = sent[key]
    sharder.release_except(new)
    assert not any(item.asnumpy().any() for item in sharder.search.list_state(old.optimizer))
    np.testing.assert_equal(run_steps(new, [2]), {key: expected[key] for key in after})


def read_megabytes(field):
    return int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1]) >> 10


@pynative_mode()
def measure_memory(name, ema_decay):
    """Return the peak growth in MB for a rank that holds 16 of 384 MB of weights, and the state per weight byte."""
    with no_init_parameters():
        network = nn.SequentialCell([nn.Dense(2048, 2048, has_bias=False) for _ in range(24)])
    for item in network.get_parameters():
        unbind(item)
    Path("/proc/self/clear_refs").write_text("5")
    before = read_megabytes("VmRSS")
    sharder, weights = make_sharder(name, network, ema_decay=ema_decay)
    sharder.release_except(sharder.shard(Mesh(Layout(stages=24)), weights[:1]))
    return read_megabytes("VmHWM") - before, {sharder.state_bytes[item.name] / item.nbytes for item in weights}
