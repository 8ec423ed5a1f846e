"""How much longer does a rank compute a shard while others do so on the same cores?

Further processes build the same program, and compute the same shard over and over. They are made before MindSpore has
any threads, so that they need not load it anew. It must not know layouts.
"""

import multiprocessing
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import fmean

import psutil

from workers.compute.engine.step import Step
from workers.rank.session import prepare
from workers.wire.activity import ActivityPage
from workers.wire.protocol import Work

RANKS = 1, 2, 4
"""So many compute at once."""
SECONDS, ROUNDS = 3.0, 4
"""For how long each number of them is measured, and in how many turns."""
Points = tuple[tuple[float, float], ...]
Others = Sequence[Connection]


@dataclass(frozen=True, slots=True)
class Contention:
    """How ranks that share cores slow each other down."""

    mean_seconds: float
    """Mean duration of a micro-batch without other ranks."""
    slowdown: Points
    """Pairs of ranks per core and slowdown factor."""


def shard_of(step: Step) -> Callable[[], object]:
    """Return what computes a shard as a rank does."""
    page = ActivityPage(Path(f"phase-{os.getpid()}"))
    return lambda: step.release([*step.compute(0, (0, 1), page, lambda: None).sums.values()])


def measure_contention(others: Others, work: Work, run: Callable[[], object]) -> Contention | None:
    """Time a micro-batch while other processes compute it too. None without `others`, or without memory for them.

    All processes are pinned to a few neighbouring cores, which may be hardware threads of one physical core.
    """
    if not others or psutil.virtual_memory().available < RANKS[-1] * psutil.Process().memory_info().rss:
        return None
    found, cores = {ranks: list[float]() for ranks in RANKS}, _cores_for(work)
    try:
        for other in others:
            other.send(work)
        for other in others:
            other.recv()
    except (EOFError, OSError):  # one has ended: there was no room for it after all
        return None
    for _ in range(ROUNDS):  # in turns, since machines are faster at some times than at others
        for ranks, seconds in found.items():
            with _at_work(others[: ranks - 1], cores if ranks > 1 else os.sched_getaffinity(0)):
                seconds.append(_mean(run, SECONDS / ROUNDS))
    alone = fmean(found[1])
    return Contention(alone, tuple((ranks / len(cores), fmean(seconds) / alone) for ranks, seconds in found.items()))


def _mean(run: Callable[[], object], seconds: float) -> float:
    """Return the mean of some runs: a step has many shards, slow ones among them."""
    began, runs = time.perf_counter(), 0
    while runs < 2 or time.perf_counter() < began + seconds:
        run()
        runs += 1
    return (time.perf_counter() - began) / runs


@contextmanager
def crowd() -> Iterator[Others]:
    """Make the other processes. Each builds the work that it is sent, and computes from one None to the next."""
    is_alone = len(os.listdir("/proc/self/task")) == 1
    context = multiprocessing.get_context("fork") if is_alone else multiprocessing.get_context("spawn")
    pipes = [context.Pipe() for _ in range(RANKS[-1] - 1)]
    processes = [context.Process(target=_compute, args=(number, pipes), daemon=True) for number in range(len(pipes))]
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


def _compute(number: int, pipes: Sequence[tuple[Connection, Connection]]) -> None:
    """Be one of the others, until the first process has ended."""
    told = pipes[number][1]
    for end in (end for pair in pipes for end in pair if end is not told):
        end.close()
    run: Callable[[], object] = list
    with suppress(EOFError):
        while True:
            asked: Work | None = told.recv()
            if asked is not None:
                os.sched_setaffinity(0, _cores_for(asked))
                run = shard_of(prepare(asked).step)
                run()
            else:
                while not told.poll():
                    run()
                told.recv()
            told.send(None)


def _cores_for(work: Work) -> list[int]:
    """Return as many cores as two ranks may use, beginning with those that share one."""

    def place(core: int) -> tuple[str, int]:
        try:
            return Path(f"/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list").read_text(), core
        except OSError:
            return "", core

    return sorted(os.sched_getaffinity(0), key=place)[: 2 * work.threads]


@contextmanager
def _at_work(others: Others, cores: Iterable[int]) -> Iterator[None]:
    """Let others compute, and this process only on these cores."""
    before = os.sched_getaffinity(0)
    _allow(cores)
    for other in others:
        other.send(None)
    try:
        yield
    finally:
        for other in others:
            other.send(None)
        for other in others:
            other.recv()
        _allow(before)


def _allow(cores: Iterable[int]) -> None:
    """Let all threads of this process use these cores."""
    for name in os.listdir("/proc/self/task"):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(name), cores)
