"""The training step's data loader, which prefetches when reading is slow.

A prefetched micro-batch has the effects of reading it in the rank: its arrays, its metrics and the state in which it
leaves the global RNGs. Whenever the worker cannot provide one, the rank reads it itself.
"""

import logging
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from itertools import islice
from statistics import median
from typing import Any

import psutil

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.feed import Feed, LoadedBatch, are_equal, to_aligned
from workers.data.prefetch.announcer import Announcer
from workers.data.prefetch.caught_errors import CaughtErrors
from workers.data.prefetch.confinement import find_writable_mapping
from workers.data.prefetch.worker import Key, Worker
from workers.data.seeding import capture_generators, restore_generators
from workers.numerics.sampling import Sampling
from workers.rank_hooks import RankHooks

DEPTH = 3
"""The number of micro-batches read ahead."""
WINDOW_STEPS = 8
WINDOW_SECONDS = 1.0
"""A measurement lasts at least this long, and at least WINDOW_STEPS steps."""
BACKOFF = 4
"""The factor by which measurements get longer each time a worker is stopped."""
TIMEOUT_STEPS = 20
"""A worker's read gets as long as hang detection gives the rank's own: this many steps, and at least `limits.step`."""
SLOW_READ_FACTOR = 10
MIN_SLOW_SECONDS = 0.1
"""A read is slow if it exceeds both this time and that multiple of the typical one."""
MIN_BATCH_SECONDS = 1e-3
"""Reading a micro-batch must take this long to outweigh its transfer between processes."""
MIN_READ_SHARE = 0.05
MIN_IDLE_CORES = 0.5
"""With fewer, a worker takes its CPU time from the ranks. A trial misses that if several ranks fork together."""
MAX_SLOWDOWN = 1.03
"""Equal step times keep the worker: the gain appears only once the slowest peer prefetches too."""
MAX_SHAPES = 1024
log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ReadTime:
    """The seconds that one step took, and spent reading samples."""

    total: float
    reading: float
    waiting: float = 0.0
    """The part of `reading` that used no CPU."""


def summarize_steps(steps: Sequence[ReadTime]) -> ReadTime:
    """Return the medians, which ignore compilations and evaluations."""
    return ReadTime(*(median(getattr(step, field.name) for step in steps) for field in fields(ReadTime)))


def is_input_bound(step: ReadTime, batches: int, idle_cores: float) -> bool:
    """Return whether a worker could hide enough of the reading to be tried."""
    hidden = step.reading if idle_cores >= MIN_IDLE_CORES else step.waiting
    return batches > 0 and hidden >= max(MIN_BATCH_SECONDS * batches, MIN_READ_SHARE * step.total)


def read_idle_seconds() -> float:
    """Return the total idle time of the cores that this process may use."""
    cores = psutil.cpu_times(percpu=True)
    usable = os.sched_getaffinity(0)
    if max(usable) < len(cores):  # otherwise, as in some containers, the list has its own numbering
        cores = [cores[index] for index in usable]
    return float(sum(core.idle + core.iowait for core in cores))


def is_slower(trial: ReadTime, baseline: ReadTime) -> bool:
    """Return whether the worker slows training down, as it can on a node without a free core."""
    return trial.total > MAX_SLOWDOWN * baseline.total


@dataclass(frozen=True, slots=True)
class Safeguards:
    """What a loader must know about its rank in order to prefetch."""

    can_fork: Callable[[], bool]
    hash_model: Callable[[], int]
    """Hashes the Python state that the model can see, which reading must not change."""
    patience: float
    """The spec's `limits.step`."""


@dataclass(frozen=True, slots=True)
class Prefetched:
    """A micro-batch and the side effects of reading it."""

    batch: LoadedBatch
    metrics: dict[str, tuple[float, float]]
    generators: Any
    seconds: float
    has_caught_error: bool


class Loader:
    """Reads a rank's training micro-batches. Without `safeguards`, it never forks a worker."""

    def __init__(self, feed: Feed, sampling: Sampling, hooks: RankHooks, safeguards: Safeguards | None = None) -> None:
        self._feed = feed
        self._sampling = sampling
        self._hooks = hooks
        self._announcer = Announcer(feed, sampling, hooks) if sampling.is_stream and feed.can_prefetch else None
        self._safeguards = None if feed.can_prefetch else safeguards  # a forked worker would lack the sources' threads
        self._worker: Worker | None = None
        self._micro_batches = range(0)
        self._latest = -1
        self._received = 0
        self._received_before_step = 0
        self._slow_read_seconds = 0.0
        self._caught_errors: CaughtErrors | None = None
        """Set only in the worker."""
        self._window: list[ReadTime] = []
        self._window_scale = 1
        self._window_began = 0.0
        self._idle_before_window = 0.0
        self._step_began = 0.0
        self._reading = 0.0
        self._waiting = 0.0
        self._baseline: ReadTime | None = None
        """The step time without the worker, while it is on trial."""
        self._is_model_unchanged: Callable[[], bool] = lambda: False
        """Whether the model's Python state in this process is the one at the fork."""
        self.read_seconds = 0.0
        """How long the latest micro-batch took to read, here or in the worker. A stream's threads are not timed."""
        self.shapes: set[tuple[tuple[int, ...], ...]] = set()
        """The shapes of the first MAX_SHAPES micro-batches that differ in them."""
        self.warnings: list[Reason] = []
        """Messages that the training loop has yet to send."""
        self._on_wait: Callable[[], None] = lambda: None

    def begin_step(self, micro_batches: range, on_wait: Callable[[], None] = lambda: None) -> None:
        """Set this rank's micro-batches, and start or stop the worker according to the recent step times.

        `on_wait` suspends the rank's own timeout while the worker's applies.
        """
        self._on_wait = on_wait
        if self._safeguards is None:
            self._micro_batches = micro_batches
            return
        now = time.perf_counter()
        # Half of a new worker's first steps read twice for a comparison, which would make it look slow.
        if self._received.bit_length() == self._received_before_step.bit_length():
            self._window.append(ReadTime(now - self._step_began, self._reading, self._waiting))
        length = min(len(self._window) / WINDOW_STEPS, (now - self._window_began) / WINDOW_SECONDS)
        if micro_batches != self._micro_batches:
            self._micro_batches = micro_batches
            self._baseline = None
            self._begin_window(now)
        elif length >= self._window_scale:
            idle_cores = (read_idle_seconds() - self._idle_before_window) / (now - self._window_began)
            self._adapt(summarize_steps(self._window), idle_cores, self._safeguards)
            self._begin_window(now)
        self._step_began = now
        self._received_before_step = self._received
        self._reading = 0.0
        self._waiting = 0.0
        self._latest = -1

    def _begin_window(self, now: float) -> None:
        self._window = []
        self._window_began = now
        self._idle_before_window = read_idle_seconds()

    def _adapt(self, measured: ReadTime, idle_cores: float, safeguards: Safeguards) -> None:
        baseline = self._baseline
        self._baseline = None
        if self._worker is not None:
            if baseline is not None and is_slower(measured, baseline):
                self._back_off("steps were faster without it")
        elif is_input_bound(measured, len(self._micro_batches), idle_cores) and safeguards.can_fork():
            if path := find_writable_mapping():
                self._back_off(f"{path} is mapped for writing")
                return
            self._baseline = measured
            timeout = max(safeguards.patience, TIMEOUT_STEPS * measured.total)
            batch_seconds = measured.reading / max(1, len(self._micro_batches))
            self._slow_read_seconds = max(MIN_SLOW_SECONDS, SLOW_READ_FACTOR * batch_seconds)
            model_state = safeguards.hash_model()
            self._is_model_unchanged = lambda: safeguards.hash_model() == model_state
            log.info(
                "prefetching started: reading samples took %.0f%% of a step", 100 * measured.reading / measured.total
            )
            try:
                self._worker = Worker(self._read_in_worker, timeout)
                self._received = 0
            except OSError as error:
                self._back_off(str(error))

    def stop(self) -> None:
        """End the worker after its current read. If it has hung or crashed, no other is started."""
        if self._worker is not None and self._worker.stop():
            self._safeguards = None
            self.warnings.append(warning := Reason.of("data_prefetch_interrupted"))
            log.warning("%s", warning)  # a rank that is leaving sends no further notes
        self._worker = None

    def _back_off(self, why: str) -> None:
        log.info("prefetching stopped: %s", why)
        self.stop()
        self._window_scale *= BACKOFF

    def fetch(self, step: int, micro_batch: int) -> LoadedBatch:
        """Return a micro-batch of the current step."""
        began = time.perf_counter()
        cpu_began = time.thread_time()
        key = (step, micro_batch)
        # An interleaved pipeline reads each micro-batch once per virtual stage. Only the first read is prefetched.
        prefetched = None
        if self._worker is not None and micro_batch > self._latest:
            prefetched = self._receive(self._worker, key)
        batch = self._read(key) if prefetched is None else self._adopt(prefetched, key)
        if self._announcer is not None:  # after the read, with which the source's threads would compete for the GIL
            self._announcer.advance(step, micro_batch, self._micro_batches)
        if len(self.shapes) < MAX_SHAPES:
            self.shapes.add(tuple(array.shape for array in batch.arrays))
        self._latest = max(self._latest, micro_batch)
        waited = time.perf_counter() - began
        self._reading += waited
        self._waiting += waited - (time.thread_time() - cpu_began)
        if not self._feed.can_prefetch:
            self.read_seconds = waited if prefetched is None else prefetched.seconds
        return batch

    def _read(self, key: Key) -> LoadedBatch:
        return self._feed.fetch(self._sampling.ids(*key), self._sampling.epoch_of(key[0]))

    def _receive(self, worker: Worker, key: Key) -> Prefetched | None:
        horizon = key[0] + DEPTH + 1
        steps = range(key[0], horizon if self._hooks.steps is None else min(horizon, self._hooks.steps))
        keys = (
            (step, micro_batch) for step in steps for micro_batch in self._micro_batches if (step, micro_batch) > key
        )
        upcoming = ((step, micro_batch) for step, micro_batch in keys if micro_batch < self._sampling.occupied(step))
        try:
            prefetched: Prefetched = worker.receive(key, islice(upcoming, DEPTH), self._on_wait)
            self._received += 1
            if self._is_check_due(prefetched):
                worker.await_idle(self._on_wait)
        except OSError:
            self._back_off("the worker could not read a micro-batch in time, without writing, or without the rank")
            return None
        return prefetched

    def _is_check_due(self, prefetched: Prefetched) -> bool:
        """Select the 1st, 2nd, 4th, 8th, ... micro-batch, and each that may have replaced a sample after an error.

        A library's handlers are not traced. Its slow read may have timed out on a thread that only the rank has.
        """
        is_suspect = prefetched.has_caught_error or prefetched.seconds > self._slow_read_seconds
        return is_suspect or self._received.bit_count() == 1

    def _adopt(self, prefetched: Prefetched, key: Key) -> LoadedBatch:
        """Apply a prefetched micro-batch, or compare it with the rank's own read."""
        # An evaluation may have changed state of the model that this read would set back.
        can_adopt = not self._is_check_due(prefetched) and self._is_model_unchanged()
        if can_adopt and self._hooks.merge_metrics(prefetched.metrics):
            if prefetched.generators is not None:
                restore_generators(prefetched.generators)
            return LoadedBatch(prefetched.batch.ids, tuple(map(to_aligned, prefetched.batch.arrays)))
        own = self._read(key)
        if not are_equal(own.arrays, prefetched.batch.arrays):
            if self._received > 2 and not prefetched.has_caught_error:  # unchecked micro-batches may have differed too
                raise ProgramError(Reason.of("data_prefetch_differs"))
            self._back_off("the worker read other values than the rank")
            self._safeguards = None
        return own

    def _read_in_worker(self, key: Key) -> Prefetched:
        self._hooks.take_metrics()  # those that the rank had recorded before the fork
        self._caught_errors = self._caught_errors or CaughtErrors()
        began = time.perf_counter()
        batch = self._read(key)
        seconds = time.perf_counter() - began
        has_caught_error = self._caught_errors.end_read()
        if not self._is_model_unchanged():
            raise SystemExit
        generators = None if self._feed.is_plain else capture_generators()
        return Prefetched(batch, self._hooks.take_metrics(), generators, seconds, has_caught_error)
