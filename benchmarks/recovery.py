"""Recovery time from SIGKILL of a rank to the next committed step, broken down by phase.

An external observer polls each rank's step counter. A step is committed once all ranks have applied it. Added delay is
the recovery time minus a normal step. In the paced rows, half of the kills target the all-reduce or the optimizer
update; all others occur at a random time. A 2 × 2 replica has tensor-parallel degree 2 and two pipeline stages. After a
controller outage, timing starts when the controller resumes. Jobs use graph mode unless the row names another. The
conformance check is on, and each job's first kill comes a few steps after it starts. The `soak` benchmark times other
faults.
"""

import os
import random
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise
from pathlib import Path

from benchmarks.pages import page_of
from benchmarks.report import Report, median, options, p95
from benchmarks.service import DIGITS, Json, Service, running
from service.settings import ROOT
from workers.common.wire.activity import Activity, read_page

PARTS = ("detect and decide", "rendezvous", "state transfer", "first step")
AIMED = (Activity.SEND, Activity.GATHER, Activity.APPLY)
PACE_MS = 50
GAPS = 12
"""Number of steps after recovery over which the median step time is measured."""
WARMUP_STEPS = (3, 6)
"""Range of the number of steps that all ranks complete before a kill."""
LIMIT = 60.0
SPREAD: Json = {
    "code": ROOT / "tests" / "programs" / "spread",
    "layout": {"tensor": 2, "stages": 2},
    "resources": {"cpu": 0.25},
}
"""A job of two replicas."""
AWAY = 2.0
"""Duration of the controller outage, in seconds."""


@dataclass(frozen=True, slots=True)
class Kill:
    """One kill: recovery time beyond a normal step, its phases in seconds, and the repeated steps."""

    beyond: float
    gap: float
    parts: tuple[float, ...]
    committed_redone: int
    applied_redone: int


class Pages:
    """External reader of the activity pages of a job's ranks."""

    def __init__(self, service: Service, job: str) -> None:
        self.ranks: list[Json] = service.client.rows(job, "ranks")
        self.paths: dict[int, Path] = {row["host"]: page_of(service, job, row["host"]) for row in self.ranks}

    def steps(self, hosts: Sequence[int]) -> list[int]:
        """Return the number of steps applied on each host."""
        return [read_page(self.paths[host])[1] for host in hosts]

    def wait(self, hosts: Sequence[int], step: int) -> float:
        """Return the time at which all hosts have applied `step` steps. Raises TimeoutError."""
        until = time.perf_counter() + LIMIT
        while min(self.steps(hosts)) < step:
            if time.perf_counter() > until:
                raise TimeoutError(f"no step {step} within {LIMIT:g} s: {self.steps(hosts)}")
            time.sleep(0.0005)
        return time.perf_counter()


def measure_kills(
    service: Service, ranks: int, aims: Sequence[Activity | None], *, has_outage: bool = False, **changes: Json
) -> list[Kill]:
    """Run one job, and kill a rank for each of `aims`. Each kill waits for the previous victim's replacement."""
    spec = {"code": DIGITS, "ranks": {"initial": ranks, "min": 1, "max": ranks}, "shards": ranks, "pace_ms": PACE_MS}
    spec |= {"budgets": {"RANK_CRASH": None}, "backoff": {"RANK_CRASH": {"most": 0.2}}, "conformance": "on"} | changes
    job = service.submit(**spec, shard_batch=16, steps=1_000_000, seed=7)
    kills = [_measure_kill(service, job, ranks, aim, spec["pace_ms"], has_outage=has_outage) for aim in aims]
    service.client.cancel(job)
    service.client.wait(job, 60)
    return kills


def _measure_kill(
    service: Service, job: str, ranks: int, aim: Activity | None, pace: float, *, has_outage: bool
) -> Kill:
    """Kill the last active rank, during activity `aim` or at a random time.

    With `has_outage`, the controller is suspended during the kill, and timing starts when it resumes.
    """
    generation = _wait_for_ranks(service, job, ranks)
    pages = Pages(service, job)
    victim, others = _victim(pages.ranks)
    pages.wait([victim["host"], *others], max(pages.steps(others)) + random.randint(*WARMUP_STEPS))
    if aim is None:
        time.sleep(random.random() * max(pace, 5.0) / 1000 * 1.2)
    else:
        while read_page(pages.paths[victim["host"]])[0] is not aim:
            pass
    if has_outage:
        service.controller().suspend()
    os.kill(victim["pid"], signal.SIGKILL)
    if has_outage:
        time.sleep(AWAY)
        service.controller().resume()
    killed = time.perf_counter()
    wall = time.time()
    applied = [*pages.steps(others), *pages.steps([victim["host"]])]
    target = max(applied) + 1
    back = pages.wait(others, target)
    times = [back] + [pages.wait(others, target + number) for number in range(1, GAPS)]
    gap = median([after - before for before, after in pairwise(times)])
    second = _wait_for_generation(service, job, generation)
    planned = datetime.fromisoformat(second["planned_at"]).timestamp()
    form = second["seconds"]["form"]
    copy = second["seconds"]["copy"]
    parts = (planned - wall, form, copy, (back - killed) - (planned - wall) - form - copy)
    from_step = second["from_step"]
    return Kill((back - killed) - gap, gap, parts, max(0, min(applied) - from_step), max(0, max(applied) - from_step))


def _victim(ranks: Sequence[Json]) -> tuple[Json, list[int]]:
    """Return the last active rank, and the hosts that can continue immediately without it."""
    busy = [row for row in ranks if row["first_shard"] < row["end_shard"]]
    victim = busy[-1]
    if len(busy) < len(ranks):  # the last hot standby holds the same partition and takes over
        staying = [*busy[:-1], ranks[-1]]
    else:  # the rest of the victim's replica waits for a replacement
        staying = [row for row in busy if row["first_shard"] != victim["first_shard"]]
    return victim, [row["host"] for row in staying]


def _wait_for_ranks(service: Service, job: str, ranks: int) -> int:
    """Wait until `ranks` ranks train, and return their generation."""
    until = time.monotonic() + 3 * LIMIT
    while time.monotonic() < until:
        status = service.client.job(job)
        generations = [row["generation"] for row in service.client.rows(job, "ranks")]
        if status["phase"] == "RUNNING" and generations == [status["generation"]] * ranks:
            return status["generation"]
        if status["phase"] == "FAILED":
            break
        time.sleep(0.2)  # frequent polling slows down the starting ranks
    raise TimeoutError(f"{job} did not reach {ranks} ranks: {service.client.job(job)['reason']}")


def _wait_for_generation(service: Service, job: str, after: int) -> Json:
    until = time.monotonic() + LIMIT
    while time.monotonic() < until:
        for row in service.client.rows(job, "generations"):
            if row["number"] > after and row["live_at"] is not None:
                return row
        time.sleep(0.05)
    raise TimeoutError("the next generation did not start training")


def add(report: Report, name: str, runs: Sequence[Kill]) -> list[float]:
    """Add a row for a series of kills. Return their recovery times beyond a normal step, in seconds."""
    beyond = [run.beyond for run in runs]
    parts = [median([run.parts[index] for run in runs]) for index in range(len(PARTS))]
    committed = max(run.committed_redone for run in runs)
    applied = max(run.applied_redone for run in runs)
    gap = median([run.gap for run in runs])
    report.row(name, len(runs), median(beyond), p95(beyond), gap, *parts, committed, applied)
    report.figures[name] = {
        "beyond": median(beyond),
        "p95": p95(beyond),
        "gap": gap,
        "all": [round(value, 4) for value in beyond],
        "committed_redone": committed,
        "applied_redone": applied,
        **dict(zip(PARTS, parts, strict=True)),
    }
    return beyond


def main() -> int:
    """Measure recovery across rank counts, without pacing, after a controller outage and with model parallelism."""
    chosen = options(__doc__)
    report = Report(
        "recovery",
        (
            "job",
            "kills",
            "added delay, s",
            "p95",
            "normal step",
            *PARTS,
            "committed steps repeated",
            "applied steps repeated",
        ),
    )
    random.seed(1)
    count = 10 if chosen.full else 4
    whole: list[Kill] = []
    aims = [AIMED[number % 3] if number % 2 else None for number in range(count)]
    anytime = [None] * count
    by_mode: dict[str, list[Kill]] = {}
    with running(cpus=4) as service:
        for ranks in (2, 3, 4):
            runs = measure_kills(service, ranks, aims)
            add(report, f"{ranks} ranks, paced", runs)
            whole += runs
        unpaced = measure_kills(service, 2, anytime, pace_ms=0)
        fast = add(report, "2 ranks, unpaced", unpaced)
        alone = measure_kills(service, 3, anytime, has_outage=True)
        away = add(report, "3 ranks, after a controller outage", alone)
        spread = measure_kills(service, 8, anytime, **SPREAD)
        add(report, "two 2 × 2 replicas", spread)
        doubled = measure_kills(service, 8, anytime, redundancy=1, **SPREAD)
        replaced = add(report, "one 2 × 2 replica and a hot standby", doubled)
        for mode in ("blocks", "eager"):
            by_mode[mode] = measure_kills(service, 2, aims, execution=mode)
            add(report, f"2 ranks, paced, {mode}", by_mode[mode])
    whole += spread
    beyond = [run.beyond for run in whole]
    report.goal("median ≤ 0.3 s beyond a normal step", median(beyond), median(beyond) <= 0.3)
    report.goal("p95 ≤ 1 s beyond a normal step", p95(beyond), p95(beyond) <= 1.0)
    report.goal("unpaced: median ≤ 0.3 s", median(fast), median(fast) <= 0.3)
    report.goal("unpaced: p95 ≤ 1 s", p95(fast), p95(fast) <= 1.0)
    report.goal("after a controller outage: median ≤ 0.3 s", median(away), median(away) <= 0.3)
    report.goal("after a controller outage: p95 ≤ 1 s", p95(away), p95(away) <= 1.0)
    report.goal("hot standby failover: median ≤ 2 s", median(replaced), median(replaced) <= 2.0)
    for mode, runs in by_mode.items():
        delays = [run.beyond for run in runs]
        report.goal(f"{mode}: median ≤ 0.3 s", median(delays), median(delays) <= 0.3)
        report.goal(f"{mode}: p95 ≤ 1 s", p95(delays), p95(delays) <= 1.0)
        whole += runs
    whole += unpaced + alone + doubled
    redone = max(run.committed_redone for run in whole), max(run.applied_redone for run in whole)
    report.goal("committed steps repeated: 0", redone[0], redone[0] == 0)
    report.goal("applied steps repeated ≤ 1", redone[1], redone[1] <= 1)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
