"""Hang recovery time: from SIGSTOP of a rank to the next committed step, with default timeouts.

An external observer polls each rank's step counter. Ranks are suspended in turn, each after the last was replaced.
In a second job, whose steps take 9 s, one rank pauses three times for 100 s while it loads a sample: for a download,
for retries and for a sleep. None of these may count as a hang. That rank then deadlocks.
"""

import os
import random
import signal
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path

from benchmarks.recovery import PACE_MS, Pages
from benchmarks.report import Report, median, options, p95
from benchmarks.service import DIGITS, Service, running
from service.settings import ROOT
from tests.eventually import eventually

RANKS = 2
LIMIT = 120.0
STALLING = ROOT / "benchmarks" / "programs" / "stalling"
SLOW_PACE_MS = 9000
WARM_UP_STEPS = 6
PAUSES = ("download", "retry", "sleep")
PAUSE_SECONDS = 100


def one_stop(service: Service, job: str, rank: int) -> tuple[float, float]:
    """Suspend a rank at a random time. Return the seconds until its exclusion and until the next committed step."""
    pages = Pages(service, job)
    victim = pages.ranks[rank]
    others = [row["host"] for row in pages.ranks if row["rank"] != rank]
    time.sleep(random.random() * PACE_MS / 1000 * 2)
    os.kill(victim["pid"], signal.SIGSTOP)
    stopped = time.perf_counter()
    wall = time.time()
    # Peers may still apply a step whose gradients the victim has sent; only the next one needs a new group.
    target = max([*pages.steps(others), *pages.steps([victim["host"]])]) + 2
    back = pages.wait(others, target) - stopped
    generations = service.client.rows(job, "generations")
    planned = [datetime.fromisoformat(row["planned_at"]).timestamp() - wall for row in generations]
    return min(seconds for seconds in planned if seconds > 0), back


def submit_slow_job(service: Service, folder: Path) -> str:
    """Submit a job with steps of 9 s, and wait until its ranks know their step time."""
    job = service.submit(
        STALLING,
        params={"folder": str(folder), "seconds": PAUSE_SECONDS},
        ranks={"initial": RANKS, "min": 1, "max": RANKS},
        shards=RANKS,
        shard_batch=4,
        steps=100,
        pace_ms=SLOW_PACE_MS,
        conformance="off",
    )
    wait_whole(service, job)
    pages = Pages(service, job)
    eventually(lambda: min(pages.steps(list(pages.paths))) >= WARM_UP_STEPS, LIMIT)
    return job


def one_stall(service: Service, job: str, folder: Path, name: str) -> tuple[float | None, float]:
    """Stall the last rank's dataset. Return the same times as `one_stop`, with None if the rank is not excluded."""
    pages = Pages(service, job)
    others = [row["host"] for row in pages.ranks[:-1]]
    request = folder / str(pages.ranks[-1]["pid"])
    (folder / "next").write_text(name)
    (folder / "next").rename(request)
    while request.exists():
        time.sleep(0.05)
    began = time.time()
    [step] = pages.steps([pages.ranks[-1]["host"]])
    eventually(lambda: min(pages.steps(others)) > step, LIMIT)
    back = time.time() - began
    generations = service.client.rows(job, "generations")
    planned = [datetime.fromisoformat(row["planned_at"]).timestamp() - began for row in generations]
    return min((seconds for seconds in planned if seconds > 0), default=None), back


def measure_slow_job(service: Service) -> tuple[list[str], float, float]:
    """Return the pauses that were taken for hangs, and the times of `one_stop` for a deadlock that follows them."""
    alarms = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        job = submit_slow_job(service, folder)
        for pause in PAUSES:
            if one_stall(service, job, folder, pause)[0] is not None:
                alarms.append(pause)
                service.client.cancel(job)
                job = submit_slow_job(service, folder)
        detected, back = one_stall(service, job, folder, "deadlock")
        first = service.client.rows(job, "generations")[0]
        service.client.cancel(job)
        service.client.wait(job, 60)
    if detected is None or first["outcome"] != "HANG":
        raise RuntimeError(f"the deadlock ended as {first['outcome']}: {first['cause']}")
    return alarms, detected, back


def wait_whole(service: Service, job: str) -> None:
    """Wait until every rank of the job trains."""
    until = time.monotonic() + LIMIT
    while service.client.job(job)["ranks"] < RANKS or service.client.job(job)["phase"] != "RUNNING":
        if time.monotonic() > until:
            raise TimeoutError("no replacement came")
        time.sleep(0.05)


def main() -> int:
    """Suspend the ranks of a paced job in turn."""
    chosen = options(__doc__)
    count = 20 if chosen.full else 6
    report = Report("hang", ("job", "hangs", "exclusion, s", "next committed step, s", "p95", "max"))
    random.seed(1)
    with running(cpus=4) as service:
        job = service.submit(
            DIGITS,
            ranks={"initial": RANKS, "min": 1, "max": RANKS},
            shards=RANKS,
            shard_batch=16,
            steps=100_000,
            pace_ms=PACE_MS,
            seed=7,
            budgets={"HANG": None},
            backoff={"HANG": {"initial": 0, "most": 0}},
        )
        found = []
        for number in range(count):
            wait_whole(service, job)
            found.append(one_stop(service, job, number % RANKS))
        redone = service.client.job(job)["steps_redone"]
        service.client.cancel(job)
        service.client.wait(job, 60)
        alarms, detected, resumed = measure_slow_job(service)
    back = [item[1] for item in found]
    left = median([item[0] for item in found])
    report.row(f"{RANKS} ranks, paced {PACE_MS} ms", count, left, median(back), p95(back), max(back))
    report.row("A deadlock, steps of 9 s", 1, detected, resumed, resumed, resumed)
    report.figures["stops"] = {"left_out": left, "back": back}
    report.figures["false_alarms"] = alarms
    report.goal("hang recovery: median ≤ 4 s", median(back), median(back) <= 4)
    report.goal("hang recovery: p95 ≤ 6 s", p95(back), p95(back) <= 6)
    report.goal("detection of a deadlock with steps of 9 s ≤ 90 s", detected, detected <= 90)
    report.goal(f"pauses of {PAUSE_SECONDS} s taken for hangs: 0 of {len(PAUSES)}", len(alarms), not alarms)
    report.goal("committed steps repeated: 0", redone, redone == 0)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
