"""The delay of a kill: the time from SIGKILL of one of two ranks to the survivor's next step, minus a normal step.

Both releases train a small paced MLP at the same time. Each round kills a rank of one job, and then a rank of the
other at the same point of its step. The points are spread evenly over the step, because the delay depends on them.
"""

import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from statistics import mean, median, stdev

from api.responses import Generation
from benchmarks.scoreboard.elasticity.jobs import (
    NORMAL_STEPS,
    Job,
    Services,
    StepTimes,
    compare_jobs,
    compute_normal_step,
    create_result,
    get_first_step,
    kill_rank,
    record_steps,
    run_jobs,
    wait_for_steps,
    wait_until,
)
from benchmarks.scoreboard.model import Result
from benchmarks.service import MLP, Json

KILLS = 24
RANKS = 2
PACE_MS = 50
POLL_SECONDS = 0.001
SPEC: Json = {
    "params": {"width": 64, "samples": 512},
    "shards": RANKS,
    "shard_batch": 16,
    "pace_ms": PACE_MS,
    "conformance": "on",
    "budgets": {"RANK_CRASH": None},
    # No replacement may start, and compete for the cores, before both jobs have recovered.
    "backoff": {"RANK_CRASH": {"initial": 1.5, "most": 1.5}},
}


def measure_kills(services: Services) -> Result:
    """Kill a rank of each release's job in turns."""
    kills = {name: list[dict[str, float]]() for name in services}
    generations = dict.fromkeys(services, 0)
    with run_jobs(services, MLP, RANKS, **SPEC) as jobs:
        for number in range(KILLS):
            generations = {name: job.wait_for_ranks(RANKS, generations[name]) for name, job in jobs.items()}
            order = list(reversed(jobs) if number % 2 else jobs)
            observed = {name: observe_kill(jobs[name], (number + 0.5) / KILLS) for name in order}
            for name, (killed, times) in observed.items():
                kills[name].append(split_delay(killed, times, wait_for_regroup(jobs[name], generations[name])))
        wrong = compare_jobs(jobs)
    delays = {name: [kill["delay"] for kill in each] for name, each in kills.items()}
    return create_result("kill", delays, wrong, **summarize_phases(kills))


def observe_kill(job: Job, fraction: float) -> tuple[float, StepTimes]:
    """Kill the last rank at a fraction of a step. Return that time, and the survivor's step times."""
    victim = job.list_ranks()[-1]
    with record_steps(job.find_page(), POLL_SECONDS) as times:
        wait_until(lambda: len(times) >= 2, "two steps", POLL_SECONDS)
        *_, before, last = times.copy().values()
        time.sleep(max(0.0, last + fraction * (last - before) - time.time()))
        killed = kill_rank(victim)
        wait_for_steps(times, NORMAL_STEPS + 2)  # the survivor may still apply the interrupted step
    return killed, times


def wait_for_regroup(job: Job, after: int) -> Generation:
    """Return the first generation above `after` that has trained."""
    wait_until(lambda: job.list_generations()[-1]["number"] > after, f"a regroup of job {job.id}", 0.1)
    return next(row for row in job.list_generations() if row["number"] > after)


def split_delay(killed: float, times: StepTimes, generation: Generation) -> dict[str, float]:
    """Return a kill's delay, the three phases that add up to it, and the subtracted step, in seconds."""
    step = get_first_step(generation)
    normal = compute_normal_step(times, step)
    delay = times[step] - killed - normal
    detection = datetime.fromisoformat(generation["planned_at"]).timestamp() - killed
    regroup = generation["seconds"]["form"] + generation["seconds"]["copy"]
    return {
        "delay": delay,
        "detection": detection,
        "rendezvous and state": regroup,
        "planning and the first step's excess": delay - detection - regroup,
        "normal step": normal,
    }


def summarize_phases(kills: Mapping[str, Sequence[Mapping[str, float]]]) -> dict[str, float]:
    """Return each phase's medians, and the statistics of the paired differences of the delay, in milliseconds."""
    ours, theirs = kills.values()
    differences = [1000 * (our["delay"] - their["delay"]) for our, their in zip(ours, theirs, strict=True)]
    medians = {
        f"{phase}, {name}, ms": 1000 * median(kill[phase] for kill in each)
        for phase in ours[0]
        for name, each in kills.items()
    }
    return medians | {
        "paired difference, median, ms": median(differences),
        "paired difference, mean, ms": mean(differences),
        "paired difference, standard error, ms": stdev(differences) / len(differences) ** 0.5,
    }
