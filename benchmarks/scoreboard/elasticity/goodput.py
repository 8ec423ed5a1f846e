"""Goodput: the throughput of a job that loses one of four ranks every 15 s, relative to its undisturbed throughput.

It includes the time on three ranks while a replacement starts. Both releases train the paced digits model at the same
time, and their kills alternate. Eight kills show whether the backoff grows.
"""

import time
from contextlib import ExitStack
from itertools import cycle, islice

import numpy as np

from benchmarks.scoreboard.elasticity.jobs import (
    Services,
    StepTimes,
    compare_jobs,
    create_result,
    kill_rank,
    record_steps,
    run_jobs,
    wait_for_steps,
)
from benchmarks.scoreboard.model import Result
from benchmarks.service import DIGITS, Json

RANKS = 4
KILLS = 8
KILL_INTERVAL_SECONDS = 15.0
UNDISTURBED_SECONDS = 5.0
POLL_SECONDS = 0.01
SPEC: Json = {
    "shards": 8,
    "shard_batch": 4,
    "pace_ms": 200,
    "checkpoint": {"every_seconds": 5},
    "budgets": {"RANK_CRASH": None},
}


def measure_goodput(services: Services) -> Result:
    """Kill the last rank of each release's job at a fixed interval."""
    first_kills = dict[str, float]()
    with run_jobs(services, DIGITS, RANKS, **SPEC) as jobs, ExitStack() as stack:
        times = {name: stack.enter_context(record_steps(job.find_page(), POLL_SECONDS)) for name, job in jobs.items()}
        for each in times.values():
            wait_for_steps(each, 1)
        time.sleep(UNDISTURBED_SECONDS)
        turn = KILL_INTERVAL_SECONDS / len(jobs)
        for name in islice(cycle(jobs), KILLS * len(jobs)):
            _, *others = jobs[name].list_ranks()  # the first rank's steps are timed
            if not others:
                raise RuntimeError(f"the replacements of {name} do not join between kills; use an idle machine")
            first_kills.setdefault(name, kill_rank(others[-1]))
            time.sleep(turn)
        time.sleep(turn)
        for each in times.values():
            wait_for_steps(each, 1)
        wrong = compare_jobs(jobs)
    disturbed = min(first_kills.values())
    figures = {name: [compute_goodput(times[name], disturbed, first_kills[name])] for name in jobs}
    return create_result("goodput", figures, wrong)


def compute_goodput(times: StepTimes, disturbed: float, first_kill: float) -> float:
    """Return the throughput in the intervals from a job's first kill, in percent of that before `disturbed`."""
    ends = list(times.values())
    normal_step = np.median(np.diff([end for end in ends if end <= disturbed]))
    seconds = KILLS * KILL_INTERVAL_SECONDS
    first, last = np.interp([first_kill, first_kill + seconds], ends, list(times))
    return float(100 * (last - first) * normal_step / seconds)
