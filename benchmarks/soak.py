"""Soak test: continuous fault injection on a multi-node cluster, with leak checks. Requires root.

A head and four nodes run in separate network namespaces. A job with two replicas (2 pipeline stages × tensor-parallel
degree 2) trains for 5 minutes, or 30 with --full, under all drill faults except `corrupt`, which repeats steps. Its
weights must match a fault-free baseline, and controller memory must stay bounded.
"""

import sys
import tempfile
import time
from pathlib import Path

import psutil

from api.client import Drill
from benchmarks.report import Report, median, options, p95
from service.control.health.drill import FAULTS
from tests.machines import HEAD, Machines, machines
from tests.numerics.runs import SPREAD
from tests.service_fixture import is_below, rank_trees, shared_memory
from workers.common.local_spec import read_spec
from workers.local import run_local

MINUTES = 5.0
FULL = 30.0
STEP = 0.25
"""Approximate duration of a paced step, in seconds."""
PACE_MS = 50
SAMPLE = 10.0
MAX_MEMORY_GROWTH = 1.25
NODES = 4
RANKS = 8
LAYOUT = {"tensor": 2, "stages": 2, "min": 1}


def memory(cluster: Machines) -> int:
    """Return the controller's resident memory in bytes, or 0 while it is down."""
    try:
        return sum(process.memory_info().rss for process in cluster.processes(HEAD, "service controller"))
    except psutil.Error:
        return 0


def report_faults(drill: Drill, report: Report) -> None:
    """Report the recovery time per fault kind."""
    for fault in sorted({strike["fault"] for strike in drill["strikes"]}):
        struck = [strike for strike in drill["strikes"] if strike["fault"] == fault]
        back = [strike["back"] for strike in struck if strike["back"] is not None]
        report.row(fault, len(struck), len(back), *((median(back), p95(back)) if back else ("-", "-")))


def soak(cluster: Machines, steps: int, report: Report) -> None:
    """Train under continuous fault injection and check the result."""
    client = cluster.muster.client
    spec = {"pace_ms": PACE_MS, "epochs": None, "steps": steps, "ranks": {"initial": RANKS}, "layout": LAYOUT}
    job = cluster.muster.submit(SPREAD, **spec)
    while client.job(job)["phase"] != "RUNNING":
        time.sleep(0.2)
    client.drill(job, [fault for fault in FAULTS if fault != "corrupt"], count=1000, seed=1)
    sizes = []
    while (found := client.job(job))["phase"] not in ("SUCCEEDED", "FAILED", "CANCELLED"):
        time.sleep(SAMPLE)
        sizes.append(memory(cluster))
    (drill,) = client.drills(job)
    plain = read_spec(SPREAD) | {"epochs": None, "steps": steps, "checkpoint": {"every_steps": 0, "every_seconds": 0}}
    alone = run_local(plain, SPREAD, 1, cluster.folder / "alone").result
    report_faults(drill, report)
    report.figures["drill"] = drill
    same = (found["result"] or {}).get("weights_sha256") == alone.weights_sha256
    struck = len(drill["strikes"]) / (steps * STEP / 60)
    report.goal("at least 3 faults per minute", struck, struck >= 3)
    report.goal("the job succeeds", found["phase"], found["phase"] == "SUCCEEDED")
    report.goal("weights match the baseline run", same, same)
    report.goal(
        "each sample is trained once per epoch", str(drill["each_sample_once"]), drill["each_sample_once"] is True
    )
    report.goal("committed steps repeated: 0", found["steps_redone"], found["steps_redone"] == 0)
    half = len(sizes) // 2
    growth = max(sizes[half:]) / median([size for size in sizes[:half] if size])
    report.goal(f"controller memory growth factor below {MAX_MEMORY_GROWTH:g}", growth, growth < MAX_MEMORY_GROWTH)


def main() -> int:
    """Run the soak test, then check for leaked processes and shared memory."""
    chosen = options(__doc__)
    minutes = FULL if chosen.full else MINUTES
    before = shared_memory()
    report = Report("soak", ("fault", "injected", "recoveries timed", "recovery s", "p95"))
    with tempfile.TemporaryDirectory(prefix="muster-soak-") as folder:
        with machines(Path(folder), nodes=NODES) as cluster:
            soak(cluster, int(minutes * 60 / STEP), report)
        left = [process.pid for process in rank_trees() if is_below(process, Path(folder))]
        commands = {process.pid: process.info["cmdline"] or () for process in psutil.process_iter(["cmdline"])}
        left += [pid for pid, command in commands.items() if folder in " ".join(command)]
    report.goal("leaked processes: 0", len(left), not left)
    kept = shared_memory() - before
    report.goal("leaked shared memory segments: 0", len(kept), not kept)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
