"""Does a job live through everything at once, for long, and is nothing left of it? Needs root.

A cluster of a head and four nodes, each with a network of its own, a job of two replicas with two stages of two ranks,
and a fire drill of all faults without an end: five minutes, or thirty with --full. Then: the weights of an undisturbed
run, and memory that has not grown.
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
from workers.local import run_local
from workers.local_spec import read_spec

MINUTES, FULL = 5.0, 30.0
STEP = 0.25
"""Seconds of a paced step, about."""
PACE_MS = 50
SAMPLE = 10.0
MAX_MEMORY_GROWTH = 1.25
NODES, RANKS = 4, 8
LAYOUT = {"tensor": 2, "stages": 2, "min": 1}


def memory(cluster: Machines) -> int:
    """Return the bytes of the controller's own memory, 0 while there is none."""
    try:
        return sum(process.memory_info().rss for process in cluster.processes(HEAD, "service controller"))
    except psutil.Error:
        return 0


def tell(drill: Drill, report: Report) -> None:
    """Add a row for each fault."""
    for fault in sorted({strike["fault"] for strike in drill["strikes"]}):
        struck = [strike for strike in drill["strikes"] if strike["fault"] == fault]
        back = [strike["back"] for strike in struck if strike["back"] is not None] or [0.0]
        report.row(fault, len(struck), median(back), p95(back))


def soak(cluster: Machines, steps: int, report: Report) -> None:
    """Train through a drill without an end."""
    client = cluster.muster.client
    spec = {"pace_ms": PACE_MS, "epochs": None, "steps": steps, "ranks": {"initial": RANKS}, "layout": LAYOUT}
    job = cluster.muster.submit(SPREAD, **spec)
    while client.job(job)["phase"] != "RUNNING":
        time.sleep(0.2)
    client.drill(job, FAULTS, count=1000, seed=1)
    sizes = []
    while (found := client.job(job))["phase"] not in ("SUCCEEDED", "FAILED", "CANCELLED"):
        time.sleep(SAMPLE)
        sizes.append(memory(cluster))
    (drill,) = client.drills(job)
    plain = read_spec(SPREAD) | {"epochs": None, "steps": steps, "checkpoint": {"every_steps": 0, "every_seconds": 0}}
    alone = run_local(plain, SPREAD, 1, cluster.folder / "alone").result
    tell(drill, report)
    report.figures["drill"] = drill
    same = (found["result"] or {}).get("weights_sha256") == alone.weights_sha256
    struck = len(drill["strikes"]) / (steps * STEP / 60)
    report.goal("strikes a minute: 3, or as many as replacements allow", struck, struck >= 2)
    report.goal("the job succeeds", found["phase"], found["phase"] == "SUCCEEDED")
    report.goal("the weights of an undisturbed run", same, same)
    report.goal("each sample once", str(drill["each_sample_once"]), drill["each_sample_once"] is True)
    report.goal("committed steps redone: 0", found["steps_redone"], found["steps_redone"] == 0)
    half = len(sizes) // 2
    growth = max(sizes[half:]) / median([size for size in sizes[:half] if size])
    report.goal(f"the controller's memory grows by less than {MAX_MEMORY_GROWTH:g}", growth, growth < MAX_MEMORY_GROWTH)


def main() -> int:
    """Soak, and look at what is left."""
    chosen = options(__doc__)
    minutes = FULL if chosen.full else MINUTES
    before = shared_memory()
    report = Report("soak", ("fault", "strikes", "trains again after s", "p95"))
    with tempfile.TemporaryDirectory(prefix="muster-soak-") as folder:
        with machines(Path(folder), nodes=NODES) as cluster:
            soak(cluster, int(minutes * 60 / STEP), report)
        left = [process.pid for process in rank_trees() if is_below(process, Path(folder))]
        commands = {process.pid: process.info["cmdline"] or () for process in psutil.process_iter(["cmdline"])}
        left += [pid for pid, command in commands.items() if folder in " ".join(command)]
    report.goal("no process is left", len(left), not left)
    kept = shared_memory() - before
    report.goal("no shared memory is left", len(kept), not kept)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
