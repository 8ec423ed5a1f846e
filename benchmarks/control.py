"""Controller decision latency and memory usage with 1,000 running jobs.

The real reconciler and SQLite store run against the tests' fake cluster, which isolates the control plane. Latency is
measured from a random rank kill until the job's next generation is committed.
"""

import random
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from queue import SimpleQueue
from threading import Lock

import psutil
import sqlalchemy as sa
from sqlalchemy import Engine

from benchmarks.report import Report, median, options, p95
from service.clock import utc_now
from service.control.lifecycle.draft import Decision
from service.controller.reconciler import Reconciler
from service.controller.stores import Stores
from service.store import tables as t
from service.store.engine import migrate, open_engine, reading
from service.store.jobs import JobStore, Versioned
from service.store.lease import new_term
from service.store.requests import RequestStore
from tests.builders import spec
from tests.fakes.world import FakeCluster, World
from workers.common.storage.folder import FolderStorage

JOBS = 1000
KILLS = 100
NODES = 64
LIMIT = 60.0
TICK = timedelta(seconds=0.1)


class Watched(JobStore):
    """A store that timestamps new generations, because polling the database would distort the measurement."""

    def __init__(self, engine: Engine, term: int) -> None:
        super().__init__(engine, term)
        self.planned: SimpleQueue[tuple[str, float]] = SimpleQueue()

    def commit(self, before: Versioned, decision: Decision, now: datetime) -> Versioned:
        """See JobStore.commit."""
        after = super().commit(before, decision, now)
        if after.snapshot.last > before.snapshot.last:
            self.planned.put((after.snapshot.job.id, time.perf_counter()))
        return after


class Plane:
    """A controller on a fake cluster, with `jobs` jobs of `ranks` ranks each."""

    def __init__(self, folder: Path, jobs: int, ranks: int = 2) -> None:
        self.engine = open_engine(f"sqlite:///{folder / 'muster.db'}")
        bulk = open_engine(f"sqlite:///{folder / 'metrics.db'}", "NORMAL")
        migrate(self.engine, "truth")
        migrate(bulk, "bulk")
        storage = FolderStorage(folder / "storage")
        self.world = World(storage, random.Random(1), {f"n{index}": ranks * jobs / NODES + 4 for index in range(NODES)})
        self.cluster = FakeCluster(self.world)
        term = new_term(self.engine, "benchmark", utc_now())
        self.store = Watched(self.engine, term)
        self.moving = Lock()
        self.news = threading.Event()
        stores = replace(Stores.of((self.engine, bulk), term, storage, "memory"), jobs=self.store)
        self.reconciler = Reconciler(stores, self.cluster, utc_now, lambda: "ab" * 32, ThreadPoolExecutor(1))
        self.names = [f"job{index:04d}" for index in range(jobs)]
        wishes = RequestStore(self.engine)
        # Disable checkpoints: the fake cluster would write them from the controller's process.
        never = {"every_steps": 1_000_000, "every_seconds": 0}
        counts = {"initial": ranks, "min": 1, "max": ranks}
        endless = spec(steps=1_000_000, shards=ranks, ranks=counts, checkpoint=never, budgets={"RANK_CRASH": None})
        for name in self.names:
            wishes.submit(name, endless, utc_now())

    def start(self) -> None:
        """Reconcile until every job is running."""
        while self.training() < len(self.names):
            self.world.advance()
            self.reconciler.run_once(self.cluster.wait(timedelta(0)))

    def training(self) -> int:
        """Return the number of running jobs."""
        with reading(self.engine) as connection:
            return connection.scalar(sa.select(sa.func.count()).where(t.jobs.c.phase == "RUNNING")) or 0

    def run(self, is_over: threading.Event) -> None:
        """Run the reconcile loop while every job advances by one or two steps per second."""
        moved = 0.0
        while not is_over.is_set():
            with self.moving:  # otherwise a concurrent kill would be discarded with the step notifications
                woken = self.cluster.wait(timedelta(0))
                if time.monotonic() - moved > 1:
                    # Step progress does not wake the controller; it is polled.
                    self.world.advance()
                    self.cluster.wait(timedelta(0))
                    moved = time.monotonic()
            self.reconciler.run_once(woken)
            # A host event ends the wait, as it does with Ray.
            self.news.wait(self.reconciler.pause(TICK).total_seconds())
            self.news.clear()


def kill(plane: Plane, job: str) -> float:
    """Kill a rank of a job; return the seconds until its next generation is committed."""
    with plane.moving:
        host = min(name for name in plane.world.of[job] if plane.world.hosts[name].is_well)
        began = time.perf_counter()
        plane.world.kill_rank(host)
        plane.news.set()
    while True:
        planned, at = plane.store.planned.get(timeout=LIMIT)
        if planned == job and at >= began:
            return at - began


def main() -> int:
    """Measure with few jobs and with many."""
    chosen = options(__doc__)
    report = Report("control", ("jobs", "kills", "decision, ms", "p95", "CPU, cores", "memory, MB"))
    for jobs in (10, JOBS):
        with tempfile.TemporaryDirectory(prefix="muster-control-") as folder:
            plane = Plane(Path(folder), jobs)
            plane.start()
            is_over = threading.Event()
            process = psutil.Process()
            loop = threading.Thread(target=plane.run, args=(is_over,))
            loop.start()
            try:
                began = time.perf_counter()
                cpu = sum(process.cpu_times()[:2])
                time.sleep(5)
                share = (sum(process.cpu_times()[:2]) - cpu) / (time.perf_counter() - began)
                chance = random.Random(2)
                waits = []
                for job in chance.sample(plane.names, min(jobs, KILLS if chosen.full else KILLS // 4)):
                    time.sleep(chance.uniform(0, 0.2))
                    waits.append(kill(plane, job))
            finally:
                is_over.set()
                loop.join()
            size = process.memory_info().rss / 1e6
        report.row(jobs, len(waits), 1000 * median(waits), 1000 * p95(waits), share, size)
    report.goal(f"{JOBS} jobs: decision latency at most 50 ms", 1000 * median(waits), median(waits) <= 0.05)
    report.goal(f"{JOBS} jobs: at most 1 GB of memory", size, size <= 1000)
    return report.end(chosen.check)


if __name__ == "__main__":
    sys.exit(main())
