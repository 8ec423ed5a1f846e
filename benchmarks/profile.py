"""Residual slowdown of training steps after the profiler has run.

Two processes alternate one-second runs of the same program, which cancels drift in machine speed. One of them records a
profile before each round.
"""

import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.report import Report, median, options
from benchmarks.service import DIGITS, MLP, environment_of

ROUNDS = 20
TURN_SECONDS = 1.0
RECORDED = 5


def step_of(code: Path) -> Callable[[], object]:
    """Build a program and return a function that runs one micro-batch and applies its gradients."""
    from workers.common.local_spec import checked, work_of
    from workers.rank.preparation import prepare
    from workers.rank.profiling.contention import create_micro_batch_runner

    spec = {"program": "program:build", "shards": 2, "shard_batch": 32, "steps": 10}
    step = prepare(work_of(checked(spec, 1), code, 0, str(Path.cwd()))).step
    micro_batch = create_micro_batch_runner(step)
    return lambda: (micro_batch(), step.model.apply())


def run_worker(code: Path, channel: Connection) -> None:
    """On each request, optionally record a profile, then run steps and reply with the median step time."""
    from workers.compute.device.profiler import Operators

    os.environ |= environment_of(code)
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        step = step_of(code)
        while (is_profiled := channel.recv()) is not None:
            if is_profiled:
                operators = Operators()
                operators.begin()
                for _ in range(RECORDED):
                    step()
                operators.end()
                operators.drop()
            took = list[float]()
            until = time.perf_counter() + TURN_SECONDS
            while time.perf_counter() < until or len(took) < RECORDED:
                began = time.perf_counter()
                step()
                took.append(time.perf_counter() - began)
            channel.send(median(took[2:]))


def quotients(code: Path, rounds: int) -> list[float]:
    """Return each round's ratio of profiled to unprofiled step time.

    After half of the rounds, both processes are restarted with swapped roles to cancel ordering effects.
    """
    context = multiprocessing.get_context("spawn")
    found = list[float]()
    for first in (True, False):
        ends = [context.Pipe() for _ in range(2)]
        processes = [context.Process(target=run_worker, args=(code, far), daemon=True) for _, far in ends]
        for process in processes:
            process.start()
        for number in range(-2, rounds // 2):
            seconds = []
            for place, (near, _) in enumerate(ends):
                near.send(number >= 0 and (place == 0) is first)
                seconds.append(near.recv())
            if number >= 0:
                found.append(seconds[0] / seconds[1] if first else seconds[1] / seconds[0])
        for (near, _), process in zip(ends, processes, strict=True):
            near.send(None)
            process.join()
    return found


def main() -> int:
    """Run the benchmark and report its goal."""
    chosen = options(__doc__)
    report = Report("profile", ("model", "slowdown after profiling, %"))
    for name, code in (("mlp", MLP), ("digits", DIGITS)):
        more = 100 * (median(quotients(code, ROUNDS * (3 if chosen.full else 1))) - 1)
        report.row(name, more)
        report.goal(f"{name}: steps after a profile take at most 1 % longer", more, more <= 1)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
