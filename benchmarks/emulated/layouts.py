"""Jobs on several emulated NPUs with HCCL: their transfers, memory and estimated speed."""

from benchmarks.emulated.counts import Measurement, measure, report_counts
from benchmarks.emulated.models import QWEN3, QWEN3_32B
from benchmarks.emulated.training import DEVICE_BYTES, MICRO_BATCHES, Run, train
from benchmarks.report import Report
from service.planning.layouts import choices

NODE_RANKS = 8
LENGTH = 4096
SMALL_VOCABULARY = 8192
MAX_HOST_BYTES = 1e6
MAX_RING_RATIO = 1.1
MIN_FULL_MFU_PERCENT = 30
MIN_TENSOR_MFU_PERCENT = 20
RECOMPUTED_LAYERS = 7
"""Without any, admission refuses the job. These keep it below the 15/16 of the device that MindSpore takes."""
FULL = {"lora": 0}
LAYOUTS = {
    "data parallel 4": (4, {}),
    "optimizer 4": (4, {"optimizer": 4}),
    "stages 2, data parallel 2": (4, {"stages": 2}),
    "weights 2, data parallel 2": (4, {"weights": 2}),
}
"""The rank count and the layout of the jobs with two layers."""


def report_full_fine_tuning(report: Report) -> None:
    """Train all weights of Qwen3-8B with ZeRO-3 on one node."""
    recomputed = [f"layers.{index}" for index in range(RECOMPUTED_LAYERS)]
    run = train(QWEN3, LENGTH, NODE_RANKS, params=FULL, layout={"weights": NODE_RANKS}, recompute=recomputed)
    name = f"{QWEN3.name}, full, weights {NODE_RANKS}"
    mfu = report_counts(report, name, Measurement(QWEN3, LENGTH, {QWEN3.layers: run})).lowest_mfu
    _report_mfu(report, name, mfu, MIN_FULL_MFU_PERCENT)
    peak = run.peak_bytes
    report.goal(f"{name}: at most {DEVICE_BYTES / 1e9:g} GB per device", peak / 1e9, peak <= DEVICE_BYTES)
    planned = next(each.memory for each in choices(run.survey, NODE_RANKS) if each.weights == NODE_RANKS)
    report.figures[name] = {"reserved": peak, "planned": planned}
    _report_transfers(report, name, run)


def report_tensor_parallelism(report: Report) -> None:
    """Train adapters of Qwen3-32B with tensor parallelism on one node."""
    measured = measure(QWEN3_32B, LENGTH, NODE_RANKS, layout={"tensor": NODE_RANKS})
    name = f"{QWEN3_32B.name}, tensor {NODE_RANKS}"
    _report_mfu(report, name, report_counts(report, name, measured).lowest_mfu, MIN_TENSOR_MFU_PERCENT)
    host = measured.extrapolate(count_host_bytes)
    _report_goals(report, name, host, measured.extrapolate(count_sent_bytes) / measured.extrapolate(count_ring_bytes))


def report_layouts(report: Report) -> None:
    """Count the transfers of full fine-tuning in the other layouts."""
    model = QWEN3.change(num_hidden_layers=2, vocab_size=SMALL_VOCABULARY)
    for name, (ranks, layout) in LAYOUTS.items():
        _report_transfers(report, name, train(model, LENGTH, ranks, params=FULL, layout=layout))


def _report_mfu(report: Report, name: str, percent: float, least: int) -> None:
    report.goal(f"{name}: pessimistic estimate of MFU at least {least} %", percent, percent >= least)


def _report_transfers(report: Report, name: str, run: Run) -> None:
    _report_goals(report, name, count_host_bytes(run), count_sent_bytes(run) / count_ring_bytes(run))


def _report_goals(report: Report, name: str, host_bytes: float, ratio: float) -> None:
    text = f"{name}: host-device traffic per step, with the samples, at most {MAX_HOST_BYTES / 1e6:g} MB"
    report.goal(text, host_bytes / 1e6, host_bytes <= MAX_HOST_BYTES)
    report.goal(f"{name}: HCCL traffic at most {MAX_RING_RATIO} × the ring algorithms'", ratio, ratio <= MAX_RING_RATIO)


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
