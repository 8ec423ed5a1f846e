"""Measurement of CPU contention: the slowdown of a micro-batch when ranks share cores.

Load-generating processes build the same program and repeat one micro-batch. They are forked if this process has no
other threads yet, so that they need not import MindSpore again, and spawned otherwise.
"""

import multiprocessing
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import fmean

import psutil

from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Work
from workers.compute.engine.step import Step
from workers.numerics.flat_buffer import aligned_zeros
from workers.rank.preparation import prepare
from workers.rank.preparation.machine_costs import Slowdown

RANKS = 1, 2, 4
"""The numbers of concurrent ranks to measure."""
SECONDS = 3.0
"""Total measurement time per rank count."""
ROUNDS = 4
"""The number of rounds that this time is split into."""
Others = Sequence[Connection]


def create_micro_batch_runner(engine: Step) -> Callable[[], object]:
    """Return a function that computes one micro-batch as in training."""
    page = ActivityPage(Path(f"phase-{os.getpid()}"))
    return lambda: engine.release([*engine.compute(0, (0, 1), page, lambda: None).sums.values()])


def measure_contention(others: Others, work: Work, run: Callable[[], object]) -> tuple[float, Slowdown]:
    """Return a micro-batch's mean seconds alone, and its slowdown while other processes compute it too.

    All processes are pinned to a few neighbouring cores, which may be hardware threads of one physical core. Without
    `others`, or without memory for them, the slowdown is empty.
    """
    if not others:
        return 0.0, ()
    needed_bytes = RANKS[-1] * psutil.Process().memory_info().rss
    if psutil.virtual_memory().available < needed_bytes:
        return 0.0, ()
    timings = {ranks: list[float]() for ranks in RANKS}
    cores = _cores_for(work)
    try:
        for other in others:
            other.send(work)
        for other in others:
            other.recv()
    except (EOFError, OSError):  # a process exited, presumably out of memory
        return 0.0, ()
    for _ in range(ROUNDS):  # interleaved, because machine speed varies over time
        for ranks, seconds in timings.items():
            with _under_load(others[: ranks - 1], cores if ranks > 1 else os.sched_getaffinity(0)):
                seconds.append(_time_mean(run, SECONDS / ROUNDS))
    alone = fmean(timings[1])
    return alone, tuple((ranks / len(cores), fmean(seconds) / alone) for ranks, seconds in timings.items())


def _time_mean(run: Callable[[], object], seconds: float) -> float:
    """Return the mean duration of `run`. The mean predicts a step, which includes slow micro-batches."""
    began = time.perf_counter()
    runs = 0
    while runs < 2 or time.perf_counter() < began + seconds:
        run()
        runs += 1
    return (time.perf_counter() - began) / runs


@contextmanager
def start_load_generators() -> Iterator[Others]:
    """Start the load-generating processes. Sending Work builds a program; sending None starts or stops the load."""
    is_single_threaded = len(os.listdir("/proc/self/task")) == 1
    context = multiprocessing.get_context("fork") if is_single_threaded else multiprocessing.get_context("spawn")
    pipes = [context.Pipe() for _ in range(RANKS[-1] - 1)]
    processes = [
        context.Process(target=_generate_load, args=(number, pipes), daemon=True) for number in range(len(pipes))
    ]
    for process in processes:
        process.start()
    for _, far in pipes:
        far.close()
    try:
        yield [near for near, _ in pipes]
    finally:
        for process in processes:
            process.kill()
            process.join()


def _generate_load(number: int, pipes: Sequence[tuple[Connection, Connection]]) -> None:
    """Run a load generator until the parent exits."""
    pipe = pipes[number][1]
    for pair in pipes:
        for end in pair:
            if end is not pipe:
                end.close()
    run: Callable[[], object] = list  # does nothing until the first Work arrives
    with suppress(EOFError):
        while True:
            work: Work | None = pipe.recv()
            if work is not None:
                os.sched_setaffinity(0, _cores_for(work))
                run = _prepare_load(work)
                run()
            else:
                while not pipe.poll():
                    run()
                pipe.recv()
            pipe.send(None)


def _prepare_load(work: Work) -> Callable[[], object]:
    if work.execution == "graph":
        return create_micro_batch_runner(prepare(work).step)
    from ...compute.blocks.tracing import run_trace  # older versions of MindSpore cannot import them
    from ..preparation.blocks import BlockPartitioner

    program = BlockPartitioner(work, aligned_zeros).program
    return lambda: run_trace(program.blocks, program.traced.batch, program.traced.weights)


def _cores_for(work: Work) -> list[int]:
    """Return enough logical cores for two ranks, grouping hardware threads of the same physical core."""

    def place(core: int) -> tuple[str, int]:
        try:
            return Path(f"/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list").read_text(), core
        except OSError:
            return "", core

    return sorted(os.sched_getaffinity(0), key=place)[: 2 * work.threads]


@contextmanager
def _under_load(others: Others, cores: Iterable[int]) -> Iterator[None]:
    """Run the load generators and pin this process to `cores` within the context."""
    before = os.sched_getaffinity(0)
    _set_affinity(cores)
    for other in others:
        other.send(None)
    try:
        yield
    finally:
        for other in others:
            other.send(None)
        for other in others:
            other.recv()
        _set_affinity(before)


def _set_affinity(cores: Iterable[int]) -> None:
    """Set the CPU affinity of all threads of this process."""
    for name in os.listdir("/proc/self/task"):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(name), cores)
