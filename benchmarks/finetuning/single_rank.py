"""Losses, memory, optimizer update, checkpoint and export on one rank with one thread."""

import multiprocessing
import re
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.finetuning.throughput import CORES
from benchmarks.finetuning.workload import TIMEOUT, Batch, Workload
from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Json, Report, median
from benchmarks.service import Service, running
from tests.service_fixture import processes_of
from workers.weights.pretrained.files import index_weights

BATCH = Batch(2, 128)
STEPS = 10
REPEATED_STEPS = 4
"""The length of each run after the first, which also serves the comparison of losses."""
LOSS_TOLERANCE = 1e-4
MAX_EXPORT_MB = 200
POLL_SECONDS = 0.02
EXPORTED = "exported"


@dataclass(frozen=True, slots=True)
class Run:
    """Measurements of a finished job."""

    job: str
    peak: int
    """The rank's peak RSS in bytes."""
    seconds: Json
    losses: list[float]


def compare_single_rank(workload: Workload, report: Report) -> None:
    """Train, save and restore in alternating runs. PyTorch's peak memory covers only loading and training."""
    rounds = count_rounds(workload.is_full)
    our_steps, their_steps = (iter([STEPS] + [REPEATED_STEPS] * (rounds - 1)) for _ in range(2))
    sides = {
        "PyTorch": lambda: workload.run_baseline(BATCH, range(next(their_steps))),
        "Muster": lambda: train_and_resume(workload, next(our_steps), report),
        "asynchronous save": partial(time_async_save_in_process, workload),
    }
    baselines, jobs, async_saves = alternate(sides, rounds).values()
    seconds = [run.seconds for run, _ in jobs]
    peaks = [max(run.peak, resumed.peak) / 1e9 for run, resumed in jobs], [each["peak"] / 1e9 for each in baselines]
    fused = [median([step["update"] for step in each["steps"]]) for each in baselines]
    blocked = [each["checkpoint_blocked"] / each["checkpoint_count"] for each in seconds]
    for name, unit, ours, theirs, limit, reference in (
        ("peak memory", "GB", *peaks, 1.1, "PyTorch"),
        ("optimizer update", "s", [each["step_apply"] for each in seconds], fused, 2, "PyTorch's fused AdamW"),
        ("training blocked by a checkpoint", "s", blocked, async_saves, 0.3, "MindSpore's asynchronous save"),
    ):
        ratio = median(ours) / median(theirs)
        report.row(f"{name}, {unit}", median(ours), median(theirs), ratio)
        report.compare(f"SmolLM2-135M, {name}", unit, ours, {reference: theirs})
        report.goal(f"{name} at most {limit} × {reference}", ratio, ratio <= limit)
    run, resumed = jobs[0]
    compare_losses(report, f"{STEPS} training losses", run.losses, baselines[0])
    continued = replace(workload, model=workload.scratch / EXPORTED).run_baseline(BATCH, range(STEPS, STEPS + 1))
    compare_losses(report, "loss of the exported model", resumed.losses[-1:], continued)
    report.figures["rank"] = {"muster": run.seconds, "losses": run.losses, "pytorch": baselines[0]}
    report.figures["rank"] |= {"peak": run.peak, "resumed_peak": resumed.peak}


def train_and_resume(workload: Workload, steps: int, report: Report) -> tuple[Run, Run]:
    """Run a job and one that continues it for a step. The job whose losses are compared is also exported."""
    checkpoint = {"every_seconds": 0, "every_steps": steps - 1}  # one checkpoint, written during the last step
    with running(CORES) as service:
        run = run_job(service, workload, steps=steps, checkpoint=checkpoint)
        resumed = run_job(service, workload, steps=steps + 1, start_from={"job": run.job})
        if steps == STEPS:
            export_model(service, workload, run.job, report)
    return run, resumed


def compare_losses(report: Report, name: str, losses: list[float], baseline: Json) -> None:
    """Report the largest difference from the baseline's losses."""
    error = float(np.max([abs(loss - step["loss"]) for loss, step in zip(losses, baseline["steps"], strict=True)]))
    report.goal(f"{name} within {LOSS_TOLERANCE:g} of PyTorch's", error, error <= LOSS_TOLERANCE)


def run_job(service: Service, workload: Workload, **spec: object) -> Run:
    """Run and measure a single-rank job."""
    return measure_job(service, partial(workload.submit, service, BATCH, **spec))


def measure_job(service: Service, submit: Callable[[], str]) -> Run:
    """Submit a single-rank job and read its peak RSS until the rank exits."""
    submitted = time.time()
    peak = 0
    job = submit()
    for _ in service.client.watch(job, TIMEOUT.total_seconds(), every=0.5):
        for rank in service.client.rows(job, "ranks"):
            while (current := read_memory(rank["pid"], "VmHWM")) and time.time() < submitted + TIMEOUT.total_seconds():
                peak = current
                time.sleep(POLL_SECONDS)
    generation = service.finish(job)
    if not peak or generation["number"] != 1:
        raise RuntimeError(f"the rank of {job} restarted or was never observed")
    losses = [point["value"] for point in service.client.rows(job, "metrics") if point["name"] == "loss"]
    return Run(job, peak, generation["seconds"], losses)


def export_model(service: Service, workload: Workload, job: str, report: Report) -> None:
    """Export the job as a Hugging Face model folder, and report the growth of the API process."""
    pid = processes_of(service.home, "api")[0].pid
    folder = workload.scratch / EXPORTED
    before = read_memory(pid, "VmRSS")
    service.client.export_model(job, folder)
    growth = (read_memory(pid, "VmHWM") - before) / 1e6
    report.row("API process growth during an export, MB", growth, "", "")
    report.goal(f"an export grows the API process by at most {MAX_EXPORT_MB} MB", growth, growth <= MAX_EXPORT_MB)


def read_memory(pid: int, field: str) -> int:
    """Return a field of /proc/PID/status in bytes, or 0 if the process has exited."""
    try:
        found = re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return 1024 * int(found[1]) if found else 0


def time_async_save_in_process(workload: Workload) -> float:
    """Time MindSpore's asynchronous save in a new process, which exits when the file is written."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        seconds = pool.submit(time_async_save, workload).result()
    (workload.scratch / "async.ckpt").unlink(missing_ok=True)  # its write-back would slow down the next run
    return seconds


def time_async_save(workload: Workload) -> float:
    """Return the seconds for which MindSpore's asynchronous save of the weights and both moments blocks its caller."""
    import mindspore as ms

    ms.set_device("CPU")
    state = [
        {"name": f"{kind}.{name}", "data": ms.Parameter(np.ones(tensor.shape, np.float32))}
        for name, tensor in index_weights([workload.model]).items()
        for kind in ("weight", "moment1", "moment2")
    ]
    began = time.perf_counter()
    ms.save_checkpoint(state, str(workload.scratch / "async.ckpt"), async_save=True)
    return time.perf_counter() - began
