"""LoRA on a model with Qwen3-4B's shapes, on 4 tensor-parallel ranks of at most 3.5 GB each.

The weights are generated, and take 8 GB in bf16. All projections of all 36 layers have rank-8 adapters. A job trains
for two steps of one 512-token sequence each, with activation recomputation and blockwise attention.

One job loses a rank after its first checkpoint, and must end with the hash of an undisturbed job. A rank's peak RSS is
the higher of both jobs, and includes startup, saving and restoring. `muster plan` runs first, in its own process.
Nothing is timed, and the timeouts are raised, because the ranks may share cores. The run needs 15 GB of memory and
17 GB of disk.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from math import isfinite
from pathlib import Path

import numpy as np

from benchmarks.finetuning.generated import write_model
from benchmarks.finetuning.single_rank import read_memory
from benchmarks.finetuning.workload import PLAIN_ADAMW, PROGRAM
from benchmarks.report import Json, Report, create_parser
from benchmarks.service import Service, running
from service.settings import ROOT

QWEN3_4B = {"vocab_size": 151936, "hidden_size": 2560, "intermediate_size": 9728, "num_hidden_layers": 36}
QWEN3_4B |= {"num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128}
SMALL = {"vocab_size": 9001, "hidden_size": 512, "intermediate_size": 1024, "num_hidden_layers": 3}
SMALL |= {"num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 64}
RANKS = 4
LENGTH = 512
STEPS = 2
LIMIT_BYTES = 3_500_000_000
MAX_ERROR_PERCENT = 10
JOB = {"layout": {"tensor": RANKS}, "ranks": {"initial": RANKS, "min": RANKS, "max": RANKS}}
TIMEOUTS = {"start": 900, "step": 600, "stop": 600}
DEADLINE_SECONDS = 3600
POLL_SECONDS = 1.0
SAMPLES_PER_POLL = 10


@dataclass(frozen=True, slots=True)
class Run:
    """A finished job."""

    peaks: list[int]
    """The peak RSS of each rank, in bytes."""
    weights_sha256: str
    loss: float
    first_steps: list[int]
    """The step from which each generation trained."""


def build_spec(folder: Path, config: Json) -> Json:
    """Write the model and random tokens to a folder, and return the spec of a job that trains on them."""
    tokens = np.random.default_rng(0).integers(0, config["vocab_size"], STEPS * (LENGTH + 1), np.int32)
    np.save(folder / "tokens.npy", tokens)
    params = PLAIN_ADAMW | {"model": str(write_model(folder / "model", config)), "data": str(folder / "tokens.npy")}
    params |= {"lora": 8, "lora_targets": "all-linear", "length": LENGTH, "parts": RANKS, "blockwise_above": 256}
    spec = {"params": params, "resources": {"memory": LIMIT_BYTES}, "steps": STEPS, "recompute": "all"}
    return spec | {"execution": "blocks", "shards": 1, "shard_batch": 1, "limits": TIMEOUTS}


def run_plan(spec: Json) -> list[int]:
    """Return the peak of each rank that `muster plan` predicts."""
    changes = [f"--set={name}={json.dumps(value)}" for name, value in spec.items()]
    command = [sys.executable, "-m", "api.cli", "plan", str(PROGRAM), f"--ranks={RANKS}", "--json", *changes]
    found = json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)
    return next(each["rank_memory"] for each in found if each["tensor"] == RANKS)


def watch_peaks(service: Service, job: str, peaks: list[int], is_done: Callable[[], object]) -> None:
    """Raise `peaks` to the peak RSS of each rank's processes, until `is_done`."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not is_done():
        if (status := service.client.job(job))["phase"] == "FAILED" or time.monotonic() > deadline:
            raise RuntimeError(status["reason"])
        ranks = service.client.rows(job, "ranks")
        for _ in range(SAMPLES_PER_POLL):
            time.sleep(POLL_SECONDS / SAMPLES_PER_POLL)
            for rank in ranks:
                peaks[rank["rank"]] = max(peaks[rank["rank"]], read_memory(rank["pid"], "VmHWM"))


def train(spec: Json, *, loses_rank: bool) -> Run:
    """Run a job on its own service, whose files are then deleted."""
    if loses_rank:  # the pace keeps a small model from finishing before the kill
        spec = spec | {"checkpoint": {"every_seconds": 0, "every_steps": 1}, "pace_ms": 3000 * RANKS}
    with running(RANKS) as service:
        client = service.client
        job = service.submit(PROGRAM, **spec, **JOB)
        peaks = [0] * RANKS
        if loses_rank:
            watch_peaks(service, job, peaks, lambda: client.rows(job, "checkpoints"))
            os.kill(client.rows(job, "ranks")[1]["pid"], signal.SIGKILL)
        watch_peaks(service, job, peaks, lambda: client.job(job)["phase"] == "SUCCEEDED")
        status = client.job(job)
        first_steps = [each["from_step"] for each in client.rows(job, "generations")]
    return Run(peaks, status["result"]["weights_sha256"], status["metrics"]["loss"], first_steps)


def report_runs(report: Report, planned: list[int], undisturbed: Run, disturbed: Run) -> None:
    """Compare the jobs with each other, the limit and the plan."""
    peaks = list(map(max, undisturbed.peaks, disturbed.peaks))
    errors = [100 * (estimate / peak - 1) for peak, estimate in zip(peaks, planned, strict=True)]
    for rank, error in enumerate(errors):
        report.row(f"rank {rank}", peaks[rank] / 1e6, planned[rank] / 1e6, error)
    worst = max(map(abs, errors))
    resumed = disturbed.first_steps[-1]
    digest = disturbed.weights_sha256
    is_equal = digest == undisturbed.weights_sha256 and len(undisturbed.first_steps) == 1
    report.goal(f"peak RSS of each rank at most {LIMIT_BYTES / 1e9:g} GB", max(peaks) / 1e9, max(peaks) <= LIMIT_BYTES)
    report.goal(f"muster plan within {MAX_ERROR_PERCENT} % for each rank", worst, worst <= MAX_ERROR_PERCENT)
    report.goal("resumes from its checkpoint after losing a rank", f"from step {resumed}", resumed == 1)
    report.goal("same weights as an undisturbed job", digest[:8], is_equal)
    report.goal("the final loss is finite", disturbed.loss, isfinite(disturbed.loss))
    report.figures["ranks"] = {"undisturbed": undisturbed.peaks, "disturbed": disturbed.peaks, "planned": planned}


def main() -> int:
    """Run the benchmark and report its goals."""
    parser = create_parser(__doc__)
    parser.add_argument("--small", action="store_true", help="try a small model; the result is not published")
    options = parser.parse_args()
    report = Report("memory_wall" + "_small" * options.small, ("rank", "peak RSS, MB", "muster plan, MB", "error, %"))
    with tempfile.TemporaryDirectory(prefix="muster-memory-wall-") as folder:
        spec = build_spec(Path(folder), SMALL if options.small else QWEN3_4B)
        report_runs(report, run_plan(spec), train(spec, loses_rank=False), train(spec, loses_rank=True))
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
