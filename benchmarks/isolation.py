"""The cost of `--isolation teams`, with two services that take turns on one machine. Needs root.

Step times are those of the MLP on two ranks. A start lasts from the submission of a team's later `examples/digits` job
to its first step. Kills and rescales are measured as in the `recovery` and `rescale` benchmarks, with the digits job.
"""

import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial

from benchmarks.recovery import measure_kills
from benchmarks.repeats import alternate, count_rounds
from benchmarks.report import Report, format_runs, median, options, p95
from benchmarks.rescale import STALL_ALLOWANCE, rescales
from benchmarks.service import DIGITS, MLP, Service
from tests.isolation.installation import Installation, create_environment, public_folder
from workers.common.local_spec import read_spec

TWO = {"ranks": {"initial": 2, "min": 2, "max": 2}, "conformance": "off"}


def train_demo(service: Service) -> str:
    """Return the hash of the demo's job, which includes the conformance check."""
    service.finish(job := service.submit(DIGITS, **read_spec(DIGITS)))
    return (service.client.job(job)["result"] or {"weights_sha256": job})["weights_sha256"]


def time_steps(service: Service) -> list[float]:
    """Return the median step time of one job, in seconds."""
    return [service.finish(service.submit(MLP, shards=2, shard_batch=32, steps=150, **TWO))["seconds"]["step_whole"]]


def time_start(service: Service) -> list[float]:
    """Return the seconds from a submission to the first step."""
    time.sleep(2)  # Ray replaces the previous job's workers
    began = time.perf_counter()
    job = service.submit(DIGITS, shards=2, shard_batch=16, steps=2, **TWO)
    while not (found := service.client.job(job))["step"] and found["phase"] != "FAILED":
        time.sleep(0.05)
    seconds = time.perf_counter() - began
    service.finish(job)
    return [seconds]


def compare(
    report: Report, services: Mapping[str, Service], name: str, run: Callable[[Service], list[float]], rounds: int
) -> tuple[list[float], float]:
    """Add a row. Return the values with isolation, and the ratio of the medians."""
    runs = alternate({mode: partial(run, service) for mode, service in services.items()}, rounds)
    isolated, plain = ([value for values in runs[mode] for value in values] for mode in ("teams", "off"))
    report.row(f"{name}, s", format_runs(isolated), format_runs(plain))
    return isolated, median(isolated) / median(plain)


def measure_costs(report: Report, services: Mapping[str, Service], rounds: int) -> None:
    """Record all goals."""
    hashes = {*map(train_demo, services.values())}
    report.goal("the demo's job has one hash", len(hashes), len(hashes) == 1)
    _, ratio = compare(report, services, "start of a later job", time_start, rounds)
    report.goal("a later job starts within 1.1 × the time", ratio, ratio <= 1.1)
    _, ratio = compare(report, services, "MLP step", time_steps, rounds)
    report.goal("a step takes at most 1.03 × the time", ratio, ratio <= 1.03)

    def time_kills(service: Service) -> list[float]:
        return [kill.beyond for kill in measure_kills(service, 2, [None] * 4)]

    delays, _ = compare(report, services, "delay added by a killed rank", time_kills, 1)
    report.goal("recovery: median ≤ 0.3 s, p95 ≤ 1 s", format_runs(delays), median(delays) <= 0.3 and p95(delays) <= 1)

    def time_rescales(service: Service) -> list[float]:
        return [change.stall for change in rescales(service, DIGITS)]

    stalls, _ = compare(report, services, "stall of a rescale", time_rescales, 1)
    report.goal(f"rescaling: median stall ≤ {STALL_ALLOWANCE} s", median(stalls), median(stalls) <= STALL_ALLOWANCE)


def main() -> int:
    """Start both services, and compare them."""
    chosen = options(__doc__)
    report = Report("isolation", ("measurement", "with isolation", "without"))
    with ExitStack() as stack:
        python, code = create_environment(stack.enter_context(public_folder()))
        services = {}
        for mode in ("teams", "off"):
            installation = Installation(python, code, stack.enter_context(public_folder()))
            muster = stack.enter_context(installation.running(f"--isolation={mode}"))
            services[mode] = Service(muster.home, muster.client)
        measure_costs(report, services, count_rounds(chosen.full))
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
