"""Kernels, synchronizations, device memory and downloads of LoRA in bf16, counted on an emulator of an Ascend 910B.

**These are counts on an emulator, never on hardware.** MindSpore's real Ascend plugin runs the recipe on zero weights
with the published models' shapes, and the emulator (tests/cann) skips the arithmetic of large tensors. Rank-8 adapters
are on the default projections, and a step has four micro-batches of one sequence. Kernels include copies and fills
within the device. Memory is the most that MindSpore's allocator has reserved, from the startup to the last step. It
includes fragmentation, but not the workspaces of CANN's kernels.

Qwen3-8B with recomputation runs all 36 layers. The other rows are extrapolated from 2 and 3 layers, or from 4 and 8 of
Qwen3.5-9B. The checkpoints are those of two layers with a small vocabulary, on two ranks. Only later checkpoints count:
the first one downloads frozen weights, as do the startup checks and the final hash.

**The step time and MFU are estimates**, from a replay of one step's trace. The host takes 20 to 40 µs for each launch
or wait. A kernel starts when it is launched and the previous one has ended, and takes max(FLOPs / 354 TFLOPS,
operand bytes / 1.6 TB/s) divided by an efficiency of 0.7 to 0.5, and at least 5 µs. fp32 products are four times
slower, and copies to and from the host run at 20 GB/s. The range pairs the optimistic and the pessimistic values,
which are assumptions. The host's other work and the all-reduce are omitted. MFU is 4 × active parameters × tokens /
(354 TFLOPS × time), without attention. MindFormers' model cards report 31 to 34 % for other models, on hardware.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from benchmarks.emulated.estimate import OPTIMISTIC, PEAK_FLOPS, PESSIMISTIC, estimate_seconds
from benchmarks.emulated.models import QWEN3, QWEN3_5, QWEN3_MOE, Model
from benchmarks.emulated.training import LORA_RANK, MICRO_BATCHES, STEPS, Run, train
from benchmarks.report import Report, format_cell, options

LENGTHS = 1024, 4096
MAX_KERNELS_PER_LAYER = 130
MAX_SYNCHRONIZATIONS = 6
MIN_BF16_PERCENT = 99
MAX_MEMORY_RATIO = 1.3
MAX_PLAN_ERROR_PERCENT = 10
MIN_MFU_PERCENT = 30
FEW_EXPERTS = 32
SMALL_VOCABULARY = 8192
STATE_BYTES_PER_PARAMETER = 12
"""A float32 weight, and AdamW's two moments."""
CHECKPOINT_TOLERANCE = 1.1
"""Whole tensors are assigned to the ranks, so their shares differ a little."""
COLUMNS = (
    *("model", "tokens", "kernels per layer", "kernels per micro-batch", "synchronizations per micro-batch"),
    *("synchronizations per step", "compiled kinds", "bf16 FLOPs, %", "estimated step, s", "estimated MFU, %"),
)


@dataclass(frozen=True)
class Measurement:
    """Runs of a model at two depths, or one with all its layers."""

    model: Model
    length: int
    runs: dict[int, Run]

    def count_per_layer(self, count: Callable[[Run], float]) -> float:
        """Return the increase of a figure with each layer."""
        (shallow, first), (deep, second) = self.runs.items()
        return (count(second) - count(first)) / (deep - shallow)

    def extrapolate(self, count: Callable[[Run], float]) -> float:
        """Return a figure for all layers."""
        depth = max(self.runs)
        missing = self.model.layers - depth
        return count(self.runs[depth]) + (missing * self.count_per_layer(count) if missing else 0)

    def compute_mfu(self, seconds: float) -> float:
        """Return the model FLOPs utilization of a step, in percent. Frozen weights need no gradient."""
        return 100 * 4 * self.model.active_parameters * self.length * MICRO_BATCHES / (PEAK_FLOPS * seconds)


@dataclass(frozen=True)
class Counts:
    """The figures of a measurement that have goals."""

    kernels_per_layer: float | None
    synchronizations: float
    compiled: list[str]
    bf16_percent: float
    lowest_mfu: float


def count_kernels(run: Run) -> int:
    """Return the launches of a micro-batch."""
    return run.micro_batch.kernels.total()


def measure(model: Model, length: int) -> Measurement:
    """Train the model at its two depths."""
    return Measurement(model, length, {n: train(model.change(num_hidden_layers=n), length) for n in model.depths})


def report_counts(report: Report, name: str, measured: Measurement) -> Counts:
    """Add a measurement's row."""
    extrapolate = measured.extrapolate
    per_layer = measured.count_per_layer(count_kernels) if len(measured.runs) > 1 else None
    synchronizations = extrapolate(lambda run: run.micro_batch.synchronizations)
    compiled = sorted({kernel for run in measured.runs.values() for kernel in run.step.compiled_kernels})
    bf16 = 100 * extrapolate(lambda run: run.step.flops["bfloat16"]) / extrapolate(lambda run: run.step.flops.total())
    fastest = extrapolate(lambda run: estimate_seconds(run.step, OPTIMISTIC))
    slowest = extrapolate(lambda run: estimate_seconds(run.step, PESSIMISTIC))
    report.row(
        name,
        measured.length,
        "" if per_layer is None else per_layer,
        round(extrapolate(count_kernels)),
        round(synchronizations),
        round(extrapolate(lambda run: run.step.synchronizations)),
        ", ".join(compiled) or "none",
        bf16,
        f"{format_cell(fastest)}–{format_cell(slowest)}",
        f"{measured.compute_mfu(slowest):.0f}–{measured.compute_mfu(fastest):.0f}",
    )
    return Counts(per_layer, synchronizations, compiled, bf16, measured.compute_mfu(slowest))


def report_dense_model(report: Report, length: int) -> None:
    """Measure Qwen3-8B with and without recomputation, and judge its goals."""
    plain = report_counts(report, QWEN3.name, measure(QWEN3, length))
    run = train(QWEN3, length, recompute="all")
    measured = Measurement(QWEN3, length, {QWEN3.layers: run})
    recomputed = report_counts(report, f"{QWEN3.name}, recomputation", measured)
    waits = max(plain.synchronizations, recomputed.synchronizations)
    compiled = sorted({*plain.compiled, *recomputed.compiled})
    ratio = run.whole.peak_bytes / QWEN3.weight_bytes
    error = abs(100 * (run.planned_bytes / run.whole.peak_bytes - 1))
    limits = {
        "kernels per layer": (plain.kernels_per_layer, MAX_KERNELS_PER_LAYER),
        "synchronizations per micro-batch": (waits, MAX_SYNCHRONIZATIONS),
        "peak device memory with recomputation, relative to the weights,": (ratio, MAX_MEMORY_RATIO),
        "error of muster plan, in percent,": (error, MAX_PLAN_ERROR_PERCENT),
    }
    prefix = f"{length:,} tokens:"
    for name, (value, limit) in limits.items():
        report.goal(f"{prefix} {name} at most {limit}", value, value <= limit)
    report.goal(f"{prefix} no kernel is compiled for each shape", ", ".join(compiled) or "none", not compiled)
    bf16 = plain.bf16_percent
    report.goal(f"{prefix} at least {MIN_BF16_PERCENT} % of matmul FLOPs in bf16", bf16, bf16 >= MIN_BF16_PERCENT)
    mfu = plain.lowest_mfu
    report.goal(f"{prefix} pessimistic estimate of MFU at least {MIN_MFU_PERCENT} %", mfu, mfu >= MIN_MFU_PERCENT)
    report.figures[f"{length} tokens"] = {"reserved": run.whole.peak_bytes, "planned": run.planned_bytes}


def report_experts(report: Report) -> None:
    """Measure the mixture of experts, and repeat its shallower run with fewer experts."""
    measured = measure(QWEN3_MOE, LENGTHS[-1])
    report_counts(report, QWEN3_MOE.name, measured)
    depth = QWEN3_MOE.depths[0]
    few = count_kernels(train(QWEN3_MOE.change(num_hidden_layers=depth, num_experts=FEW_EXPERTS), measured.length))
    many = count_kernels(measured.runs[depth])
    report.goal(f"128 experts launch no more kernels than {FEW_EXPERTS}", f"{many} and {few}", many <= few)


def report_checkpoint(report: Report) -> None:
    """Compare the downloads of a job that saves after every step with those of one that saves only at its end."""
    ranks = 2
    model = QWEN3.change(num_hidden_layers=2, vocab_size=SMALL_VOCABULARY)
    run = partial(train, model, LENGTHS[0], ranks, finishes=True)
    often = run(checkpoint={"every_seconds": 0, "every_steps": 1}).whole.downloaded_bytes
    once = run().whole.downloaded_bytes
    adapted = [shape for name, shape in model.list_shapes().items() if "q_proj" in name or "v_proj" in name]
    share = STATE_BYTES_PER_PARAMETER * LORA_RANK * sum(map(sum, adapted)) / ranks
    ratio = (often - once) / (STEPS - 1) / share
    text = f"a checkpoint downloads at most {CHECKPOINT_TOLERANCE} × the rank's share of the trained state"
    report.goal(text, ratio, ratio <= CHECKPOINT_TOLERANCE)
    report.figures["downloads"] = {
        "checkpoint": (often - once) / (STEPS - 1),
        "job": once,
        "weights": model.weight_bytes,
    }


def main() -> int:
    """Run the benchmark and report its goals."""
    given = options(__doc__)
    report = Report("npu", COLUMNS)
    report_checkpoint(report)
    for length in LENGTHS:
        report_dense_model(report, length)
    report_experts(report)
    report_counts(report, QWEN3_5.name, measure(QWEN3_5, LENGTHS[-1]))
    return report.end(given.check)


if __name__ == "__main__":
    sys.exit(main())
