"""A simulation of job completion times on Pollux's workloads, and the measured time of one scheduling pass.

The replay runs Muster's `claim_of` and `allocate` after every event and once a minute, on 16 nodes of 4 devices. Step
times are Pollux's measurements of PyTorch on T4 GPUs, without noise, interference or controller delay. A rank trains
30 s after its grant, and each rescale stalls the job for 0.2 s. Muster knows a job's remaining steps, and a placement's
step time only after 5 steps and 5 s in it. Backfill knows all durations. Fairness is the completion time
relative to that on an equal private share of the cluster; read it only beside the mean. Rescales are the mean per job,
and include moves and restarts after a suspension.

The policy's constants were tuned on `tuned-160` and `tuned-320`, so their results are optimistic. The other sets are
held out, but draw on the same trace and models.

These figures are not comparable with Pollux's own, whose simulator is about 10% more pessimistic and whose policy
changes the batch size. The data is not part of this repository: see docs/decisions/clusters.md.

The pass has 2,000 jobs of 20 teams, with 3 or 4 priorities and 9 resource shapes, on 512 nodes of 8 NPUs. It is the
median of 7, with the claims of unchanged jobs cached as in the controller. On a cluster of this size, the controller
reviews suspensions separately, at most once a second. A reconciliation with a review takes the sum of both times.
"""

import argparse
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.studies.output import print_header, print_row
from benchmarks.studies.scheduler.baselines import Backfill, Fifo, LeastAttainedService
from benchmarks.studies.scheduler.large_pass import list_states, time_pass
from benchmarks.studies.scheduler.product import Muster
from benchmarks.studies.scheduler.simulation import Policy, SimulatedJob, simulate, summarize
from benchmarks.studies.scheduler.workloads import DataError, Submission, read_sets

POLICIES: Mapping[str, Callable[[], Policy]] = {
    "FIFO gang": Fifo,
    "EASY backfill": Backfill,
    "least attained service": LeastAttainedService,
    "Muster, fifo": partial(Muster, "fifo"),
    "Muster, elastic": partial(Muster, "elastic"),
}
COLUMNS = {
    "mean_seconds": "Mean completion, s",
    "p99_hours": "p99, h",
    "fairness_p99": "Fairness, p99",
    "rescales_mean": "Rescales",
    "rescales_max": "Most rescales of a job",
}
PASSES = 7


def simulate_with(policy: str, workload: Sequence[Submission]) -> list[SimulatedJob]:
    """Replay a workload with a new instance of the named policy."""
    return simulate(workload, POLICIES[policy]())


def compare_policies(sets: Mapping[str, Sequence[Sequence[Submission]]]) -> None:
    """Replay every set with every policy."""
    print_header("Set", "Policy", *COLUMNS.values())
    with ProcessPoolExecutor() as pool:
        runs = {
            (name, policy): pool.map(partial(simulate_with, policy), workloads)
            for name, workloads in sets.items()
            for policy in POLICIES
        }
        for (name, policy), jobs in runs.items():
            figures = summarize(list(jobs))
            print_row(name, policy, *(figures[key] for key in COLUMNS))


def time_passes() -> None:
    """Time a pass in each state of the large cluster."""
    print_header("State", "Pass, ms", "In a new controller, ms", "Review, ms")
    for state, jobs in list_states():
        _, first = time_pass(jobs, is_cached=False)
        review, usual = map(median, zip(*(time_pass(jobs, is_cached=True) for _ in range(PASSES)), strict=True))
        print_row(state, usual, first, review)


def main() -> None:
    """Run the replays and time the passes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="folder with workloads/, steps.csv and speeds.csv")
    chosen = parser.parse_args()
    try:
        sets = read_sets(chosen.data)
    except DataError as error:
        parser.error(str(error))
    time_passes()
    compare_policies(sets)


if __name__ == "__main__":
    main()
