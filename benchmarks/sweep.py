"""Reproducibility, search quality and slot utilization of successive halving, with 27 trials and the default rungs.

The trials vary an MLP's width, learning rate and momentum. For search quality, random sweeps train every trial to the
end, on handwritten digits and on next-character prediction. Muster's rules and Optuna's `SuccessiveHalvingPruner`,
with the same rungs and one trial at a time, then select from these recorded curves.

Utilization covers four slots from the submission to the end of a paced sweep. A slot is *busy* while a rank holds it,
which includes the rank's startup, and *computing* only during its paced micro-batches.
"""

import json
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

from benchmarks.peers.torch_run import python
from benchmarks.report import Report, create_parser
from benchmarks.service import DIGITS, MLP, Json, Service, running
from service.control.sweep import HalvingSchedule, Run, Score, find_rung, rank_trials
from service.settings import ROOT
from tests.eventually import eventually

PROGRAM = MLP.with_name("tuning")
PRUNER = ROOT / "benchmarks" / "peers" / "optuna_pruning.py"
TASKS: Json = {"digits": {"digits": str(DIGITS / "digits.csv.gz")}, "text": {}}
SPACE = {"params.learning_rate": "log(1e-3, 1)", "params.momentum": "linear(0.1, 0.95)", "params.width": "int(8, 128)"}
TRIALS = 27
SEEDS = 5
SLOTS = 4
STEPS = 180
EVALUATIONS = 9
SCHEDULE = HalvingSchedule(rungs=3, factor=3, mode="min", parallel=8)
JOB: Json = {
    "name": "tuning",
    "program": "program:build",
    "steps": STEPS,
    "shards": 2,
    "shard_batch": 48,
    "conformance": "off",
    "params": TASKS["digits"],
    "ranks": {"initial": 1},
}
PACED: Json = {"shards": 4, "shard_batch": 24, "pace_ms": 100}
Curves = list[list[float]]


def submit_sweep(service: Service, method: str = "halving", seed: int = 0, **changes: Any) -> str:
    """Submit a sweep over a changed JOB, and return its id."""
    sweep = {"job": JOB | {"seed": seed} | changes, "space": SPACE, "method": method, "trials": TRIALS, "seed": seed}
    return str(service.client.submit_sweep(sweep, PROGRAM)["id"])


def list_jobs(service: Service, sweep: str, **filters: Any) -> list[Json]:
    """Return a sweep's jobs."""
    return service.client.jobs(label=[f"sweep={sweep}"], **filters)


def read_outcome(service: Service, sweep: str) -> tuple[str, Json]:
    """Wait for a sweep. Return the winner's hash, and the ranked trials with their values and scores."""
    found: Json = service.client.wait_sweep(sweep)
    winner: Json = service.client.job(found["winner"])
    return winner["result"]["weights_sha256"], [(each["values"], each["scores"]) for each in found["trials"]]


def kill_rank(service: Service, sweep: str) -> bool:
    """Kill a rank of a running trial, and return whether there was one."""
    ranks = (
        row for job in list_jobs(service, sweep, phase="RUNNING") for row in service.client.rows(job["id"], "ranks")
    )
    for pid in filter(None, (row["pid"] for row in ranks)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
            return True
    return False


def disturb_sweep(service: Service, sweep: str, alone: Json) -> None:
    """Kill ranks and the controller in each rung, and let another team's job take all slots in the last."""
    client = service.client
    for step in (1, STEPS // 9, STEPS // 3):
        eventually(lambda step=step: any(job["step"] > step for job in list_jobs(service, sweep)), 600)
        if step == STEPS // 3:
            client.create_team("other", quota={"cpu": SLOTS})
            urgent = {"team": "other", "priority": "urgent", "resources": {"cpu": SLOTS}}
            service.finish(service.submit(PROGRAM, **alone | urgent))
        eventually(lambda: kill_rank(service, sweep), 120)
        service.controller().kill()


def check_reproducibility(report: Report) -> None:
    """Run one sweep on one slot, on four, and with failures. Then run its winner alone."""
    with running(1) as service:
        outcomes = {"one slot": read_outcome(service, submit_sweep(service))}
    weights, [(values, _), *_] = outcomes["one slot"]
    alone = JOB | {"params": JOB["params"] | {name.removeprefix("params."): value for name, value in values.items()}}
    with running(SLOTS) as service:
        outcomes["four slots"] = read_outcome(service, submit_sweep(service))
        disturb_sweep(service, sweep := submit_sweep(service, pace_ms=25), alone)
        outcomes["four slots with failures"] = read_outcome(service, sweep)
        rows = [row for job in list_jobs(service, sweep) for row in service.client.rows(job["id"], "generations")]
        ended: Json = service.client.wait(service.submit(PROGRAM, **alone))
    for name, (found, _) in outcomes.items():
        report.row(f"winning hash, {name}", found[:12], "")
    counts = [sum(row["outcome"] == kind for row in rows) for kind in ("RANK_CRASH", "SUSPENDED")]
    report.goal("trials lost ranks and were preempted", "{} and {} times".format(*counts), all(counts))
    equal = [*outcomes.values()].count(outcomes["one slot"])
    report.goal("one ranking, with identical scores and winning hash", f"{equal} of 3", equal == len(outcomes))
    found = ended["result"]["weights_sha256"]
    report.goal("the winner has the hash of its spec run alone", found[:12], found == weights)


def record_curves(service: Service, task: str, seed: int) -> Iterator[list[float]]:
    """Train all trials to the end, and yield their held-out losses."""
    sweep = submit_sweep(service, "random", seed, params=TASKS[task], evaluate_every=STEPS // EVALUATIONS)
    for trial in sorted(service.client.wait_sweep(sweep)["trials"], key=lambda each: each["number"]):
        values = (row["value"] for row in service.client.rows(trial["jobs"][0], "metrics", name="eval_loss"))
        yield [value for value in values if isinstance(value, float) and math.isfinite(value)]


def halve_curves(curves: Curves) -> tuple[int, int]:
    """Return the winner by the controller's rules, and the number of evaluation intervals that it takes."""
    runs = [Run(str(number), number) for number in range(len(curves))]
    for rung in range(SCHEDULE.rungs):
        for number in find_rung(SCHEDULE, runs)[1]:
            curve = curves[number][: (end := EVALUATIONS // SCHEDULE.get_divisor(rung))]
            score = Score(end, curve[-1] if len(curve) == end else None)
            runs[number] = replace(runs[number], scores=(*runs[number].scores, score), step=len(curve))
    return rank_trials(SCHEDULE, runs)[0].trial, sum(run.step for run in runs)


def prune_curves(curves: Curves) -> tuple[int, int]:
    """Return the same for Optuna."""
    winner, cost = json.loads(
        subprocess.check_output([python(), PRUNER], input=json.dumps([curves, EVALUATIONS]).encode())
    )
    return winner, cost


def judge_selection(curves: Curves, winner: int, cost: int) -> tuple[int, float]:
    """Return the winner's place after full training, and the percentage of all steps that selecting it takes."""
    finals = [curve[-1] if len(curve) == EVALUATIONS else math.inf for curve in curves]
    return 1 + sum(value < finals[winner] for value in finals), 100 * cost / sum(map(len, curves))


def measure_quality(report: Report) -> None:
    """Compare both methods' winners with the results of full training."""
    rows = []
    with running(SLOTS) as service:
        for task, seed in product(TASKS, range(SEEDS)):
            curves = [*record_curves(service, task, seed)]
            rows.append([judge_selection(curves, *select(curves)) for select in (halve_curves, prune_curves)])
            report.row(f"{task}, seed {seed}: winner's place, steps", *(f"{at}, {cost:.0f}%" for at, cost in rows[-1]))
    sides = [*zip(*rows, strict=True)]
    hits = [sum(place <= 3 for place, _ in side) for side in sides]
    most = max(cost for _, cost in sides[0])
    report.row("winner among the best three", *(f"{count} of {len(rows)}" for count in hits))
    report.row("mean steps, %", *(sum(cost for _, cost in side) / len(side) for side in sides))
    report.goal("halving takes at most 35% of the steps", most, most <= 35)
    report.goal("the winner is among the best three in at least 8 of 10 sweeps", hits[0], hits[0] >= 8)


def time_sweep(report: Report, name: str, **changes: Any) -> float:
    """Run a paced sweep on a new service, and return the percentage of busy slots."""
    with running(SLOTS) as service:
        began = time.monotonic()
        read_outcome(service, sweep := submit_sweep(service, **PACED, **changes))
        seconds = time.monotonic() - began
        [usage] = service.client.usage(by="team")["items"]
        paced = sum(job["step"] for job in list_jobs(service, sweep)) * PACED["shards"] * PACED["pace_ms"] / 1000
    busy = 100 * usage["cpu_hours"] * 3600 / (SLOTS * seconds)
    for label, value in {"busy, %": busy, "computing, %": 100 * paced / (SLOTS * seconds), "time, s": seconds}.items():
        report.row(f"{name}: {label}", value, "")
    return busy


def measure_utilization(report: Report) -> None:
    """Measure with and without rescaling."""
    busy = time_sweep(report, "with rescaling")
    time_sweep(report, "without rescaling", ranks={"initial": 1, "max": 1})
    report.goal("at least 85% of the slots are busy", busy, busy >= 85)


SECTIONS = {"utilization": measure_utilization, "reproducibility": check_reproducibility, "quality": measure_quality}


def main() -> int:
    """Run the selected sections."""
    parser = create_parser(__doc__)
    parser.add_argument("--only", choices=SECTIONS, nargs="+", default=SECTIONS, help="run only these sections")
    options = parser.parse_args()
    report = Report("sweep", ("measurement", "Muster", "Optuna"))
    for name in options.only:
        SECTIONS[name](report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
