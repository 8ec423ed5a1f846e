"""Time from submission to the first step on a new service, compared with PyTorch's start."""

import time
from datetime import datetime
from functools import partial

from benchmarks.finetuning.single_rank import BATCH, STEPS
from benchmarks.finetuning.throughput import CORES
from benchmarks.finetuning.workload import TIMEOUT, Batch, Workload
from benchmarks.repeats import alternate
from benchmarks.report import Report, median
from benchmarks.service import running

ROUNDS = 5
MAX_RATIO = 1.5


def compare_startup(workload: Workload, report: Report) -> None:
    """Alternate between the frameworks. Page faults dominate a start, and their cost varies on a virtual machine."""
    sides = {"PyTorch": partial(time_baseline_start, workload), "Muster": partial(time_job_start, workload)}
    theirs, ours = alternate(sides, ROUNDS).values()
    ratio = median(ours) / median(theirs)
    report.row("submit to first step, s", median(ours), median(theirs), ratio)
    report.compare("SmolLM2-135M, submit to first step", "s", ours, {"PyTorch": theirs})
    report.goal(f"submit to first step at most {MAX_RATIO} × PyTorch", ratio, ratio <= MAX_RATIO)


def time_baseline_start(workload: Workload) -> float:
    """Return the seconds until PyTorch is ready for its first step, whose size does not matter."""
    launched = time.time()
    return workload.run_baseline(Batch(1, 8), range(1))["ready_at"] - launched


def time_job_start(workload: Workload) -> float:
    """Return the seconds until a job trains. A new service has no fork server, so they include MindSpore's import."""
    with running(CORES) as service:
        submitted = time.time()
        job = workload.submit(service, BATCH, steps=STEPS)
        for status in service.client.watch(job, TIMEOUT.total_seconds(), every=0.5):
            if status["phase"] == "RUNNING":
                [generation] = service.client.rows(job, "generations")
                return datetime.fromisoformat(generation["live_at"]).timestamp() - submitted
        raise RuntimeError(service.client.job(job)["reason"])
