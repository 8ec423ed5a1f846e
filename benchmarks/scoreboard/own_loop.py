"""An unmodified script with its own training loop, beside the same job with `resume: script`, which is rerun.

Recovery is the time from SIGKILL after 100,000 steps until the script passes the step at which it was killed. It
includes the steps since the last checkpoint. A rerun takes equally long wherever it is killed, so the reference is
killed at once, and timed until the same step. Both jobs must log the same losses.

The step time is the mean of an epoch after a warm-up, and includes the data pipeline. The jobs alternate until their
ratio is stable, and must end with the same weights.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.recipe_jobs import CORES, confine_to_cores
from benchmarks.repeats import alternate_until_stable
from benchmarks.report import Json
from benchmarks.scoreboard.elasticity.jobs import Job, kill_rank, wait_until
from benchmarks.scoreboard.model import Request, Result
from benchmarks.scoreboard.rows import ROWS
from benchmarks.service import Service, running
from service.settings import ROOT

SCRIPTS = ROOT / "benchmarks" / "programs" / "own_loop"
KILL_STEPS = 100_000, 105_000
IN_FLIGHT_SECONDS = 0.1
POLL_SECONDS = 0.05
ROUNDS = range(8, 25)
"""Step times differ by 15 % between processes, so many short runs resolve more than a few long ones."""


def measure(request: Request) -> Iterator[Result]:
    """Run the selected rows on one service."""
    confine_to_cores()
    with running(cpus=CORES) as service:
        if "loop-recovery" in request.rows:
            yield measure_recovery(service, request.scratch)
        if "loop-step" in request.rows:
            yield measure_step(service, request.scratch)


def measure_recovery(service: Service, scratch: Path) -> Result:
    """Time the recovery by fast-forward, and by a rerun."""
    resumed_log = scratch / "resumed.log"
    rerun_log = scratch / "rerun.log"
    with run_long_job(service, resumed_log, "auto") as job:
        resumed = [time_recovery(job, resumed_log, step) for step in KILL_STEPS]
        rerun_reason = find_rerun(service, job.id)
    with run_long_job(service, rerun_log, "script") as job:
        rerun = time_recovery(job, rerun_log, 1, KILL_STEPS[0])
        wait_for_step(rerun_log, find_last_step(resumed_log))
    losses = read_lines(resumed_log)
    wrong = "" if losses == read_lines(rerun_log)[: len(losses)] else "the losses differ from those of the rerun"
    return Result("loop-recovery", resumed, {"rerun": [rerun]}, rerun_reason or wrong)


@contextmanager
def run_long_job(service: Service, log: Path, resume: str) -> Iterator[Job]:
    """Submit the endless script, and cancel it on exit."""
    fields: Json = {"backoff": {"RANK_CRASH": {"initial": 0.2, "most": 0.2}}, "checkpoint": {"every_seconds": 1}}
    job = service.client.run(SCRIPTS / "long_run.py", str(log), resume=resume, **fields)["id"]
    try:
        yield Job(service, job)
    finally:
        service.client.cancel(job)
        service.client.wait(job, 60)


def time_recovery(job: Job, log: Path, kill_step: int, reached_step: int = 0) -> float:
    """Kill the rank at a step. Return the seconds until the script passes its furthest step, or `reached_step`."""
    wait_for_step(log, kill_step)
    killed = kill_rank(job.list_ranks()[0])
    time.sleep(IN_FLIGHT_SECONDS)
    wait_for_step(log, max(reached_step, find_last_step(log)) + 1)
    return time.time() - killed


def read_lines(log: Path) -> list[str]:
    """Return the complete lines, each with a step and its loss."""
    return log.read_text().split("\n")[:-1] if log.exists() else []


def find_last_step(log: Path) -> int:
    """Return the last logged step, or 0."""
    lines = read_lines(log)
    return int(lines[-1].split()[0]) if lines else 0


def wait_for_step(log: Path, step: int) -> None:
    """Wait until the script has logged this step or a later one."""
    wait_until(lambda: find_last_step(log) >= step, f"step {step} in {log.name}", POLL_SECONDS)


def measure_step(service: Service, scratch: Path) -> Result:
    """Run the classifier with and without recording, in turns."""
    runs = {resume: partial(run_classifier, service, scratch, resume) for resume in ("auto", "script")}
    recorded, unrecorded = alternate_until_stable(runs, find_step_ms, ROWS["loop-step"].tolerance, ROUNDS).values()
    wrong = "" if len({report["weights"] for report in recorded + unrecorded}) == 1 else "the final weights differ"
    return Result("loop-step", [*map(find_step_ms, recorded)], {"unrecorded": [*map(find_step_ms, unrecorded)]}, wrong)


def find_step_ms(report: Json) -> float:
    """Return the mean step time of the last epoch, in milliseconds."""
    return float(1000 * report["seconds"][-1])


def run_classifier(service: Service, scratch: Path, resume: str) -> Json:
    """Return the script's report. Raises RuntimeError if the job has stopped recording."""
    report = scratch / "report.json"
    report.unlink(missing_ok=True)
    job = service.client.run(SCRIPTS / "classifier.py", str(report), resume=resume)["id"]
    service.finish(job)
    if resume == "auto" and (reason := find_rerun(service, job)):
        raise RuntimeError(reason)
    return dict(json.loads(report.read_bytes()))


def find_rerun(service: Service, job: str) -> str:
    """Return the text of a job's first RERUN event, or ""."""
    return next((event["text"] for event in service.client.rows(job, "events") if event["kind"] == "RERUN"), "")
