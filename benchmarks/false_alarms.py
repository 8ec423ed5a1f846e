"""False positives of hang detection during evaluation, checkpointing and compilation under CPU contention.

Jobs run back to back for five minutes, or an hour with --full. Any generation that ends early is a false alarm.
"""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.report import Report, options
from benchmarks.service import DIGITS, Service, running

MINUTES = 5.0
FULL = 60.0
LOAD = 4
"""Number of busy-loop processes, sized for two cores."""
RANKS = 2


@contextmanager
def loaded() -> Iterator[None]:
    """Keep the cores busy."""
    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(LOAD)]
    try:
        yield
    finally:
        for process in busy:
            process.kill()
            process.wait()


def one_job(service: Service, number: int) -> list[str]:
    """Train with frequent evaluations and checkpoints, and return the reported failures."""
    job = service.submit(
        DIGITS,
        name=f"calm-{number}",
        ranks={"initial": RANKS, "min": 1, "max": RANKS},
        shards=4,
        shard_batch=16,
        epochs=6,
        seed=number,
        evaluate_every=7,
        checkpoint={"every_steps": 5, "every_seconds": 0},
    )
    service.finish(job)
    rows = service.client.rows(job, "generations")
    return [f"{job}: {row['outcome']}: {row['cause']}" for row in rows if row["outcome"] != "FINISHED"]


def main() -> int:
    """Run jobs under load until the time is up."""
    chosen = options(__doc__)
    minutes = FULL if chosen.full else MINUTES
    report = Report("false_alarms", ("minutes", "jobs", "alarms"))
    alarms = list[str]()
    jobs = 0
    until = time.monotonic() + minutes * 60
    with running(cpus=4) as service, loaded():
        while time.monotonic() < until:
            alarms += one_job(service, jobs)
            jobs += 1
    report.row(minutes, jobs, len(alarms))
    report.figures["alarms"] = alarms
    report.goal("healthy ranks reported as failed: 0", len(alarms), not alarms)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
