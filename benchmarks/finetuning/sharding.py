"""Fully sharded data parallelism (ZeRO-3) on CPUs, compared with PyTorch's FSDP2 over Gloo."""

import os
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.finetuning.generated import write_model
from benchmarks.finetuning.single_rank import compare_losses
from benchmarks.finetuning.workload import PROGRAM, Batch, Workload
from benchmarks.peaks import watch_peak
from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Json, Report, median
from benchmarks.service import Service, running
from tests.eventually import eventually
from workers.local import LocalRun

SMOLLM2_360M = {"model_type": "llama", "vocab_size": 49152, "hidden_size": 960, "intermediate_size": 2560}
SMOLLM2_360M |= {"num_hidden_layers": 32, "num_attention_heads": 15, "num_key_value_heads": 5, "head_dim": 64}
SMALL = SMOLLM2_360M | {"vocab_size": 1001, "hidden_size": 96, "intermediate_size": 200, "num_hidden_layers": 3}
LENGTH = 256
MEMORY_RANKS = 4
MEMORY_STEPS = 2
"""The second step is the first in which PyTorch holds its optimizer state."""
TIMED_RANKS = 2
TIMED_STEPS = 3
MAX_SHARE = 0.45
CHANGES = {2: (2, 1), 3: (3, 1), 4: (2, 4, 1)}
"""By rank count: the values of `layout.weights` that a disturbed job goes through."""
DISTURBED = {"batch": Batch(5, 16), "steps": 100, "checkpoint": {"every_steps": 5}, "conformance": "off"}
TIMEOUT_SECONDS = 300


@dataclass(frozen=True, slots=True)
class Run:
    """A finished job."""

    peak_bytes: int
    step_seconds: list[float]
    losses: list[float]
    weights_sha256: str


def create_workload(folder: Path, config: Json, is_full: bool) -> Workload:
    """Write a model with generated weights, and random tokens."""
    folder.mkdir()
    tokens = np.random.default_rng(0).integers(0, config["vocab_size"], 60 * (LENGTH + 1), np.int32)
    np.save(folder / "tokens.npy", tokens)
    return Workload(write_model(folder / "model", config), folder / "tokens.npy", folder, is_full)


def train(workload: Workload, samples: int, ranks: int, steps: int) -> Run:
    """Train with the weights sharded over all ranks, and save the last step."""
    spec = {"name": "sharded", "program": "program:build", "steps": steps, "layout": {"weights": ranks}}
    spec |= workload.build_spec(Batch(samples, LENGTH)) | {"checkpoint": {"every_seconds": 0}}
    with tempfile.TemporaryDirectory(dir=workload.scratch) as folder:
        run = LocalRun(spec, PROGRAM, ranks, Path(folder))
        peak = watch_peak(run)
    first = run.ranks[0]
    seconds = [samples * LENGTH / record.value for record in first.records if record.name == "tokens_per_second"]
    losses = [record.value for record in first.records if record.name == "loss"]
    return Run(peak, seconds, losses, first.report.result.weights_sha256)


def compare_memory(workload: Workload, report: Report) -> None:
    """Compare the peak memory of four ranks with that of one, and with FSDP2's."""
    alone = train(workload, MEMORY_RANKS, 1, MEMORY_STEPS)
    sharded = train(workload, MEMORY_RANKS, MEMORY_RANKS, MEMORY_STEPS)
    baseline = workload.run_baseline(Batch(MEMORY_RANKS, LENGTH), range(MEMORY_STEPS), "--fsdp", ranks=MEMORY_RANKS)
    peak = sharded.peak_bytes
    theirs = baseline["peak"]
    name = f"SmolLM2-360M, ZeRO-3 on {MEMORY_RANKS} ranks"
    report.compare(f"{name}, peak memory", "GB", peak / 1e9, {"FSDP2": theirs / 1e9})
    report.goal(f"{name}: peak memory per rank at most FSDP2's", peak / theirs, peak <= theirs)
    share = peak / alone.peak_bytes
    report.goal(f"{name}: at most {MAX_SHARE} × single-rank memory", share, share <= MAX_SHARE)
    digest = sharded.weights_sha256
    report.goal(f"{name}: the weights of a single rank", digest[:8], digest == alone.weights_sha256)
    compare_losses(report, f"{name}: losses", sharded.losses, baseline)
    report.figures["ZeRO-3"] = {"one rank": alone.peak_bytes, "sharded": peak, "FSDP2": theirs}


def compare_step_time(workload: Workload, report: Report) -> None:
    """Compare the step times on two ranks, without each run's first step."""
    arguments = Batch(TIMED_RANKS, LENGTH), range(TIMED_STEPS), "--fsdp", "--keep-heap"
    sides = {
        "FSDP2": partial(workload.run_baseline, *arguments, ranks=TIMED_RANKS),
        "Muster": partial(train, workload, TIMED_RANKS, TIMED_RANKS, TIMED_STEPS),
    }
    baselines, runs = alternate(sides, count_rounds(workload.is_full)).values()
    ours = [median(run.step_seconds[1:]) for run in runs]
    theirs = [median([step["seconds"] for step in each["steps"][1:]]) for each in baselines]
    name = f"SmolLM2-360M, ZeRO-3 on {TIMED_RANKS} ranks"
    report.compare(f"{name}, step", "s", ours, {"FSDP2": theirs})
    ratio = median(ours) / median(theirs)
    report.goal(f"{name}: a step takes at most FSDP2's time", ratio, ratio <= 1)


def compare_disturbed_jobs(workload: Workload, report: Report) -> None:
    """Change the sharding of training jobs, kill a rank in each layout, and compare the results with one rank's."""
    with running(1 + sum(CHANGES)) as service, ThreadPoolExecutor(len(CHANGES)) as pool:
        plain = workload.submit(service, **DISTURBED)
        jobs = [plain, *pool.map(partial(_disturb_job, service, workload), CHANGES)]
        for job in jobs:
            service.finish(job)
        expected, *found = (service.client.job(job)["result"]["weights_sha256"][:8] for job in jobs)
    text = "ZeRO-3 on 2, 3 and 4 ranks with live changes and kills: the weights of a single rank"
    report.goal(text, ", ".join(found), set(found) == {expected})


def _disturb_job(service: Service, workload: Workload, ranks: int) -> str:
    job = workload.submit(service, ranks={"initial": ranks, "min": ranks, "max": ranks}, pace_ms=400, **DISTURBED)
    _wait_for_step(service, job, [1] * ranks)
    for weights in CHANGES[ranks]:
        service.client.layout(job, weights=weights)
        _wait_for_step(service, job, [weights] * ranks)
        if weights > 1:
            victim = service.client.rows(job, "ranks")[-1]["pid"]
            os.kill(victim, signal.SIGKILL)
            _wait_for_step(service, job, [weights] * ranks, victim)
    return job


def _wait_for_step(service: Service, job: str, degrees: list[int], victim: int = 0) -> None:
    """Wait until the job trains on ranks with these sharding degrees, and without the process `victim`."""

    def has_ranks() -> bool:
        rows = service.client.rows(job, "ranks")
        return [row["weight_shards"] for row in rows if row["pid"] not in (None, victim)] == degrees

    eventually(has_ranks, TIMEOUT_SECONDS)
    step = service.client.job(job)["step"]
    eventually(lambda: service.client.job(job)["step"] > step + 1, TIMEOUT_SECONDS)


def report_sharding(report: Report, is_full: bool) -> None:
    """Run all comparisons."""
    with tempfile.TemporaryDirectory(prefix="muster-sharding-") as scratch:
        workload = create_workload(Path(scratch, "large"), SMOLLM2_360M, is_full)
        compare_memory(workload, report)
        compare_step_time(workload, report)
        compare_disturbed_jobs(create_workload(Path(scratch, "small"), SMALL, is_full), report)
