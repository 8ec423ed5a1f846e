"""Kernels, memory and transfers of published models' shapes on the emulator, and many kills and rescales with HCCL."""

from functools import partial

import pytest

from benchmarks.emulated.counts import count_kernels, measure
from benchmarks.emulated.models import QWEN3, QWEN3_32B
from benchmarks.emulated.training import DEVICE_BYTES, MICRO_BATCHES, STEPS, Run, train
from benchmarks.recipe_jobs import LORA_RANK
from benchmarks.studies.npu import FULL, LENGTH, NODE_RANKS, RECOMPUTED, SMALL_VOCABULARY
from service.planning.layouts import choices
from tests.numerics.devices.hccl_faults import run_kills, run_rescales

pytestmark = [pytest.mark.mindspore, pytest.mark.endurance]
TWO_LAYERS = QWEN3.change(num_hidden_layers=2, vocab_size=SMALL_VOCABULARY)
MAX_HOST_BYTES = 1e6
MAX_RING_RATIO = 1.1


def count_host_bytes(run: Run) -> int:
    """Return the most bytes that a rank copies to and from the host in a step."""
    return max(step.uploaded_bytes + step.downloaded_bytes for step in run.steps)


def count_sent_bytes(run: Run) -> int:
    """Return the bytes that all ranks send in a step."""
    return sum(step.sent_bytes.total() for step in run.steps)


def count_ring_bytes(run: Run) -> float:
    """Return what ring collectives would send in a step. Each all-gather or reduce-scatter sends n - 1 copies."""
    layout = run.spec.layout
    config = run.model.config
    micro_batches = run.spec.micro_batch_count
    activations = LENGTH * config["hidden_size"] * micro_batches
    if layout.tensor > 1:  # two bf16 sums per layer and pass, and in fp32 the gradient of the loss and the embedding
        return 2 * (layout.tensor - 1) * activations * (4 * 2 * run.model.layers + 2 * 4)
    parameters = run.model.weight_bytes / 2
    copies = len(run.traces) // layout.network
    all_reduce = 2 * (copies - 1) * 4 * parameters
    boundaries = 2 * (layout.stages - 1) * 4 * activations
    gathers = 3 * (layout.weights - 1) * 2 * parameters * MICRO_BATCHES * copies
    return all_reduce + boundaries + gathers


def test_qwen3_8b_has_few_kernels_and_waits_and_the_planned_memory():
    run = train(QWEN3, LENGTH, recompute="all")
    [step] = run.steps
    assert count_kernels(run) <= 115 * QWEN3.layers
    assert run.micro_batch.synchronizations <= 6
    assert not step.compiled_kernels
    assert step.flops["bfloat16"] >= 0.99 * step.flops.total()
    assert run.peak_bytes <= 1.3 * QWEN3.weight_bytes
    assert choices(run.survey, 1)[0].memory == pytest.approx(run.peak_bytes, rel=0.1)


@pytest.mark.timeout(3600)
def test_all_weights_of_qwen3_8b_train_on_one_node():
    run = train(QWEN3, LENGTH, NODE_RANKS, params=FULL, layout={"weights": NODE_RANKS}, recompute=RECOMPUTED)
    assert run.peak_bytes <= DEVICE_BYTES
    assert count_host_bytes(run) <= MAX_HOST_BYTES
    assert 0 < count_sent_bytes(run) <= MAX_RING_RATIO * count_ring_bytes(run)


@pytest.mark.parametrize("layout", [{}, {"optimizer": 4}, {"stages": 2}, {"weights": 2}], ids=str)
def test_four_ranks_bypass_the_host_and_send_no_more_than_ring_collectives(layout):
    run = train(TWO_LAYERS, LENGTH, 4, params=FULL, layout=layout)
    assert count_host_bytes(run) <= MAX_HOST_BYTES
    assert 0 < count_sent_bytes(run) <= MAX_RING_RATIO * count_ring_bytes(run)


def test_tensor_parallelism_bypasses_the_host_and_sends_no_more_than_ring_collectives():
    extrapolate = measure(QWEN3_32B, LENGTH, NODE_RANKS, layout={"tensor": NODE_RANKS}).extrapolate
    assert extrapolate(count_host_bytes) <= MAX_HOST_BYTES
    assert 0 < extrapolate(count_sent_bytes) <= MAX_RING_RATIO * extrapolate(count_ring_bytes)


def test_a_later_checkpoint_downloads_only_the_ranks_share_of_the_trained_state():
    run = partial(train, TWO_LAYERS, 1024, 2, finishes=True, transport="host")
    # Unlike a kept checkpoint, a periodic one is postponed while the previous one is being written.
    often = run(checkpoint={"every_seconds": 0, "keep_every": 1}).training.downloaded_bytes
    once = run().training.downloaded_bytes
    adapted = [shape for name, shape in TWO_LAYERS.list_shapes().items() if "q_proj" in name or "v_proj" in name]
    state_bytes = 3 * 4 * LORA_RANK * sum(map(sum, adapted))  # float32 weights, and AdamW's two moments
    assert 0 < (often - once) / (STEPS - 1) <= 1.1 * state_bytes / 2


@pytest.mark.timeout(3600)
def test_fifty_kills_keep_the_hash():
    counts = run_kills(50)
    assert (counts["kills"], counts["wrong_hashes"]) == (50, 0)


@pytest.mark.timeout(3600)
def test_a_hundred_rescales_leak_nothing():
    assert {name for name, count in run_rescales(100).items() if count > 0} == {"rescales", "layout_changes"}
