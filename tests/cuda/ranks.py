"""Functions that run in a process with MindSpore's GPU plugin; see test_plugin.py."""

import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, ops

from tests.support.ranks.one_process import evaluated, step
from workers.common.errors import UnfitNode
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.wire.activity import ActivityPage
from workers.compute.blocks import construction
from workers.compute.device import arithmetic, arrays
from workers.compute.device.runtime import choose_device, get_device, set_mode
from workers.compute.device.transfer import configure_transfer, write
from workers.compute.internals.autograd import check_autograd
from workers.rank.preparation import blocks, prepare


def select_gpu():
    """Return the numeric class, and the device's memory."""
    entries = choose_device(1, kind="gpu")
    ms.runtime.launch_blocking()  # an error then comes from the operator that has caused it
    return dict(entries), get_device("gpu").read_memory()


def copy_there_and_back(values):
    """Return the values after an upload and a copy on the device, and after a write to a parameter on the host."""
    set_mode("eager")
    configure_transfer()
    parameter = Parameter(Tensor(np.zeros_like(values)), "on the host")
    write(parameter, values)
    return arrays.to_host(arrays.upload(values).copy()), parameter.asnumpy()


def run_ascend_operator():
    set_mode("eager")
    ones = Tensor(np.ones((2, 2), np.float32))
    ops.rms_norm(ones, ones[0])[0].asnumpy()


def _run_self_test():
    with suppress(UnfitNode):  # the operators have run, and the gradient is wrong
        check_autograd()


def _run_comparison(compute, expected):
    """Assume what an IEEE device would give, so that a rank takes the path that it takes on hardware."""
    try:
        arrays.to_host(compute())
    except (RuntimeError, TypeError):
        return False
    return True


def run_step(program, fields):
    """Start a rank, and run its probe, a step and an evaluation. Return the initial weights."""
    sys.modules.pop("program", None)  # that of the previous call
    with (
        tempfile.TemporaryDirectory() as scratch,
        patch.object(construction, "check_autograd", _run_self_test),
        patch.object(arithmetic, "_reproduces", _run_comparison),
        patch.object(blocks, "store_cost_profile"),  # it repeats the same operators for seconds
        np.errstate(all="ignore"),
    ):
        spec = checked(read_spec(program) | fields | {"resources": {"gpu": 1}}, 1)
        page = ActivityPage(Path(scratch, "phase"))
        prepared = prepare(work_of(spec, program, 0, scratch))
        weights = {name: prepared.state.read(name) for name in prepared.state.weights}
        prepared.probe(page)
        step(prepared, 0, 1, page)
        evaluated(prepared, 1)
    return weights
