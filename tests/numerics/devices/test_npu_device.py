"""The NPU's contract, copies, optimizer step and checkpoints, with MindSpore's Ascend plugin on the CANN emulator."""

from itertools import pairwise

import numpy as np
import pytest

from service.settings import ROOT
from tests.cann.node import VERSION, create_node
from tests.cann.traces import Trace
from tests.cann.worker import Worker
from tests.numerics.devices import npu_device
from tests.support.ranks.runs import resume_training, train
from workers.common.wire.protocol import THREAD_POOL

pytestmark = pytest.mark.mindspore
DENSE = ROOT / "tests" / "programs" / "dense"
SMALL = 1000
MEBIBYTE = 1 << 18
"""In float32 elements."""
RATES = [0.0, 0.1, 0.05]
DECAY = 0.1
WIDTH = 256
MATRIX_BYTES = 4 * WIDTH**2
STEPS = 6
JOB = {"params": {"layers": 4, "frozen": 2, "width": WIDTH}, "steps": STEPS, "checkpoint": {"every_steps": 2}}
TRAINED_TENSORS = 4


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    """A process of its own, because selecting the device changes MindSpore's global state."""
    worker = Worker(create_node(tmp_path_factory.mktemp("npu")), target="")
    yield worker, worker.call(npu_device.select_npu)
    worker.close()


@pytest.fixture
def rank(started):
    return started[0]


def test_contract(started):
    _, device = started
    assert device == {
        "class": {"device": "NPU Ascend910B2", "cann": VERSION, THREAD_POOL: "NPU"},
        "memory": 64 << 30,
        "faults": [],
        "deterministic": ["OFF", "ON"],
        "findings": {"accumulation": True, "overlap": True},
    }


def test_a_graph_may_branch_on_a_tensor_with_one_thread(rank):
    assert rank.call(npu_device.run_both_branches) == [16, 9]


def test_small_uploads_do_not_wait(rank):
    values, waits = rank.call(npu_device.upload_from_one_array, 20, SMALL)
    assert values == [*range(20)]
    assert waits <= 1, "only if the pinned buffer has just become full"


def test_uploads_wait_before_they_reuse_pinned_memory(rank):
    values, waits = rank.call(npu_device.upload_from_one_array, 10, MEBIBYTE)
    assert values == [*range(10)]
    assert waits in (2, 3), "20 MiB pass through a buffer of 8 MiB"


def test_large_uploads_end_before_they_return(rank):
    assert rank.call(npu_device.upload_from_one_array, 2, 5 * MEBIBYTE)[0] == [0, 1]


@pytest.mark.parametrize("uses_side_stream", [False, True])
@pytest.mark.parametrize(("count", "size", "most_waits"), [(20, SMALL, 1), (10, MEBIBYTE, 2), (2, 5 * MEBIBYTE, 3)])
def test_downloads_share_their_waits(rank, uses_side_stream, count, size, most_waits):
    values, waits = rank.call(npu_device.download_sums, count, size, uses_side_stream=uses_side_stream)
    assert values == [*range(count)]
    assert waits <= most_waits


def apply_adamw(weight, gradients):
    """PyTorch's algorithm in float64."""
    weight = weight.astype(np.float64)
    mean = 0.0
    square = 0.0
    for step, (rate, gradient) in enumerate(zip(RATES, gradients, strict=True), 1):
        mean = 0.9 * mean + 0.1 * gradient
        square = 0.999 * square + 0.001 * gradient**2
        change = mean / (1 - 0.9**step) / (np.sqrt(square / (1 - 0.999**step)) + 1e-8)
        weight = weight * (1 - rate * DECAY) - rate * change
    return weight


def train_and_compare(rank, shapes, **options):
    rng = np.random.default_rng(0)
    weights, *steps = ([np.array(rng.standard_normal(shape), np.float32) for shape in shapes] for _ in range(4))
    found, *others = rank.call(npu_device.train_with_adamw, weights, steps, RATES, DECAY, **options)
    for index, weight in enumerate(weights):
        expected = apply_adamw(weight, [step[index].astype(np.float64) / 2 for step in steps])
        np.testing.assert_allclose(found[index], expected, rtol=0, atol=1e-5)
    return others


def test_adamw_takes_one_kernel_per_tensor_and_one_wait(rank):
    shapes = [(), (5,), *[(8, 33), (33, 8)] * 10]
    assert train_and_compare(rank, shapes) == ["fused", {"aclnnApplyAdamWV2": len(shapes), "aclnnMul": 1}, 1]


def test_adamw_downloads_few_rates_of_a_long_schedule(rank):
    counters = [0, 1, 100_000, 100_001, 249_998, 249_999, 7]
    rates, sizes, waits = zip(*rank.call(npu_device.step_with_long_schedule, 250_000, counters), strict=True)
    assert rates == pytest.approx(counters, rel=1e-6)
    assert max(sizes) < 1000
    assert waits[1::2] == (1, 1, 1), "only a jump of the step count, as after a restore, needs a second wait"


def test_adamw_does_not_use_a_fused_kernel_that_differs(rank):
    choice, kernels, _ = train_and_compare(rank, [(5,), (8, 33)], is_broken=True)
    assert choice == "portable"
    assert "aclnnApplyAdamWV2" not in kernels


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """The spec, the folder, the result and the traces of a job with two ranks."""
    folder = tmp_path_factory.mktemp("job")
    node = create_node(folder)
    spec = JOB | {"resources": {"npu": 1}, "environment": node.variables}
    run = train(DENSE, 2, folder / "scratch", **spec)
    return spec, folder / "scratch", run, node.read_traces()


def split_at_updates(trace):
    """Return what follows each update but the last: its checkpoint, if any, and the next step's passes."""
    kernels = [index for index, event in enumerate(trace.events) if event.call and "AdamW" in event.call.name]
    ends = kernels[::-TRAINED_TENSORS][:STEPS][::-1]
    return [Trace(trace.events[begin:end]) for begin, end in pairwise(ends)]


def test_a_checkpoint_downloads_each_ranks_share_of_the_trained_state(job):
    *_, traces = job
    assert len(traces) == 2
    for trace in traces:
        _, first, none, second, _ = (each.downloaded_bytes for each in split_at_updates(trace))
        # Of two trained matrices with two moments each, a rank saves half. The first time, it also reads a frozen
        # one twice: for the checksum that shows whether it is stored, and to store it.
        assert (first - none) / MATRIX_BYTES == pytest.approx(5, abs=0.05)
        assert (second - none) / MATRIX_BYTES == pytest.approx(3, abs=0.05)


def test_a_sharded_optimizer_resumes_to_the_same_hash_without_reading_frozen_weights(job):
    spec, scratch, run, _ = job
    files = list(scratch.glob("storage/jobs/*/frozen/*"))
    intact = [file.read_bytes() for file in files]
    assert len(files) == 2
    for file in files:
        file.write_bytes(bytes(file.stat().st_size))
    reports = resume_training(DENSE, 2, scratch, 2, layout={"optimizer": 2}, **spec)
    assert [(report.restored.step, report.numeric_class["adamw"]) for report in reports] == [(2, "fused")] * 2
    assert {report.result.weights_sha256 for report in reports} == {run.result.weights_sha256}
    assert [file.read_bytes() for file in files] == intact, "the next checkpoint has repaired them"
