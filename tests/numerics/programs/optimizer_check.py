"""Compares each rank's optimizer with plain MindSpore on given gradients. All ranks are built in one process."""

import gc
import tempfile
import zlib
from contextlib import contextmanager, nullcontext
from functools import cache
from pathlib import Path
from unittest.mock import patch

import mindspore as ms
import msgspec
import numpy as np
import pytest
from mindspore import Parameter, Tensor, nn

from service.settings import ROOT
from tests.numerics.support_matrix.optimizers import OPTIMIZERS, SCHEDULES
from tests.support.ranks import one_process
from workers.common.errors import ProgramError
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.messages.reason import Reason, kinds_in
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Layout
from workers.compute.device.runtime import choose_device
from workers.compute.internals.runtime import dispatch_inline
from workers.compute.loading.context import load
from workers.compute.optimizers.adamw import AdamW
from workers.compute.tensor_parallel.sliced_layers import get_slice_info
from workers.numerics.optimizer_state import map_stored_tensors
from workers.rank.preparation import prepare
from workers.rank.profiling.cost_profile import survey

FOLDER = ROOT / "tests" / "programs" / "optimizers"
DEFAULTS = {"network": "plain", "trains": ""}
STEPS = 3


@cache
def load_program():
    choose_device(1, pins_threads=True)
    program = load("program:build", FOLDER).__globals__
    program["FACTORIES"].update(OPTIMIZERS | SCHEDULES)
    gc.freeze()  # MindSpore collects garbage before each compilation
    return program


def make_work(params, storage, **changes):
    load_program()
    work = work_of(checked(read_spec(FOLDER), 1), FOLDER, 0, storage)
    return msgspec.structs.replace(work, params=DEFAULTS | params, **changes)


def make_plain(params):
    program = load_program()
    network = program["make_network"](DEFAULTS | params)
    return network, program["make_optimizer"](params["optimizer"], network, network.trainable_params())


def make_gradient(name, shape, step):
    return np.random.default_rng([zlib.crc32(name.encode()), step]).standard_normal(shape, np.float32)


def take_slice(whole, parameter):
    info = get_slice_info(parameter)
    return whole if info is None else whole.take(info.offset + np.arange(parameter.shape[info.axis]), info.axis)


def compare_updates(params, layout):
    """Return the refusal, or the state of all ranks after asserting that the weights are plain MindSpore's."""
    with tempfile.TemporaryDirectory() as storage:
        works = [
            make_work(params, storage, layout=Layout(**layout), mesh_position=mesh_position)
            for mesh_position in range(Layout(**layout).ranks)
        ]
        try:
            models = [prepare(work).step.model for work in works]
        except ProgramError as error:
            return Reason.from_error(error)
    network, optimizer = make_plain(params)
    for step in range(STEPS):
        optimizer(tuple(Tensor(make_gradient(item.name, item.shape, step)) for item in optimizer.parameters))
    expected = {item.name: item.asnumpy() for item in network.get_parameters()}
    state = {}
    for model in models:
        apply_gradients(model)
        for name in model.views.keys() - model.others:
            assert np.array_equal(state.setdefault(name, model.views[name].copy()), model.views[name]), name
    for item in (item for model in models for item in model.program.network.get_parameters()):
        whole = expected[(get_slice_info(item) or item).name]
        np.testing.assert_allclose(state[item.name], take_slice(whole, item), rtol=1e-5, atol=1e-6, err_msg=item.name)
    return {name: value.tobytes() for name, value in state.items()}


def apply_gradients(model):
    for step in range(STEPS):
        for item in model.weights:
            whole = get_slice_info(item) or item
            gradient = make_gradient(whole.name, whole.shape, step)
            model.slots[item.name].view(model.reduced)[...] = take_slice(gradient, item)
        model.apply()
    model.transfer.bind()


def train_plain(params, steps):
    """Return the loss of each step in plain MindSpore."""
    network, optimizer = make_plain(params)
    step = nn.TrainOneStepCell(nn.WithLossCell(network, nn.MSELoss()), optimizer).set_train()
    return [float(step(Tensor(load_program()["X"]), Tensor(load_program()["Y"]))) for _ in range(steps)]


def resume_released(optimizer):
    """Restore the state that release 6bc8056 had after two steps with ctx.slice; return both losses of step 4."""
    with np.load(ROOT / "tests" / "migrations" / "6bc8056" / f"optimizer_{optimizer}.npz") as file:
        stored = dict(file)
    released = float(stored.pop("loss"))
    with tempfile.TemporaryDirectory() as storage:
        prepared = prepare(make_work({"optimizer": optimizer, "network": "sliced"}, storage))
        targets, ignored = map_stored_tensors({name: value.shape for name, value in stored.items()}, prepared.state)
        assert targets.keys() == stored.keys() - ignored
        for name, target in targets.items():
            target[...] = stored[name]
        if (joined := prepared.state.arrays.get("optimizer/moment.2.weight")) is not None:
            assert np.array_equal(joined[:, :9], stored["optimizer/moment.2.weight.0"][:, :9])
        page = ActivityPage(Path(storage) / "phase")
        return [one_process.step(prepared, index, 1, page) for index in (2, 3)][-1], released


@contextmanager
def pynative_mode():
    load_program()
    ms.set_context(mode=ms.PYNATIVE_MODE)
    ms.runtime.launch_blocking()
    dispatch_inline()
    try:
        yield
    finally:
        ms.set_context(mode=ms.GRAPH_MODE)


def compare_adamw(is_eager, has_groups):
    """The large eps shows where it is added. The first shape has two chunks and a remainder."""
    load_program()
    shapes = {"weight": (513, 515), "gamma": (5,), "scalar": ()}
    rates = [0.1, 0.0, 0.05, 0.2]
    parameters = [Parameter(Tensor(make_gradient(name, shape, 9)), name) for name, shape in shapes.items()]
    groups = [
        {"params": parameters[2:], "weight_decay": nn.ExponentialDecayLR(0.4, 0.5, 1)},
        {"params": parameters[1:2], "weight_decay": 0.0, "lr": 0.25},
        {"params": parameters[:1]},
    ]
    with pynative_mode() if is_eager else nullcontext():
        optimizer = AdamW(groups if has_groups else parameters, rates, (0.8, 0.999), 0.1, 0.3)
        for step in range(len(rates)):
            optimizer(tuple(Tensor(make_gradient(item.name, item.shape, step)) for item in optimizer.parameters))
    for item in parameters:
        weight = make_gradient(item.name, item.shape, 9).astype(np.float64)
        mean = 0
        square = 0
        for step, default in enumerate(rates):
            overrides = {"gamma": (0.25, 0), "scalar": (default, 0.4 * 0.5**step)} if has_groups else {}
            rate, decay = overrides.get(item.name, (default, 0.3))
            gradient = make_gradient(item.name, item.shape, step).astype(np.float64)
            mean = 0.8 * mean + 0.2 * gradient
            square = 0.999 * square + 0.001 * gradient**2
            direction = mean / (1 - 0.8 ** (step + 1)) / (np.sqrt(square / (1 - 0.999 ** (step + 1))) + 0.1)
            weight = weight - rate * (direction + decay * weight)
        np.testing.assert_allclose(item.asnumpy(), weight, rtol=0, atol=5e-6, err_msg=item.name)


def refuse_adamw(dtype, arguments):
    load_program()
    with pytest.raises(ProgramError) as caught:
        AdamW([Parameter(np.ones(3, dtype), "weight")], **arguments)
    return kinds_in(Reason.from_error(caught.value))


def profile(params):
    """Return a profile from the fewest timing rounds. The set of layouts does not depend on the times."""
    with tempfile.TemporaryDirectory() as storage, patch.multiple(survey.__module__, TIMING_SECONDS=0):
        return survey(make_work(params, storage))


def list_stock_optimizers():
    return [name for name in OPTIMIZERS | SCHEDULES if name not in ("LARS", "Lamb")]  # these have no CPU kernels
