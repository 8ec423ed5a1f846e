"""One simulated schedule, and the invariants checked after each reconciliation step.

The real reconciler and SQLite store run against a fake cluster. The controller can crash before or after any store or
cluster call. happenings.py selects the events.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy import Engine

from service.__main__ import log_to_stderr
from service.cluster.names import HostName
from service.cluster.port import Cluster
from service.control.state.job import TERMINAL
from service.control.state.workers import Provider
from service.controller.reconciler import Reconciler
from service.controller.storage_tasks import InlineExecutor
from service.controller.stores import Stores
from service.errors import ClusterUnavailable, Conflict, LeaseLost
from service.store import tables as t
from service.store.engine import reading
from service.store.job_state.requests import RequestStore
from service.store.lease import new_term
from service.store.telemetry.metrics import Series, find_points
from tests.support.builders import NOW
from tests.support.databases import connect
from tests.support.fakes.world import FakeCluster, World
from workers.common.messages import reason
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage
from workers.common.storage.folder import FolderStorage

SETTLE = 300
MESSAGES = (
    (t.jobs, "reason"),
    (t.events, "text"),
    (t.generations, "why"),
    (t.generations, "cause"),
    (t.hosts, "leaves"),
    (t.nodes, "closed"),
    (t.cordons, "why"),
    (t.profiles, "said"),
)
FIXED = {english for english, _ in reason.MESSAGES.values()}
"""Messages that are recognized by their English text."""

# These run after every turn, and building a statement takes longer than executing it.
JOBS = sa.select(t.jobs.c.id, t.jobs.c.phase, t.jobs.c.step, t.jobs.c.reason)
GENERATIONS = sa.select(t.generations.c.job, t.generations.c.number, t.generations.c.seal, t.generations.c.from_step)
OPEN_GENERATIONS = sa.select(t.generations.c.hosts, t.generations.c.state).where(
    t.generations.c.job == sa.bindparam("job"), t.generations.c.state != "ENDED"
)
OPEN_COUNTS = (
    sa.select(t.generations.c.job, t.generations.c.state, sa.func.count().label("open"))
    .where(t.generations.c.state != "ENDED")
    .group_by(t.generations.c.job, t.generations.c.state)
)
KEPT_CHECKPOINTS = sa.select(t.checkpoints).where(t.checkpoints.c.is_deleted.is_(False))
HOSTS = (
    sa.select(t.hosts.c.node, t.jobs.c.team, t.jobs.c.spec["resources"]["cpu"].as_float().label("cpu"))
    .join(t.jobs)
    .where(t.hosts.c.state != "GONE")
)


class Crash(BaseException):
    """A simulated controller crash. It is not an Exception, so that error handlers cannot catch it."""


class Broken(AssertionError):
    """An invariant does not hold."""


@dataclass
class Fuse:
    """Counts calls, and raises Crash before or after a selected one."""

    left: int | None = None
    is_after: bool = False

    def wrap(self, target: Any) -> Any:
        """Wrap an object so that any of its calls can crash the controller."""
        return _Wrapped(target, self)

    def around(self, call: Callable[[], Any]) -> Any:
        """Make one call."""
        burns = self.left == 0
        if self.left is not None:
            self.left -= 1
        if burns and not self.is_after:
            raise Crash
        result = call()
        if burns:
            raise Crash
        return result


class _Wrapped:
    def __init__(self, target: Any, fuse: Fuse) -> None:
        self._target = target
        self._fuse = fuse

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        if not callable(found):
            return found
        return lambda *args, **options: self._fuse.around(lambda: found(*args, **options))


@dataclass
class Controller:
    """One controller process, with its own connections and view of the cluster."""

    engine: Engine
    bulk: Engine
    cluster: FakeCluster
    reconciler: Reconciler
    fuse: Fuse

    def close(self) -> None:
        """Drop the connections, as a killed process does."""
        self.engine.dispose()
        self.bulk.dispose()


@dataclass
class Run:
    """One simulated schedule: a fake cluster, a database and the observations so far."""

    folder: Path
    random: Random
    world: World = field(init=False)
    now: datetime = NOW
    phases: dict[str, str] = field(default_factory=dict)
    steps: dict[str, int] = field(default_factory=dict)
    jobs: list[str] = field(default_factory=list)
    controller: Controller | None = None
    sleeper: Controller | None = None
    log: list[str] = field(default_factory=list)
    looked: Any = None
    limits: dict[str, float] = field(default_factory=dict)
    """The CPU limit of each team that has one."""
    provider: Provider | None = None

    def __post_init__(self) -> None:
        log_to_stderr("controller")  # as in production: pretty-printed tracebacks take seconds each
        storage = FolderStorage(self.folder / "storage")
        self.world = World(storage, self.random, {"a": 2.0, "b": 2.0})
        self.engine = connect(self.folder / "muster.db")

    def clock(self) -> datetime:
        return self.now

    def begin(self) -> Controller:
        """Start a controller."""
        engine = connect(self.folder / "muster.db")
        bulk = connect(self.folder / "metrics.db")
        term = new_term(engine, "simulated", self.now)
        fuse = Fuse()
        cluster = FakeCluster(self.world)
        storage = FolderStorage(self.folder / "storage")
        stores = Stores.of((engine, bulk), term, storage, "memory")
        fused = ("jobs", "bulk", "cordons", "drills", "profiles", "teams", "usage", "sweeps")
        stores = replace(stores, **{name: fuse.wrap(getattr(stores, name)) for name in fused})
        wrapped = cast(Cluster, fuse.wrap(cluster))
        reconciler = Reconciler(stores, wrapped, self.clock, lambda: "ab" * 32, InlineExecutor(), self.provider)
        return Controller(engine, bulk, cluster, reconciler, fuse)

    def turn(self) -> None:
        """Run one loop iteration. After a crash, the next iteration starts a new controller."""
        if self.controller is None:
            try:
                self.controller = self.begin()
            except ClusterUnavailable:
                return
        try:
            woken = self.controller.cluster.wait(timedelta(0))
            self.controller.reconciler.run_once(woken)
        except Crash:
            self.log.append("crash")
            self.controller.close()
            self.controller = None
        except ClusterUnavailable:
            pass
        self.check()

    def wake_sleeper(self) -> None:
        """Resume a deposed controller, whose actions must have no effect."""
        if self.sleeper is None:
            return
        before = self.rows()
        with suppress(LeaseLost, ClusterUnavailable, Crash):
            self.sleeper.reconciler.run_once(frozenset(self.jobs))
        if self.rows() != before:
            raise Broken("a deposed controller wrote rows")
        self.sleeper.close()
        self.sleeper = None

    def rows(self) -> list[Any]:
        """Return all rows of the main database."""
        with reading(self.engine) as connection:
            return [tuple(map(tuple, connection.execute(sa.select(table)))) for table in t.metadata.sorted_tables]

    def check(self) -> None:
        """Check the invariants with SQL queries."""
        self.check_jobs()
        with reading(self.engine) as connection:
            for row in connection.execute(OPEN_COUNTS).mappings():
                _hold(row["open"] == 1, f"{row['open']} {row['state']} generations of {row['job']}")
            kept = [(row.job, row.number, row.step) for row in connection.execute(KEPT_CHECKPOINTS)]
            generations = [dict(row) for row in connection.execute(GENERATIONS).mappings()]
            hosts = connection.execute(HOSTS).all()
        if (kept, generations) != self.looked:
            self._check_lineage(kept, generations)
            self.looked = (kept, generations)
        self._check_capacity(hosts)
        trains = [
            (h.order.work.job, h.rank.generation)
            for h in self.world.hosts.values()
            if h.is_well and h.has_tree and h.rank.state == "training"
        ]
        for job in self.jobs:
            _hold(len({item for item in trains if item[0] == job}) <= 1, f"two generations of {job} train")

    def check_jobs(self) -> None:
        """Check the jobs' rows, and remember their phases and steps."""
        with reading(self.engine) as connection:
            for row in connection.execute(JOBS).mappings():
                self._check_job(row)

    def _check_capacity(self, rows: Sequence[Any]) -> None:
        """Check that the hosts overbook no node and exceed no team's limit."""
        for name, node in self.world.nodes.items():
            _hold(sum(row.cpu for row in rows if row.node == name) <= node.total["CPU"], f"node {name} is overbooked")
        for team, limit in self.limits.items():
            _hold(sum(row.cpu for row in rows if row.team == team) <= limit, f"team {team} exceeds its limit")

    def advance(self, turns: int = 1, seconds: float = 1.1) -> None:
        """Let the fake ranks and the controller work."""
        for _ in range(turns):
            self.world.advance()
            self.now += timedelta(seconds=seconds)
            self.turn()

    def count_launches(self) -> int:
        """Return the number of hosts and generations so far, which grows with every change of the allocation."""
        with reading(self.engine) as connection:
            counts = (sa.select(sa.func.count()).select_from(table) for table in (t.hosts, t.generations))
            return sum(connection.scalar(wanted) or 0 for wanted in counts)

    def _check_lineage(self, kept: list[tuple[str, int, int]], generations: list[dict[str, Any]]) -> None:
        for job in self.jobs:
            there = {e.number: e.step for e in read_lineage(self.world.storage, job) if isinstance(e, Checkpoint)}
            for owner, number, step in kept:
                if owner == job:
                    _hold(there.get(number) == step, f"checkpoint {number} of {job} is lost")
            for row in generations:
                older = [step for owner, number, step in kept if owner == job and number < (row["seal"] or 0)]
                if row["job"] == job and row["from_step"] is not None and older:
                    _hold(
                        row["from_step"] >= max(older), f"generation {row['number']} of {job} went below a checkpoint"
                    )

    def _check_job(self, row: Any) -> None:
        job = row["id"]
        phase = row["phase"]
        known = self.phases.get(job)
        _hold(known not in TERMINAL or known == phase, f"{job} went from {known} to {phase}")
        _hold(row["step"] >= self.steps.get(job, 0), f"the step of {job} went back")
        _hold(bool(row["reason"]), f"{job} has no reason")
        self.phases[job] = phase
        self.steps[job] = row["step"]

    def burn(self) -> None:
        """Have the controller crash at one of its next calls."""
        if self.controller is not None:
            self.controller.fuse.left = self.random.randint(0, 25)
            self.controller.fuse.is_after = self.random.random() < 0.5

    def trains(self, job: str) -> int:
        """Return the job's rank count according to the controller, if it is training with no change planned."""
        with reading(self.engine) as connection:
            open_ones = connection.execute(OPEN_GENERATIONS, {"job": job})
            found = [row.hosts if row.state == "LIVE" else [] for row in open_ones]
        if len(found) != 1:
            return 0
        hosts = [self.world.hosts[HostName(job, number)] for number in found[0]]
        return len(hosts) if all(host.is_well and host.rank.state == "training" for host in hosts) else 0

    def lose_node_of(self, name: HostName) -> None:
        """Kill the node of a host, with all its processes."""
        self.world.lose_node(self.world.hosts[name].order.node)

    def check_in_place(self, job: str) -> None:
        """Check that the job started once and has never restarted."""
        with reading(self.engine) as connection:
            anew = connection.scalars(
                sa.select(t.generations.c.why).where(
                    t.generations.c.job == job, t.generations.c.is_in_place.is_(False), t.generations.c.number > 1
                )
            ).all()
        _hold(not anew, f"{job} started again from a checkpoint: {anew}")

    def settle(self) -> None:
        """Stop injecting faults, and check that every job ends and the controller becomes idle."""
        self.world.return_nodes()
        self.world.is_away = False
        for job in self.jobs:
            with suppress(Conflict):
                RequestStore(self.engine).pause(job, False, self.now)
        for _ in range(SETTLE):
            if all(self.phases.get(job) in TERMINAL for job in self.jobs) and self.jobs:
                break
            self.world.advance()
            self.now += timedelta(seconds=self.random.choice((0.05, 0.3, 1.1)))
            self.turn()
        else:
            raise Broken(f"no end in sight: {self.phases}")
        if self.controller is not None:
            self.controller.fuse.left = None
        for _ in range(3):
            self.world.advance()
            self.now += timedelta(seconds=11)
            self.turn()
        before = self.rows()
        self.turn()
        _hold(self.rows() == before, "rows were written though nothing changed")
        left = [str(name) for name, host in self.world.hosts.items() if host.has_tree]
        _hold(not left, f"hosts are left: {left}")
        with reading(self.engine) as connection:
            _hold(not connection.execute(sa.select(t.ranks)).all(), "ranks of jobs that have ended are shown")
            _hold(not connection.execute(sa.select(t.queue)).all(), "jobs that have ended are in the queue")
        self.check_points()
        self.check_redone()
        self.check_sentences()

    def check_sentences(self) -> None:
        """Check that every message has a code and arguments, and can therefore be translated."""
        with reading(self.engine) as connection:
            for table, text in MESSAGES:
                bare = sa.select(table.c[text]).where(table.c[text] != "", table.c[f"{text}_parts"].is_(None))
                found = set(connection.scalars(bare)) - FIXED
                _hold(not found, f"{table.name}.{text} in English alone: {found}")

    def check_points(self) -> None:
        """A job that succeeded has each point of its metric and each bad step's event, once, and no divergence."""
        bulk = connect(self.folder / "metrics.db")
        with reading(bulk) as connection:
            points = {job: find_points(connection, job, Series(limit=None)) for job in self.jobs}
        bulk.dispose()
        with reading(self.engine) as connection:
            jobs = {row.id: row for row in connection.execute(sa.select(t.jobs))}
            anomalies = connection.execute(sa.select(t.events).filter_by(kind="ANOMALY")).all()
        for job in self.jobs:
            if self.phases[job] == "SUCCEEDED":
                steps = [row["step"] for row in points[job]]
                _hold(steps == list(range(1, jobs[job].steps_total + 1)), f"{job} has the points {steps}")
                dropped = sorted(row.text_parts["values"]["step"] for row in anomalies if row.job == job)
                expected = [] if jobs[job].spec.get("on_anomaly", "fail") == "fail" else steps[4::5]
                _hold(dropped == expected, f"{job} has events for the bad steps {dropped}")
        with reading(self.engine) as connection:
            bad = t.events.c.kind.in_(("DIVERGENCE", "TROUBLE"))
            found = connection.execute(sa.select(t.events.c.kind, t.events.c.text).where(bad)).all()
        _hold(not found, f"said: {found}")

    def check_redone(self) -> None:
        """Check that a step is committed twice only across a restart, never across a regroup."""
        with reading(self.engine) as connection:
            rows = connection.execute(
                sa.select(t.generations.c.job, t.generations.c.number, t.generations.c.is_in_place)
            )
            anew = {(row.job, row.number) for row in rows if not row.is_in_place}
        for (job, step), numbers in self.world.done.items():
            for before, after in pairwise(sorted(numbers)):
                is_anew = any((job, number) in anew for number in range(before + 1, after + 1))
                _hold(is_anew, f"{job} redid step {step} in generation {after}, in place after {before}")


def _hold(is_true: bool, text: str) -> None:
    if not is_true:
        raise Broken(text)
