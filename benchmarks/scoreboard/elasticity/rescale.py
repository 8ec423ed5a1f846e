"""The stall of a rescale: the duration of the step that spans it, minus a normal step after it.

A paced MLP with 200 MB of state goes from one rank to two, four, two and one, in one release at a time.
"""

from functools import partial

from benchmarks.scoreboard.elasticity.jobs import (
    NORMAL_STEPS,
    Job,
    Services,
    compute_normal_step,
    create_result,
    find_divergence,
    get_first_step,
    record_steps,
    run_job,
    wait_for_steps,
    wait_until,
)
from benchmarks.scoreboard.model import Result
from benchmarks.service import MLP, THIS_TREE, Json

PATH = (2, 4, 2, 1)
POLL_SECONDS = 0.002
SPEC: Json = {
    "params": {"width": 2900, "samples": 512},
    "ranks": {"initial": 1, "min": 1, "max": max(PATH)},
    "shards": 4,
    "shard_batch": 8,
    "pace_ms": 50,
}


def measure_rescales(services: Services) -> Result:
    """Rescale a job of each release, and compare their gradients up to this tree's last rescale."""
    stalls = {}
    digests = {}
    redone = {}
    steps = 0
    for name, service in services.items():
        with run_job(service, MLP, **SPEC) as job:
            stalls[name] = time_stalls(job)
            steps = steps or get_first_step(job.list_generations()[-1]) + 1
            digests[name] = job.read_fingerprints(steps)
            redone[name] = job.count_redone_steps()
    ours, theirs = digests.values()
    return create_result("rescale", stalls, find_divergence(ours, theirs, redone[THIS_TREE]))


def time_stalls(job: Job) -> list[float]:
    """Return the stall of each rescale, in seconds."""
    job.wait_for_ranks(1)
    stalls = []
    with record_steps(job.find_page(), POLL_SECONDS) as times:
        wait_for_steps(times, 1)
        for ranks in PATH:
            job.service.client.scale(job.id, ranks)
            job.wait_for_ranks(ranks)
            step = get_first_step(job.list_generations()[-1])
            wait_until(partial(times.get, step + NORMAL_STEPS), f"the steps after step {step}")
            stalls.append(times[step] - times[step - 1] - compute_normal_step(times, step))
    return stalls
