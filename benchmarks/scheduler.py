"""A simulation of job completion times on Pollux's workloads, and the measured time of one scheduling pass.

The replay runs Muster's `claim_of` and `allocate` after every event and once a minute, on 16 nodes of 4 devices. Step
times are Pollux's measurements of PyTorch on T4 GPUs, without noise, interference or controller delay. A rank trains
30 s after its grant, and each rescale stalls the job for 0.2 s. Muster knows a job's remaining steps, and a placement's
step time only after 5 steps and 5 s in it. Backfill knows all durations. Fairness is the completion time
relative to that on an equal private share of the cluster; read it only beside the mean. Rescales are the mean per job,
and include moves and restarts after a suspension.

The policy's constants were tuned on `tuned-160` and `tuned-320`, so their results are optimistic. The other sets are
held out, but draw on the same trace and models. On each, the elastic policy must beat the strongest baseline in mean
completion time and fairness. It favors short jobs, so the 99th percentile has no such goal: it is published as a
comparison, whether it wins or loses.

These figures are not comparable with Pollux's own, whose simulator is about 10% more pessimistic and whose policy
changes the batch size. The data is not part of this repository: see [the scheduler's design](decisions/scheduler.md).

The pass has 2,000 jobs of 20 teams, with 3 or 4 priorities and 9 resource shapes, on 512 nodes of 8 NPUs. It is the
median of 7, with the claims of unchanged jobs cached as in the controller. On a cluster of this size, the controller
reviews suspensions separately, at most once a second. The review has its own goal. A reconciliation that includes a
review takes the sum of both times.
"""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks.report import Report, create_parser, format_cell, median
from benchmarks.scheduling.baselines import Backfill, Fifo, LeastAttainedService
from benchmarks.scheduling.large_pass import list_states, time_pass
from benchmarks.scheduling.product import Muster
from benchmarks.scheduling.simulation import Policy, SimulatedJob, simulate, summarize
from benchmarks.scheduling.workloads import DataError, Submission, read_sets

DATA_VARIABLE = "MUSTER_WORKLOADS"
BASELINES: Mapping[str, Callable[[], Policy]] = {
    "FIFO gang": Fifo,
    "EASY backfill": Backfill,
    "least attained service": LeastAttainedService,
}
POLICIES: Mapping[str, Callable[[], Policy]] = {
    **BASELINES,
    "Muster, fifo": partial(Muster, "fifo"),
    "Muster, elastic": partial(Muster, "elastic"),
}
GOALS = (
    ("tuned-160", "mean_seconds", "mean completion, s", 2700),
    ("tuned-160", "p99_hours", "p99 completion, h", 13.5),
    ("tuned-160", "fairness_p99", "finish-time fairness, p99", 1.6),
    ("tuned-160", "rescales_mean", "mean rescales per job", 6),
    ("tuned-320", "mean_seconds", "mean completion, s", 5500),
)
TUNING_SETS = ("tuned-160", "tuned-320")
HELD_OUT_GOALS = {"mean_seconds": "mean completion, s", "fairness_p99": "finish-time fairness, p99"}
MAX_RESCALES = 30
MAX_PASS_MS = 200
PASSES = 7


def simulate_with(policy: str, workload: Sequence[Submission]) -> list[SimulatedJob]:
    """Replay a workload with a new instance of the named policy."""
    return simulate(workload, POLICIES[policy]())


def compare_policies(report: Report, sets: Mapping[str, Sequence[Sequence[Submission]]]) -> None:
    """Replay every set with every policy. The top-level figures of a set are those of the elastic policy."""
    with ProcessPoolExecutor() as pool:
        runs = {
            (name, policy): pool.map(partial(simulate_with, policy), workloads)
            for name, workloads in sets.items()
            for policy in POLICIES
        }
        for name in sets:
            results = {policy: summarize(list(runs[name, policy])) for policy in POLICIES}
            report.figures[name] = results["Muster, elastic"] | {"policies": results}
            for policy, figures in results.items():
                keys = "mean_seconds", "p99_hours", "fairness_p99", "rescales_mean", "rescales_max"
                report.row(name, policy, *(figures[key] for key in keys))
    rescale_goals = [(name, "rescales_max", "most rescales of a job", MAX_RESCALES) for name in sets]
    for name, key, label, most in (*GOALS, *rescale_goals):
        if name in sets:
            value = report.figures[name][key]
            report.goal(f"{name}, simulated: {label} ≤ {most:,}", value, value <= most)
    for name in (name for name in sets if name not in TUNING_SETS):
        judge_held_out(report, name)


def judge_held_out(report: Report, name: str) -> None:
    """Compare the elastic policy with the baseline that is strongest in each figure."""
    ours = report.figures[name]
    baselines = {policy: ours["policies"][policy] for policy in BASELINES}
    for key, label in HELD_OUT_GOALS.items():
        best, policy = min((figures[key], policy) for policy, figures in baselines.items())
        value = f"{format_cell(ours[key])} ({policy}: {format_cell(best)})"
        report.goal(f"{name}, held out: {label} < the strongest baseline's", value, ours[key] < best)
    for key, label, unit in (("mean_seconds", "mean", "s"), ("p99_hours", "p99", "h")):
        peers = {policy: figures[key] for policy, figures in baselines.items()}
        report.compare(f"Simulated {label} completion time, {name}", unit, ours[key], peers)


def time_passes(report: Report) -> None:
    """Time a pass in each state of the large cluster."""
    report.figures["pass_ms"] = {}
    for state, jobs in list_states():
        _, first = time_pass(jobs, is_cached=False)
        review, usual = map(median, zip(*(time_pass(jobs, is_cached=True) for _ in range(PASSES)), strict=True))
        report.figures["pass_ms"][state] = {"cached": usual, "first": first, "review": review}
        value = f"{usual:.0f} ({first:.0f} in a new controller)"
        report.goal(f"one pass, {state}: ≤ {MAX_PASS_MS} ms", value, usual <= MAX_PASS_MS)
        report.goal(f"one review, {state}: ≤ {MAX_PASS_MS} ms", f"{review:.0f}", review <= MAX_PASS_MS)


def main() -> int:
    """Run the replays and time the passes."""
    parser = create_parser(__doc__)
    text = f"folder with workloads/, steps.csv and speeds.csv (default: ${DATA_VARIABLE})"
    parser.add_argument("--data", type=Path, default=os.environ.get(DATA_VARIABLE), help=text)
    chosen = parser.parse_args()
    if chosen.data is None:
        parser.error(f"set --data or {DATA_VARIABLE}; docs/decisions/scheduler.md describes the data")
    try:
        sets = read_sets(chosen.data)
    except DataError as error:
        parser.error(str(error))
    columns = "set", "policy", "mean completion, s", "p99, h", "fairness, p99", "rescales", "most rescales of a job"
    report = Report("scheduler", columns)
    time_passes(report)
    compare_policies(report, sets)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
