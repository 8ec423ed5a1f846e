"""Preemption latency on a real service: from an urgent job's submission to the launch of its ranks.

Two teams fill 8 slots with four paced jobs. One urgent job then needs only shrinking, and a second one also needs a
suspension, which includes a checkpoint. Every job's final weights are compared with an undisturbed single-rank run.
"""

import sys
import tempfile
from datetime import datetime
from pathlib import Path

from benchmarks.report import Report, options
from benchmarks.service import Json, Service, running
from tests.e2e.jobs import held, undisturbed
from tests.eventually import eventually
from tests.service_fixture import TINY

MICRO_BATCHES = 4
MICRO_BATCH_SIZE = 8
PAUSE_PER_SAMPLE = 0.01
EPOCHS = 100
LONGEST_STEP = MICRO_BATCHES * MICRO_BATCH_SIZE * PAUSE_PER_SAMPLE / 2
"""Step time in seconds of a job with two ranks, the fewest that a job has before it shrinks."""
BACKGROUND = (("red", "normal", 1, 2), ("red", "low", 2, 2), ("blue", "normal", 1, 2), ("blue", "normal", 1, 2))
"""Team, priority, and minimum and requested ranks."""
URGENT = (("shrinking", "blue", 2), ("shrinking and suspension", "red", 3))


def submit(service: Service, team: str, priority: str, least: int, ranks: int, params: Json) -> str:
    """Submit a job with a seed of its own."""
    return service.submit(
        TINY,
        team=team,
        priority=priority,
        ranks={"initial": ranks, "min": least},
        shards=MICRO_BATCHES,
        shard_batch=MICRO_BATCH_SIZE,
        epochs=EPOCHS,
        seed=len(service.client.jobs()),
        params=params,
    )


def wait_training(service: Service, job: str, ranks: int) -> None:
    """Wait until a job has completed steps with this many ranks."""
    eventually(lambda: (shown := service.client.job(job))["step"] > 5 and shown["ranks"] == ranks, 300)


def measure_wait(service: Service, job: str) -> float:
    """Return the seconds from a job's submission until it was given its capacity."""
    created = service.client.job(job)["created"]
    first = service.client.rows(job, "generations")[0]
    return (datetime.fromisoformat(first["planned_at"]) - datetime.fromisoformat(created)).total_seconds()


def is_undisturbed(shown: Json) -> bool:
    """Return whether a job ended with the result of a local run."""
    alone = undisturbed(TINY, epochs=EPOCHS, seed=shown["spec"]["seed"])
    return shown["phase"] == "SUCCEEDED" and {name: shown["result"][name] for name in alone} == alone


def main() -> int:
    """Run the six jobs."""
    chosen = options(__doc__)
    waits = {}
    report = Report("preemption", ("preemption", "urgent ranks", "submission to launch, s"))
    with running(cpus=8) as service, tempfile.TemporaryDirectory() as folder:
        params = held(Path(folder), PAUSE_PER_SAMPLE)
        service.client.create_team("red", quota={"cpu": 4})
        service.client.create_team("blue", quota={"cpu": 4})
        jobs = [submit(service, *job, params) for job in BACKGROUND]
        for job in jobs:
            wait_training(service, job, 2)
        for kind, team, ranks in URGENT:
            jobs.append(submit(service, team, "urgent", ranks, ranks, params))
            wait_training(service, jobs[-1], ranks)
            waits[kind] = measure_wait(service, jobs[-1])
            report.row(kind, ranks, waits[kind])
        suspended = [job for job in jobs if service.client.job(job)["is_suspended"]]
        Path(folder, "held").unlink()
        ended = [service.client.wait(job, 600) for job in jobs]
    equal = sum(map(is_undisturbed, ended))
    redone = sum(job["steps_redone"] + job["faults"] for job in ended)
    report.figures = {"seconds": waits, "step_seconds": LONGEST_STEP}
    limit = 2 + LONGEST_STEP
    report.goal(
        f"capacity by shrinking: ≤ 2 s and one step ({limit:g} s)", waits["shrinking"], waits["shrinking"] <= limit
    )
    report.goal("jobs suspended: only the low-priority one", len(suspended), suspended == [jobs[1]])
    report.goal("jobs with their undisturbed hash: 6", equal, equal == len(jobs) == 6)
    report.goal("steps repeated or faults counted: 0", redone, redone == 0)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
