"""The real controller, databases and API in one process, on the clock of a simulated cluster."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import sqlalchemy as sa

from benchmarks.studies.rehearsal.queries import maintain
from benchmarks.studies.rehearsal.simulated_cluster import NODE_NPUS, Meter, SimulatedWorld, Training, WireCluster
from benchmarks.studies.rehearsal.simulated_job import STEP
from service.cluster.names import HostName
from service.controller.process import REQUEST_POLL_INTERVAL
from service.controller.reconciler import Reconciler
from service.controller.storage_tasks import InlineExecutor
from service.store import tables as t
from service.store.engine import reading, writing
from tests.support.api.bench import Bench
from workers.common.jobfolder import packing
from workers.common.wire.protocol import Plan
from workers.recipes.finetune import FOLDER

Json = Any
TEAM = "research"
CONFIG = {"model_type": "qwen3", "num_hidden_layers": 36, "hidden_size": 4096, "intermediate_size": 12288}
SECOND = timedelta(seconds=1)
MAX_JUMP_STEPS = 2048
MAX_TICKS = 300
MAX_PASSES_PER_TICK = 4


class SimulatedService:
    """A service with one large pretraining job, and the figures of its controller."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        self.engines = bench.engine, bench.bulk_engine
        self.world = SimulatedWorld(bench.storage, bench.now)
        self.meter = Meter()
        self.job = ""
        self.ranks = 0
        self.rank_seconds = 0.0
        """The total lifetime of the job's hosts."""
        self.regroups: list[float] = []
        """The controller's CPU seconds for each regroup of the job, from the first report of a loss to the plan."""
        self._regroup_began = 0.0
        self.longest_pass = 0.0
        self.is_leading = False
        self.start_controller()

    def start_controller(self) -> None:
        """Start a controller in a new term."""
        self.cluster = WireCluster(self.world, self.meter)
        self.reconciler = Reconciler(
            self.bench.lead(), self.cluster, lambda: self.world.now, lambda: "ab" * 32, InlineExecutor()
        )
        self.reconciler.restart_timeouts()
        self.is_leading = True

    def request(self, method: str, path: str, body: Json = None, **query: Any) -> Json:
        """Call the API as an operator."""
        response = self.bench.operator.request(method, f"/v1/{path}", json=body, params=query)
        assert response.is_success, response.text
        return response.json()

    def start_job(self, ranks: int, steps: int, overrides: Sequence[str] = ()) -> None:
        """Add the nodes, submit the guide's command with a second phase, and wait until the job trains."""
        for _ in range(ranks // NODE_NPUS):
            self.world.add_node()
        self.tick()
        self.request("PUT", f"teams/{TEAM}", {"quota": {"npu": ranks}})
        options = {"config": CONFIG, "sources": {"web": "/corpus/web", "code": "/corpus/code"}, "steps": steps}
        options |= {"length": 4096, "global_batch_size": 1024, "device": "npu", "ranks": ranks, "team": TEAM}
        options |= {"weight_sharding": NODE_NPUS, "overrides": ["recompute=all", *overrides]}
        options |= {"weights": "web=7,code=3", "phases": {f"{steps // 2}steps": "web=1,code=1"}}
        spec = self.request("POST", "pretrain", options, dry_run=True, preflight=False)["spec"]
        digest, code = packing.pack(FOLDER)
        self.bench.operator.put(f"/v1/bundles/{digest}", content=code, headers={"content-type": "application/zip"})
        self.job = self.request("POST", "jobs", spec | {"bundle": digest})["id"]
        self.ranks = ranks
        self.wait_for_ranks(ranks)

    @property
    def training(self) -> Training:
        """The progress of the job's simulated ranks."""
        return self.world.trainings[self.job]

    def list_hosts(self) -> list[HostName]:
        """Return the job's hosts whose processes exist."""
        return [name for name, host in self.world.hosts.items() if name.job == self.job and host.has_tree]

    def tick(self, duration: timedelta = SECOND) -> None:
        """Let time pass, and then run the controller until it would wait."""
        self.rank_seconds += duration.total_seconds() * len(self.list_hosts())
        self.world.now += duration
        self.bench.now = self.world.now
        self.world.advance()
        self._insert_skipped_checkpoints()
        last_plan = self.cluster.newest_plan
        for _ in range(MAX_PASSES_PER_TICK if self.is_leading else 0):
            self._run_pass()
            if self.reconciler.pause(REQUEST_POLL_INTERVAL):
                break
        plan = self.cluster.newest_plan
        is_planned = plan is not last_plan
        if is_planned and plan is not None and plan.restore is None:
            self.regroups.append(self.meter.seconds - self._regroup_began)
        if is_planned or not self._has_lost_peers(plan):
            self._regroup_began = self.meter.seconds

    def _has_lost_peers(self, plan: Plan | None) -> bool:
        """Return whether a member waits for a new plan. A broken replica's ranks wait for a replacement."""
        names = self.list_hosts()
        if plan is not None and plan.job == self.job:
            members = {member.host for member in plan.members}
            names = [name for name in names if name.number in members]
        return any(self.world.hosts[name].rank.lost for name in names)

    def _run_pass(self) -> None:
        woken = self.cluster.listen()
        began = self.meter.seconds
        with self.meter.counting():
            self.reconciler.run_once(woken)
        self.longest_pass = max(self.longest_pass, self.meter.seconds - began)

    def measure_decision(self) -> float:
        """Return the CPU seconds until the plan for a failure that no peer has noticed yet."""
        self.world.now += SECOND
        woken = self.cluster.listen()
        began = time.thread_time()
        self.reconciler.run_once(woken)
        assert self.cluster.planned_at > began, "one pass plans the next generation"
        return self.cluster.planned_at - began

    def _insert_skipped_checkpoints(self) -> None:
        for job, training in self.world.trainings.items():
            deleted = {"job": job, "at": self.world.now, "is_deleted": True}
            rows = [dict(zip(("number", "step", "generation"), each, strict=True)) for each in training.skipped]
            training.skipped.clear()
            if rows:
                with writing(self.bench.engine) as connection:
                    connection.execute(sa.insert(t.checkpoints), [deleted | row for row in rows])

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        """Tick until a condition holds. The ticks become longer, since a backoff may last a minute."""
        for index in range(MAX_TICKS):
            if is_done():
                return
            self.tick(SECOND if index < 6 else STEP)
        raise TimeoutError(self.request("GET", f"jobs/{self.job}")["reason"])

    def wait_for_ranks(self, ranks: int) -> None:
        """Tick until the job trains on this many ranks, and no other generation is planned."""
        wanted = sa.select(t.generations.c.state, t.generations.c.hosts)
        wanted = wanted.where(t.generations.c.job == self.job, t.generations.c.state != "ENDED")

        def is_training() -> bool:
            assert self.job not in self.world.trainings or self.training.step < self.training.job.steps, "it has ended"
            with reading(self.bench.engine) as connection:
                rows = connection.execute(wanted).all()
            if [(row.state, len(row.hosts)) for row in rows] != [("LIVE", ranks)]:
                return False
            hosts = (self.world.hosts[HostName(self.job, number)] for number in rows[0].hosts)
            return all(host.is_well and host.rank.state == "training" for host in hosts)

        self.wait_until(is_training)

    def wait_for_records(self) -> None:
        """Tick until no host of the job holds more than its last batch of records, which the controller has stored."""
        stored = sa.select(t.hosts.c.number, t.hosts.c.drained).where(
            t.hosts.c.job == self.job, t.hosts.c.state != "GONE"
        )

        def is_stored() -> bool:
            with reading(self.bench.engine) as connection:
                drained = {row.number: row.drained for row in connection.execute(stored)}
            hosts = (self.world.hosts[HostName(self.job, number)] for number in drained)
            return not any(host.outbox.after(drained[host.order.work.host]).records for host in hosts)

        self.wait_until(is_stored)

    def jump_to(self, step: int) -> None:
        """Train up to a step in jumps."""
        training = self.training
        while (count := min(step - training.step, MAX_JUMP_STEPS)) > training.job.interval:
            self.tick(training.moved_at + count * STEP - self.world.now)
            self.wait_for_records()
            maintain(self.bench.backend, self.engines)

    def train_to_checkpoint(self) -> None:
        """Train up to the next periodic checkpoint, with all reporters."""
        training = self.training
        count = training.job.interval - training.step % training.job.interval
        count = min(count, training.job.steps - training.step)
        self.tick(training.moved_at + count * STEP - self.world.now)
        self.wait_for_records()

    def measure_steady_state(self, duration: timedelta) -> float:
        """Return the controller's CPU use in cores, at the real rates of passes, reports, steps and checkpoints."""
        self.wait_for_records()
        began = self.meter.seconds
        self.train_to_checkpoint()
        # That also stores the steps before the checkpoint, so those count twice.
        per_checkpoint = (self.meter.seconds - began) / (self.training.job.interval * STEP).total_seconds()
        self.cluster.polls_all_hosts = True
        began = self.meter.seconds
        for _ in range(duration // REQUEST_POLL_INTERVAL):
            self.tick(REQUEST_POLL_INTERVAL)
        self.cluster.polls_all_hosts = False
        return per_checkpoint + (self.meter.seconds - began) / duration.total_seconds()


@contextmanager
def simulating(url: str) -> Iterator[SimulatedService]:
    """Run a service on a migrated PostgreSQL database."""
    with TemporaryDirectory(prefix="muster-rehearsal-") as folder, closing(Bench(Path(folder), url)) as bench:
        yield SimulatedService(bench)
