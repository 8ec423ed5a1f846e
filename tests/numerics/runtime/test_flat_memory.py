"""A rank's memory does not grow with the number of steps or generations."""

import subprocess
import sys

import numpy as np
import pytest

from service.settings import ROOT
from tests.numerics.training.test_regroup import TINY, crew
from tests.support.ranks.runs import SPREAD, WRAPPED, train_wrapped

pytestmark = [pytest.mark.mindspore]
endurance = pytest.mark.endurance
MAX_RSS_GROWTH = 2 << 20
"""Bytes. This allows for heap fragmentation, and for the window of step times."""
HUGE_PAGE = 2 << 20
"""RSS can jump by this much at once."""


@pytest.mark.parametrize(
    ("execution", "steps", "layout"),
    [
        ("blocks", 150, {}),
        pytest.param("blocks", 5000, {}, marks=endurance),
        pytest.param("blocks", 5000, {"stages": 2}, marks=endurance),
        pytest.param("eager", 5000, {}, marks=endurance),
    ],
    ids=["short", "long", "pipeline", "eager"],
)
def test_memory_is_flat(tmp_path, execution, steps, layout):
    ranks = layout.get("stages", 1)
    every = steps // 10
    spec = {"execution": execution, "layout": layout, "shards": ranks, "epochs": None, "steps": steps}
    train_wrapped(SPREAD, ranks, tmp_path, wrap={"record_memory": every}, checkpoint={"every_steps": every}, **spec)
    assert_flat(tmp_path, ranks)


def test_regroups_leak_no_memory_or_files(tmp_path):
    generations = 40
    params = {"path": str(TINY / "program.py"), "record_memory": generations // 10, "awaits_plans": True}
    params |= {"width": 8192, "learning_rate": 0.001}  # for shared memory
    spec = {"execution": "eager", "epochs": None, "steps": generations, "pace_ms": 0, "params": params}
    with crew(tmp_path, 2, 0, WRAPPED, **spec) as made:
        while made.generation < generations:
            made.go(made.members)
        made.result()
    assert_flat(tmp_path, 2)


def assert_flat(folder, ranks):
    for rank in range(ranks):
        samples = np.loadtxt(folder / f"rank-{rank}" / "memory.txt", dtype=np.int64)
        assert len(samples) == 10
        # The first samples include warmup. The minimum ignores a checkpoint in progress.
        rss, allocations, files = samples[-2:].min(axis=0) - samples[2:4].min(axis=0)
        assert rss < MAX_RSS_GROWTH + HUGE_PAGE, samples
        assert allocations < 6000, samples  # the interpreter's attribute cache alone keeps up to 4,096 strings
        assert files <= 0, samples


EAGER_PASSES = """
import ctypes
ctypes.CDLL(None).prctl(41, *map(ctypes.c_ulong, (1, 0, 0, 0)))  # PR_SET_THP_DISABLE: RSS grows by single pages
import gc
import numpy as np
import psutil
from mindspore import ops
from workers.compute.blocks.differentiation import running_eagerly, backpropagate, clear_shape_cache
from workers.compute.internals import autograd
from workers.compute.blocks.tape import Variable
from workers.compute.device.runtime import choose_device, set_mode

choose_device(1)
set_mode("eager")
loss, rng = ops.SparseSoftmaxCrossEntropyWithLogits(), np.random.default_rng(0)
gc.disable()  # a collection would stop tracking the leaked tuples
for _ in range(2):
    for _ in range(200):
        logits = Variable(rng.random((16, 16), np.float32), True).make_leaf()
        labels = Variable(rng.integers(0, 16, 16, np.int32), False).make_leaf()
        with running_eagerly(records=True):
            output = loss(autograd.Alias.apply(logits), labels)
        backpropagate([(output, np.ones((), np.float32))], [logits], keeps_tape=True)
    for _ in range(40):
        for _ in range(100):
            ops.tril(ops.matmul(logits, logits)).sum(0)
        clear_shape_cache()
    print(psutil.Process().memory_info().rss, sum(type(item) is tuple for item in gc.get_objects(0)))
"""


def test_eager_passes_leak_no_kernels_tuples_shapes_or_scalar_arguments():
    output = subprocess.check_output([sys.executable, "-c", EAGER_PASSES], cwd=ROOT, text=True)
    before, after = np.loadtxt(output.splitlines()[-2:])
    rss, tuples = after - before
    assert rss < MAX_RSS_GROWTH
    assert tuples < 100
