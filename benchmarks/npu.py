"""Kernels, synchronizations, memory and transfers of fine-tuning in bf16, counted on an emulator of Ascend 910Bs.

**These are counts on an emulator, never on hardware.** MindSpore's real Ascend plugin runs the recipe on zero weights
with the published models' shapes, and the emulator (tests/cann) skips the arithmetic of large tensors. Unless a row
says "full", rank-8 adapters are on the default projections. A step has four micro-batches of one sequence for each
data-parallel rank. Kernels include copies and fills within the device. Memory is the most that a process has held on
its device, from the startup to the last step. It includes fragmentation, HCCL's buffers, and by CANN's formulas the
workspaces of attention, grouped matmul and the embedding's gradient. A device has 64 × 10⁹ bytes, of which MindSpore's
allocator takes at most 15/16. To fit one machine, the ranks' placeholder weights share host memory, and each rank is
admitted as if it were alone.

Qwen3-8B runs all 36 layers with recomputation, and on eight ranks, which recompute seven layers. The other rows are
extrapolated from 2 and 3 layers, or from 4 and 8 of Qwen3.5-9B. The checkpoints and the other layouts' transfers are
those of two layers with a small vocabulary. Only later checkpoints count: the first one downloads frozen weights, as
does the final hash. Short chats are unpacked records of 64 to 192 tokens, with the micro-batch size that the API
chooses for their global batch size; they count as their mean length.

The ring algorithms all-reduce fp32 gradients and bf16 tensor-parallel sums; with ZeRO-3, they gather bf16 weights twice
per micro-batch, and reduce-scatter bf16 gradients. The kills and rescales use a small network, real arithmetic and a
minimal controller.

**The host's time is measured**, as the CPU time of a rank's thread outside the emulator, with MindSpore's dispatch on
that thread. A job trains Qwen3-8B's 36 layers at a width of 256, and the figure is the median of three whole steps.
Before each micro-batch, the rank also runs 400 calls of `mint.mul` with their gradients: the bare operator. The time
per layer is that of one micro-batch, with the layer's share of all other work. Weight sharding and tensor parallelism
are timed on two ranks, without the polling for the peer. Other programs on the machine inflate these times.

The conformance check's reference process runs at full width, on the recording of an emulated rank with LoRA. Skipped
kernels leave no values to compare, so every comparison counts as agreeing, as for a correct job. The figures are that
process's CPU time and peak resident memory, without the further runs that follow a difference.

**The step time and MFU are estimates**, from a replay of one step's traces with the CANN version of the NPU guide. Each
launch or wait takes the measured host time of the most similar job, plus 0 to 20 µs within CANN. An HCCL call takes
three times that, plus a quarter for each array. A kernel starts when it is launched and the previous one has ended, and
takes max(FLOPs / 354 TFLOPS, operand bytes / 1.6 TB/s) divided by an efficiency of 0.7 to 0.5, and at least 5 µs. fp32
products are four times slower, and copies to and from the host run at 20 GB/s. Below 1,024 tokens per document,
attention's deterministic gradient is assumed to use one of 48 cores for each document and key-value head; its kernels
for longer documents are assumed to cost nothing extra. A transfer starts when both ranks are ready, and takes 20 µs for
each 4 MiB of an all-to-all, plus its bytes at 28 GB/s per link and their copies through HCCL's buffers, at that
efficiency; it does not slow kernels down. The range pairs the optimistic and the pessimistic values, which are
assumptions. MFU is 6 × active parameters × tokens / (354 TFLOPS × devices × time), or 4 × with LoRA, without attention
and padding. MindFormers' model cards report 31 to 34 % for other models, on hardware.
"""

import sys
from functools import partial
from typing import Any

from api.finetune.micro_batch import choose_micro_batch
from api.finetune.report import MAX_MICRO_BATCH_TOKENS
from api.finetune.report import Report as Preview
from api.finetune.request import FinetuneRequest, build_spec, read_fields
from benchmarks.emulated.conformance import report_conformance
from benchmarks.emulated.counts import COLUMNS, Measurement, count_kernels, measure, report_counts
from benchmarks.emulated.elasticity import run_kills, run_rescales
from benchmarks.emulated.estimate import ATTENTION_GRADIENT
from benchmarks.emulated.host import report_host
from benchmarks.emulated.layouts import (
    FULL,
    SMALL_VOCABULARY,
    report_full_fine_tuning,
    report_layouts,
    report_tensor_parallelism,
)
from benchmarks.emulated.models import MOONLIGHT, MOONLIGHT_IN_GROUPS, QWEN3, QWEN3_5, QWEN3_MOE
from benchmarks.emulated.training import LORA_RANK, STEPS, train
from benchmarks.report import Report, create_parser
from service.planning.layouts import choices

LENGTHS = 1024, 4096
CHAT_LENGTHS = range(64, 193)
CHAT_BATCHES = 4, 32
"""The default global batch size, and that of the NPU guide's job on one node."""
MAX_KERNELS_PER_LAYER = 130
MAX_DEEPSEEK_KERNELS = 180
MAX_SYNCHRONIZATIONS = 6
MIN_BF16_PERCENT = 99
MAX_MEMORY_RATIO = 1.3
MAX_PLAN_ERROR_PERCENT = 10
MIN_MFU_PERCENT = 30
FEW_EXPERTS = 32
KILLS = 50
RESCALES = 100
STATE_BYTES_PER_PARAMETER = 12
"""A float32 weight, and AdamW's two moments."""
CHECKPOINT_TOLERANCE = 1.1
"""Whole tensors are assigned to the ranks, so their shares differ a little."""


def report_dense_model(report: Report, length: int) -> None:
    """Measure Qwen3-8B with and without recomputation, and judge its goals."""
    plain = report_counts(report, QWEN3.name, measure(QWEN3, length))
    run = train(QWEN3, length, recompute="all")
    measured = Measurement(QWEN3, length, {QWEN3.layers: run})
    recomputed = report_counts(report, f"{QWEN3.name}, recomputation", measured)
    waits = max(plain.synchronizations, recomputed.synchronizations)
    compiled = sorted({*plain.compiled, *recomputed.compiled})
    ratio = run.peak_bytes / QWEN3.weight_bytes
    planned = choices(run.survey, 1)[0].memory
    error = abs(100 * (planned / run.peak_bytes - 1))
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
    report.figures[f"{length} tokens"] = {"reserved": run.peak_bytes, "planned": planned}


def report_chats(report: Report) -> None:
    """Measure short unpacked chats, with the micro-batch size that the API chooses for them."""
    preview = Preview(max_micro_batch_size=MAX_MICRO_BATCH_TOKENS // max(CHAT_LENGTHS))
    for batch in CHAT_BATCHES:
        request = FinetuneRequest(model=QWEN3.name, data=["/chats.jsonl"], device="npu", global_batch_size=batch)
        spec = read_fields(choose_micro_batch(request, build_spec(request), preview).spec)
        measured = measure(QWEN3, CHAT_LENGTHS, shards=spec.micro_batch_count, shard_batch=spec.shard_batch)
        report_counts(report, f"{QWEN3.name}, {batch} short chats, {spec.shard_batch} per micro-batch", measured)


def report_experts(report: Report) -> None:
    """Measure the mixture of experts."""
    measured = measure(QWEN3_MOE, LENGTHS[-1])
    report_counts(report, QWEN3_MOE.name, measured)
    report_expert_growth(report, "128 experts", measured, "num_experts")


def report_deepseek(report: Report) -> None:
    """Measure latent attention with sigmoid routing."""
    for model in MOONLIGHT, MOONLIGHT_IN_GROUPS:
        measured = measure(model, LENGTHS[-1])
        counts = report_counts(report, model.name, measured)
        kernels = counts.kernels_per_layer
        goal = f"{model.name}: kernels per layer at most {MAX_DEEPSEEK_KERNELS}"
        report.goal(goal, kernels, kernels <= MAX_DEEPSEEK_KERNELS)
        fused = measured.count_per_layer(lambda run: run.micro_batch.kernels[ATTENTION_GRADIENT])
        goal = f"{model.name}: fused attention, and no kernel is compiled for each shape"
        report.goal(goal, f"{fused:g} per layer, {len(counts.compiled)} compiled", fused == 1 and not counts.compiled)
    report_expert_growth(report, "64 experts in groups", measured, "n_routed_experts")


def report_trained_experts(report: Report) -> None:
    """Count the kernels of a layer whose experts train, on one rank and with a small vocabulary."""
    measured = measure(MOONLIGHT.change(vocab_size=SMALL_VOCABULARY), LENGTHS[-1], params=FULL)
    kernels = measured.count_per_layer(count_kernels)
    goal = f"{MOONLIGHT.name}, full: kernels per layer at most {MAX_DEEPSEEK_KERNELS}"
    report.goal(goal, kernels, kernels <= MAX_DEEPSEEK_KERNELS)
    report_expert_growth(report, "64 trained experts", measured, "n_routed_experts", params=FULL)


def report_expert_growth(report: Report, name: str, measured: Measurement, field: str, **settings: Any) -> None:
    """Repeat the shallower run with fewer experts, which `field` of config.json counts."""
    run = measured.runs[min(measured.runs)]
    few = count_kernels(train(run.model.change(**{field: FEW_EXPERTS}), measured.length, **settings))
    many = count_kernels(run)
    report.goal(f"{name} launch no more kernels than {FEW_EXPERTS}", f"{many} and {few}", many <= few)


def report_linear_attention(report: Report) -> None:
    """Measure the model with Gated DeltaNet layers."""
    report_counts(report, QWEN3_5.name, measure(QWEN3_5, LENGTHS[-1]))


def report_checkpoint(report: Report) -> None:
    """Compare the downloads of a job that saves after every step with those of one that saves only at its end.

    The startup does not count, because the cost profile repeats its passes for a fixed time. The checkpoints are kept
    ones, since a periodic one is postponed while the previous one is being written.
    """
    ranks = 2
    model = QWEN3.change(num_hidden_layers=2, vocab_size=SMALL_VOCABULARY)
    run = partial(train, model, LENGTHS[0], ranks, finishes=True, transport="host")
    often = run(checkpoint={"every_seconds": 0, "keep_every": 1}).training.downloaded_bytes
    once = run().training.downloaded_bytes
    adapted = [shape for name, shape in model.list_shapes().items() if "q_proj" in name or "v_proj" in name]
    share = STATE_BYTES_PER_PARAMETER * LORA_RANK * sum(map(sum, adapted)) / ranks
    downloaded = (often - once) / (STEPS - 1)
    text = f"a checkpoint downloads at most {CHECKPOINT_TOLERANCE} × the rank's share of the trained state"
    report.goal(text, downloaded / share, downloaded / share <= CHECKPOINT_TOLERANCE)
    report.figures["downloads"] = {"checkpoint": downloaded, "job": once, "weights": model.weight_bytes}


def report_elasticity(report: Report) -> None:
    """Kill ranks of a job that uses HCCL, and rescale another."""
    kills = run_kills(KILLS)
    found = "{kills} kills, {kills_in_transfers} in transfers and {kills_in_setup} in setup".format(**kills)
    is_met = kills["kills"] == KILLS and not kills["wrong_hashes"]
    report.goal(f"the undisturbed hash after {KILLS} seeded kills", found, is_met)
    rescales = run_rescales(RESCALES)
    leaks = [f"{name}: {count}" for name, count in rescales.items() if name.startswith("added_") and count > 0]
    is_met = not leaks and not rescales["generations_without_hccl"]
    report.goal(f"{RESCALES} rescales leak no communicator, stream or memory", ", ".join(leaks) or "none", is_met)
    report.figures |= {"kills": kills, "rescales": rescales}


SECTIONS = {
    "host": report_host,
    **{f"conformance-{length}": partial(report_conformance, model=QWEN3, length=length) for length in LENGTHS},
    "checkpoint": report_checkpoint,
    **{f"dense-{length}": partial(report_dense_model, length=length) for length in LENGTHS},
    "chats": report_chats,
    "experts": report_experts,
    "deepseek": report_deepseek,
    "trained-experts": report_trained_experts,
    "linear-attention": report_linear_attention,
    "full": report_full_fine_tuning,
    "tensor": report_tensor_parallelism,
    "layouts": report_layouts,
    "elasticity": report_elasticity,
}
"""Only `host` and the conformance check measure times, so the others do not need an idle machine."""


def main() -> int:
    """Run the selected sections."""
    parser = create_parser(__doc__)
    parser.add_argument("--only", choices=SECTIONS, nargs="+", help="run only these sections")
    options = parser.parse_args()
    report = Report("npu", COLUMNS)
    for section in options.only or SECTIONS:
        SECTIONS[section](report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
