"""The block executor on an emulated NPU: its kernels, synchronizations, memory and errors."""

import gc
import os
import tempfile
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import numpy as np
import pytest

from service.planning.layouts import choices
from service.settings import ROOT
from tests.cann.node import create_node
from tests.cann.traces import record
from tests.cann.worker import Worker, WorkerError
from tests.numerics.runtime.test_dropout import murmur
from tests.support.messages import pattern
from workers.common.local_spec import checked, read_spec, work_of
from workers.common.storage.checkpoints.index import TensorSpec, build_header
from workers.common.wire.activity import ActivityPage
from workers.compute.device.faults import HARDWARE_FAULT
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.mesh import Mesh

pytestmark = pytest.mark.mindspore
PROGRAM = ROOT / "tests" / "programs" / "device_layers"
WIDTH = 160
RANK = 8
MICRO_BATCHES = 4


def open_page():
    with tempfile.TemporaryDirectory() as folder:
        return ActivityPage(Path(folder) / "phase")


@pytest.fixture(scope="module")
def rank(tmp_path_factory):
    """A process of its own, because a rank patches MindSpore. It computes all but the largest operands."""
    worker = Worker(create_node(tmp_path_factory.mktemp("executor"), shapes_only=True))
    yield worker
    worker.close()


def describe_job(folder, layers=2, width=WIDTH, dtype="bfloat16", params=(), **fields):
    header, _ = build_header({f"matrix{index}": TensorSpec(dtype, (width, width)) for index in range(layers)})
    values = np.random.default_rng(0).normal(0, 0.05, WIDTH * WIDTH).astype(np.float32)
    stored = values.view(np.uint16)[1::2] if dtype == "bfloat16" else values.astype(dtype)
    path = Path(folder, "weights.safetensors")
    path.write_bytes(header + stored.tobytes() * layers)
    os.truncate(path, len(header) + layers * 2 * width * width)  # wider matrices are not computed
    return fields | {"params": {"layers": layers, "width": width, "weights": str(path), **dict(params)}}


def prepare_job(folder, **options):
    from workers.rank.preparation.blocks import BlockPartitioner

    work = work_of(checked(read_spec(PROGRAM, ()) | describe_job(folder, **options), 1), PROGRAM, 0, folder)
    return BlockPartitioner(work, aligned_zeros).prepare(Mesh(work.layout))  # without the cost profile's passes


def train(**options):
    """Train a step, and trace the passes of the next."""
    from tests.support.ranks.one_process import step
    from workers.compute.engine.executor import MicroBatch
    from workers.compute.internals.memory_pool import USED, read_pool

    with tempfile.TemporaryDirectory() as folder:
        prepared = prepare_job(folder, **options)
    engine = prepared.step
    step(prepared, 0, 1, open_page())
    with record() as trace:
        engine.compute(1, (0, MICRO_BATCHES), open_page(), lambda: None)
    gc.collect()
    before = read_pool(USED)
    engine.executor.forward(MicroBatch((0, 0, 0), len(engine.last_batch[0]), engine.last_batch), 0, None)
    by_shape = defaultdict(Counter)
    for call in trace.calls:
        for shape in {tensor.shape for tensor in call.tensors}:
            by_shape[shape][call.name] += 1
    return SimpleNamespace(
        digest=prepared.state.weights_sha256(),
        kernels=trace.kernels,
        compiled_kernels=trace.compiled_kernels,
        synchronizations=trace.synchronizations,
        by_shape=by_shape,
        tape_bytes=read_pool(USED) - before,
    )


@pytest.fixture(scope="module")
def shallow(rank):
    return rank.call(train)


def test_a_stored_weight_reaches_the_matmul_without_a_copy(rank, shallow):
    upcast = rank.call(train, params={"takes_half_weights": False})
    assert shallow.digest == upcast.digest
    assert shallow.by_shape[WIDTH, WIDTH].keys() == {"aclnnMm"}
    assert upcast.tape_bytes - shallow.tape_bytes >= 2 * WIDTH * WIDTH


def test_a_weight_in_another_half_type_is_cast_once_per_pass_and_not_saved(rank, shallow):
    found = rank.call(train, dtype="float16")
    assert found.by_shape[WIDTH, WIDTH]["aclnnCast"] == found.by_shape[WIDTH, WIDTH]["aclnnMm"]
    assert found.tape_bytes == shallow.tape_bytes


def test_synchronizations_do_not_grow_with_depth_or_dropout(rank, shallow):
    deep = rank.call(train, layers=4, params={"dropout": True})
    # The flag, the loss, and the layers' scalar tensors twice. The step ends with a wait for the gradients.
    assert deep.synchronizations == shallow.synchronizations == 4 * MICRO_BATCHES + 1
    assert deep.kernels["aclnnAny"] == MICRO_BATCHES
    assert not deep.compiled_kernels


def test_all_gradients_are_accumulated_by_one_addition(shallow):
    kernels = shallow.by_shape[(2 * 2 * RANK * WIDTH,)]
    assert kernels == {"aclnnCat": MICRO_BATCHES, "aclnnInplaceAdd": MICRO_BATCHES - 1}
    assert "aclnnAdd" not in shallow.by_shape[WIDTH, RANK]


def test_compiled_blocks_keep_the_counts_and_recomputation_keeps_the_weights(rank, shallow):
    options = {"execution": "blocks", "params": {"dropout": True}}
    compiled = rank.call(train, **options)
    assert compiled.synchronizations == shallow.synchronizations
    assert compiled.by_shape[WIDTH, WIDTH].keys() == {"aclnnMm"}
    assert compiled.compiled_kernels.keys() == {"AddN", "Assign", "TensorMove"}  # MindSpore's compiler inserts these
    assert rank.call(train, recompute="all", **options).digest == compiled.digest


def test_a_write_to_a_frozen_weight_is_named(rank):
    with pytest.raises(WorkerError, match=pattern("refused_forward_changes", names="1.gain")):
        rank.call(train, params={"writes": True})


def draw_words(key):
    from workers.compute.device.arrays import fill, select_transfer_mode, upload, view_tensor
    from workers.compute.rng.dropout import Hashing

    select_transfer_mode()
    generator = Hashing(0)
    generator.key.assign_value(generator.key + 0)  # onto the device
    fill(view_tensor(generator.key), key)
    upload(np.zeros(1))  # pins the staging buffer
    return generator.words((5000,)).asnumpy()


def test_random_words_are_those_of_murmur_hash(rank):
    assert rank.call(draw_words, -77).tobytes() == murmur(-77, 5000).tobytes()


def score_device_outputs(logits):
    import mindspore as ms

    from workers.compute.device.arrays import select_transfer_mode, upload
    from workers.compute.engine.host_metrics import compute_metrics, read_outputs
    from workers.data.evaluation_outputs import BatchOutputs
    from workers.program import Evaluation

    select_transfer_mode()
    upload(np.zeros(1))  # pins the staging buffer
    transposed = (ms.Tensor(logits.T.copy()) + 0).to(ms.bfloat16).T
    outputs = read_outputs([transposed, transposed[:0]])
    evaluation = Evaluation(None, metrics={"accuracy": ms.train.Accuracy().set_indexes([0, 2])})
    batch = BatchOutputs(0, "", 3, outputs, np.int32([1, 0, 1]), None)
    return outputs, compute_metrics(evaluation, [batch], 0, lambda: None)


def test_metrics_receive_strided_bfloat16_outputs_from_the_device(rank):
    logits = np.float32([[0.5, 1], [2, -3], [1.5, 0]])
    (received, empty), results = rank.call(score_device_outputs, logits)
    assert (received.dtype, received.tolist(), empty.shape) == (np.float32, logits.tolist(), (0, 2))
    assert results == [{"accuracy": 2 / 3}]


def measure_memory(**options):
    from tests.support.ranks.one_process import step
    from workers.rank.preparation.block_costs import profile_blocks

    gc.collect()
    with tempfile.TemporaryDirectory() as folder, patch.multiple(profile_blocks.__module__, MAX_RUNS=1):
        prepared = prepare_job(folder, **options)
        step(prepared, 0, 1, open_page())
        peak = prepared.step.read_peak_device_memory()
        profile = profile_blocks(prepared.partitioner.program, prepared.partitioner.memory)
    return peak, choices(msgspec.structs.replace(profile, copied=1e9), 1)[0]


def test_the_plan_predicts_the_peak_with_recomputation(rank):
    batch = {"shards": 2, "shard_batch": 256}
    peak, planned = rank.call(measure_memory, layers=8, width=4096, recompute="all", **batch)
    assert planned.needs.weights == pytest.approx(8 * 2 * 4096**2, rel=0.02)
    assert planned.needs.weights + 8 * 256 * 4096 * 4 < peak < 1.3 * planned.needs.weights
    assert planned.memory == pytest.approx(peak, rel=0.1)


def run_startup_checks():
    """Return the error of each check that has a fallback, or that would name another cause."""
    from workers.compute.device import arithmetic, arrays, downloads
    from workers.compute.device.npu import Ascend
    from workers.compute.internals.autograd import check_autograd

    checks = (
        partial(arrays._drain, arrays._open_pinned_buffer(), []),  # must not return stale values
        partial(arrays.wait_for, None),
        check_autograd,
        Ascend().require_bf16,
        arithmetic.rounds_like_host.__wrapped__,
        partial(arrays._can_write_slices.__wrapped__, False),
        downloads.open_copy_stream.__wrapped__,  # must not abort in the destructor of an event
    )
    errors = []
    for check in checks:
        try:
            errors.append(f"{check} returned {check()}")
        except RuntimeError as error:
            errors.append(str(error))
    return errors


def test_waits_and_startup_checks_report_a_lost_device(rank):
    rank.call(draw_words, 0)  # opens the device
    rank.node.inject("lost")
    try:
        errors = rank.call(run_startup_checks)
    finally:
        rank.node.repair()
        rank.close()
    assert [error for error in errors if not HARDWARE_FAULT.search(error)] == []
