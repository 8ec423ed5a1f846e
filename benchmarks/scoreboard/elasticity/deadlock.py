"""The delay of a deadlock: the time from a deadlock in a dataset to the survivor's next step, minus a normal step.

Steps take 9 s, and the timeouts are the defaults. As for a kill, the normal step is the survivor's after the regroup.
Both releases' jobs must end with the weights of an undisturbed job.
"""

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.scoreboard.elasticity.jobs import (
    Job,
    Services,
    StepTimes,
    create_result,
    record_steps,
    run_job,
)
from benchmarks.scoreboard.model import Result
from benchmarks.service import THIS_TREE, Json
from service.settings import ROOT

PROGRAM = ROOT / "benchmarks" / "programs" / "deadlock"
RANKS = 2
PACE_MS = 9000
HUNG_STEP = 6
"""The early timeout applies once four steps have been measured."""
STEPS = HUNG_STEP + 1
NO_REPLACEMENT = {"HANG": {"initial": 600, "most": 600}}
"""The survivor computes the last step alone, which shows its normal step time."""
POLL_SECONDS = 0.02


def measure_deadlock(services: Services) -> Result:
    """Let the last rank of each release's job deadlock. Both jobs wait for their timeouts at the same time."""
    with ExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory())
        params = {"folder": folder, "sample": HUNG_STEP * RANKS - 1}
        spec: Json = {"params": params, "shards": RANKS, "shard_batch": 1, "steps": STEPS, "shuffle": False}
        undisturbed = stack.enter_context(run_job(services[THIS_TREE], PROGRAM, **spec))
        spec |= {"ranks": {"initial": RANKS, "min": 1, "max": RANKS}, "pace_ms": PACE_MS, "backoff": NO_REPLACEMENT}
        jobs = {}
        markers = {}
        times = {}
        for name, service in services.items():  # one at a time, so that no job passes the sample without its marker
            jobs[name] = stack.enter_context(run_job(service, PROGRAM, **spec))
            markers[name] = mark_last_rank(jobs[name], folder)
            times[name] = stack.enter_context(record_steps(jobs[name].find_page(), POLL_SECONDS))
        expected = read_hash(undisturbed)
        for name, job in jobs.items():
            if wrong := check_job(name, job, expected):
                return Result("deadlock", wrong=wrong)
        delays = {name: [compute_delay(times[name], float(markers[name].read_text()))] for name in jobs}
    return create_result("deadlock", delays, "")


def compute_delay(times: StepTimes, deadlocked: float) -> float:
    """Return the seconds from the Unix time of the deadlock to the end of its step, minus the following step."""
    return times[HUNG_STEP] - deadlocked - (times[STEPS] - times[HUNG_STEP])


def mark_last_rank(job: Job, folder: str) -> Path:
    """Select the rank that will deadlock. Return the file into which it will write the Unix time."""
    job.wait_for_ranks(RANKS)
    marker = Path(folder, str(job.list_ranks()[-1]["pid"]))
    marker.touch()
    return marker


def read_hash(job: Job) -> str:
    """Wait for a job's success, and return its weights hash."""
    job.service.finish(job.id)
    result: Json = job.service.client.job(job.id)["result"]
    return str(result["weights_sha256"])


def check_job(name: str, job: Job, expected: str) -> str:
    """Wait for a disturbed job's end. Return what is wrong with it, or ""."""
    if (found := read_hash(job)) != expected:
        return f"{name} ends with the weights {found}, and an undisturbed job with {expected}"
    if (outcome := job.list_generations()[0]["outcome"]) != "HANG":
        return f"{name} reports the deadlock as {outcome}"
    return f"{name} has redone committed steps" if job.count_redone_steps() else ""
