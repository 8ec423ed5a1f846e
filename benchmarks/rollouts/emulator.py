"""Rollouts on the CANN emulator: launches, waits, the sampler's mismatch, and hashes. An emulator shows no speed."""

from itertools import cycle
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.report import Report
from benchmarks.rollouts.hashes import KILLS, LAYOUTS, require_one_hash, run_disturbed, run_undisturbed
from tests.cann.node import create_node
from tests.cann.worker import Worker
from tests.numerics.device_rollouts import describe_batch, describe_device_job, run_rollouts
from tests.numerics.finetune.rollouts import FAMILIES
from tests.numerics.recipe_micro_batch import start_runtime

MAX_LAUNCHES = 40
MAX_WAITS = 2
MAX_MISMATCH = 1e-5
LAYOUT_STEPS = 3
TRANSPORTS = "host", "hccl"
ALL_LINEAR = {"lora": 3, "lora_targets": "all-linear"}
TRAINED = {"in full": {}, "with LoRA on all projections": ALL_LINEAR}
MODEL_TYPES = [name for name in FAMILIES if "-" not in name]
"""One fixture of each family. The others are variants, such as those with a sliding window."""


def check_passes(report: Report) -> None:
    """Decode one batch of each family on one NPU: in bf16 for its launches, and in fp32 for its mismatch."""
    with TemporaryDirectory(prefix="rollouts-") as folder:
        worker = Worker(create_node(Path(folder)))

        def run(model: str, trained: str, compute: str) -> Any:
            with TemporaryDirectory(dir=folder) as job:
                return worker.call(run_rollouts, describe_batch(Path(job), model, TRAINED[trained], compute))

        try:
            worker.call(start_runtime)
            half = {(model, each): run(model, each, "bf16") for model in MODEL_TYPES for each in TRAINED}
            exact = [run(model, each, "fp32") for model, each in zip(FAMILIES, cycle(TRAINED))]
        finally:
            worker.close()
    for (model, trained), found in half.items():
        name = f"emulator, {model}, {trained}"
        report.row(f"{name}: launches of each layer", " ".join(map(str, found.layer_launches)), "", "")
        report.row(f"{name}: mismatch in bf16", f"{found.metrics['sampler_mismatch']:.1e}", "", "")
    for model in MODEL_TYPES:
        most = {trained: max(half[model, trained].layer_launches) for trained in TRAINED}
        counts = ", ".join(f"{count} {trained}" for trained, count in most.items())
        goal = f"emulator, {model}: at most {MAX_LAUNCHES} launches per layer"
        report.goal(goal, counts, max(most.values()) <= MAX_LAUNCHES)
    runs = [*half.values(), *exact]
    waits = max(found.token.synchronizations for found in runs)
    mismatch = max(found.metrics["sampler_mismatch"] for found in exact)
    compiled = sum(len(found.compiled_kernels) for found in runs)
    report.goal(f"emulator: at most {MAX_WAITS} waits per token, in every family", waits, waits <= MAX_WAITS)
    report.goal(f"emulator: mismatch below {MAX_MISMATCH} in fp32", f"{mismatch:.1e}", mismatch < MAX_MISMATCH)
    report.goal("emulator: no kernel is compiled for each shape", compiled, compiled == 0)


def check_layouts(report: Report) -> None:
    """Compare the hashes of all layouts, through the host and with HCCL."""
    with TemporaryDirectory(prefix="rollouts-") as folder:
        job = _describe_job(Path(folder), max(ranks for ranks, _ in LAYOUTS.values()), LAYOUT_STEPS)
        found = {}
        for label, (ranks, layout) in LAYOUTS.items():
            for transport in TRANSPORTS[:ranks]:  # one rank has no transport
                fields = job | {"layout": layout, "transport": transport}
                found[f"{label}, {transport}"] = run_undisturbed(fields, ranks, Path(folder, str(len(found))))
    require_one_hash(report, "emulator", f"in {len(LAYOUTS)} layouts, with both transports", found)


def check_faults(report: Report, kills: int = KILLS) -> None:
    """Compare the hashes with and without faults, through the host and with HCCL."""
    with TemporaryDirectory(prefix="rollouts-") as folder:
        job = _describe_job(Path(folder), kills + 2, LAYOUT_STEPS)  # each new process takes another device
        for transport in TRANSPORTS:
            found = run_disturbed(job | {"transport": transport}, Path(folder, transport), kills, (2, {"stages": 2}))
            require_one_hash(report, f"emulator, {transport}", f"with {kills} kills, a rescale and a restart", found)


def _describe_job(folder: Path, devices: int, steps: int) -> dict[str, Any]:
    """Return the spec of the tiny Qwen3 with LoRA in bf16, on a new emulated node."""
    params = {"lora": 3, "lora_targets": ["q_proj", "down_proj"], "parts": 2, "max_completion_length": 4}
    environment = create_node(folder, devices, tracing=False).variables
    return describe_device_job(folder, "qwen3", params, steps=steps, conformance="off", environment=environment)
