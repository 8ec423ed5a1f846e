"""The tests' fake cluster on a simulated clock, with pretraining jobs whose messages are encoded as on the wire.

A pretraining job takes all the steps that fit into the time since its last one. If that exceeds a checkpoint interval,
it is a *jump*: one rank reports the steps instead of 16, and the periodic checkpoints are entered as already deleted.
"""

import time
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from random import Random

import msgspec
from msgspec.structs import replace

from benchmarks.studies.rehearsal.simulated_job import NUMERIC_CLASS, PROBE, STEP, STEP_SECONDS, SimulatedJob
from service.cluster.names import HostName
from service.cluster.observations import Observations
from service.cluster.port import LaunchRequest
from service.cluster.ray_cluster import choose_report_wait
from service.control.state.observation import Dead, HostSeen, Node, Reporting
from tests.support.fakes.world import FakeCluster, FakeHost, World
from workers.common.storage.checkpoints.lineage import put_result, retire
from workers.common.storage.interface import Storage
from workers.common.wire.devices import DeviceStatus
from workers.common.wire.features import decode_host_report, encode_host_report
from workers.common.wire.protocol import Command, Plan, decode, encode
from workers.common.wire.reports import Batch, Exit, Health, HostReport, Record, Result, Stuck, Usage
from workers.rank.telemetry.reporting import is_reporter

NODE_NPUS = 8
STARTUP_SECONDS = {"import": 9.0, "build": 14.0, "probe": 11.0, "load": 25.0}
STARTUP_LINES = 3
"""The log lines of a starting rank: its NUMA binding, and MindSpore's warnings."""
HEALTH = Health(0.02, 0.01, 0.004, 0.006)


class Meter:
    """Adds up the calling thread's CPU seconds in the controller's code."""

    def __init__(self) -> None:
        self.seconds = 0.0

    @contextmanager
    def counting(self, sign: int = 1) -> Iterator[None]:
        """Count the enclosed code."""
        began = time.thread_time()
        try:
            yield
        finally:
            self.seconds += sign * (time.thread_time() - began)

    @contextmanager
    def excluding(self) -> Iterator[None]:
        """Within `counting`, leave out the work of a simulated host."""
        with self.counting(-1):
            yield


@dataclass
class Training:
    """The progress of a simulated pretraining job."""

    job: SimulatedJob
    moved_at: datetime
    """When its last step ended, or its generation began."""
    step: int = 0
    number: int = 0
    """The latest entry of its lineage."""
    saved: list[int] = field(default_factory=list)
    """The steps of the checkpoints that it has written."""
    skipped: list[tuple[int, int, int]] = field(default_factory=list)
    """The number, step and generation of each checkpoint that a jump has left out, until it has a row."""
    seconds: dict[str, float] = field(default_factory=lambda: dict(STARTUP_SECONDS))
    hung: HostName | None = None


class SimulatedWorld(World):
    """Nodes with NPUs, on which pretraining jobs follow the clock."""

    def __init__(self, storage: Storage, now: datetime) -> None:
        super().__init__(storage, Random(1), {})
        self.now = now
        self.trainings: dict[str, Training] = {}
        self.unnoticed: set[str] = set()
        """Lost nodes whose actors Ray does not report as dead yet."""
        self._moved_at: dict[str, datetime] = {}

    def add_node(self, npus: int = NODE_NPUS) -> str:
        """Add a node, and return its id."""
        name = f"n{len(self.nodes):03d}"
        total = {"CPU": 192.0, "memory": float(1 << 40)} | ({"NPU": float(npus)} if npus else {})
        labels = {"cpu-type": "Kunpeng-920", "cpu-class": "a.b"}
        labels |= {"npu-type": "Ascend910B2", "npu-class": "c.b"} if npus else {}
        status = DeviceStatus("npu", 0, "Ascend910B2", "25.2.0", "ok", "", 0.93, 35 << 30, 64 << 30, 61.0)
        devices = tuple(replace(status, index=index) for index in range(npus))
        self.nodes[name] = Node(name, f"node-{name}", total, labels=labels, devices=devices)
        return name

    def describe(self, name: HostName) -> HostReport:
        """Return a host's report, with the fields that a rank of the recipe and its host fill in."""
        report = self.hosts[name].report()
        if (training := self.trainings.get(name.job)) is None:
            return report
        rank = report.rank
        if rank.state != "starting":
            rank = replace(rank, probe=PROBE, numeric_class=NUMERIC_CLASS, seconds=training.seconds)
        if rank.lived:
            rank = replace(rank, metrics=training.job.metrics)
        memory = int(self.random.gauss(6.1e9, 0.02e9))
        usage = Usage(self.random.uniform(1.0, 1.4), memory, 3 << 40, 2 << 40)
        return replace(report, rank=rank, health=HEALTH, usage=usage, stuck=self._find_stuck(name, training))

    def _find_stuck(self, name: HostName, training: Training) -> Stuck | None:
        if training.hung is None or self.hosts[name].rank.state != "training":
            return None
        if name == training.hung:
            return Stuck("idle", "compute", training.step, 60.0, stack='File "step.py", line 1, in compute\n' * 40)
        return Stuck("waiting", "send", training.step, 60.0)

    def start_host(self, order: LaunchRequest) -> None:
        """Note the launch of a host."""
        if order.work.params.get("objective") != "pretrain":
            return
        if order.work.job not in self.trainings:
            self.trainings[order.work.job] = Training(SimulatedJob(order.work, self.storage), self.now)
        text = "[WARNING] ME(4211:281473,MainProcess) [mindspore/context.py:1412] a parameter will be deprecated"
        self.hosts[order.name].outbox.add((Record("line", 0, 0, text, self.now.timestamp()),) * STARTUP_LINES)

    def _cut_pairs(self, group: list[FakeHost]) -> list[tuple[int, int]]:
        return []  # no link fails, and the search is quadratic

    def _restore(self, plan: Plan, group: list[FakeHost]) -> None:
        super()._restore(plan, group)
        if plan.restore is not None and (training := self.trainings.get(plan.job)):
            training.number = plan.restore.below
            training.step = group[0].rank.step
            training.moved_at = self.now

    def _agree(self, plan: Plan, group: list[FakeHost]) -> None:
        super()._agree(plan, group)
        if training := self.trainings.get(plan.job):
            training.seconds = STARTUP_SECONDS | {"detect": (self.now - training.moved_at).total_seconds()}
            training.moved_at = self.now
            training.hung = None

    def _train(self, plan: Plan, group: list[FakeHost]) -> None:
        if (training := self.trainings.get(plan.job)) is None:
            self._train_other_job(plan, group)
            return
        count = min((self.now - training.moved_at) // STEP, training.job.steps - training.step)
        if count == 0 or training.hung is not None:
            return
        self._take_steps(training, count, plan, group)
        training.moved_at += count * STEP
        for host in group:  # routine progress does not count as an update
            host.rank = replace(
                host.rank,
                step=training.step,
                applied=training.step,
                samples=training.job.count_samples(training.step),
                step_seconds=self.random.gauss(STEP_SECONDS, 0.002),
                shard_seconds=self.random.gauss(2.06, 0.01),
                reduce_seconds=self.random.gauss(0.7, 0.005),
                saved_step=max(training.saved, default=-1),
            )
        if training.step == training.job.steps:
            self._finish(training, plan, group)

    def _train_other_job(self, plan: Plan, group: list[FakeHost]) -> None:
        """Take at most one step, also in a jump."""
        if plan.job in self._moved_at and self.now - self._moved_at[plan.job] < STEP:
            return
        self._moved_at[plan.job] = self.now
        self._commit(plan, group, group[0].rank.step + 1)
        if group[0].rank.step == group[0].order.work.steps:
            self._end(plan, group)

    def _take_steps(self, training: Training, count: int, plan: Plan, group: list[FakeHost]) -> None:
        job = training.job
        is_jump = count > job.interval
        reporters = group[:1] if is_jump else [host for rank, host in enumerate(group) if is_reporter(rank, len(group))]
        for step in range(training.step + 1, training.step + count + 1):
            records = tuple(job.record_step(step, plan))
            for host in reporters:
                host.outbox.add(records)
            is_periodic = step % job.interval == 0
            is_required = job.is_kept(step) or step == job.steps
            if is_required or (is_periodic and not is_jump):
                training.number = job.save(step, plan)
                training.saved.append(step)
                group[0].outbox.add((Record("checkpoint", plan.generation, step, "", float(training.number)),))
            elif is_periodic:
                training.number += 1
                training.skipped.append((training.number, step, plan.generation))
                retire(self.storage, plan.job, training.number)
        training.step += count

    def _finish(self, training: Training, plan: Plan, group: list[FakeHost]) -> None:
        result = Result(training.step, group[0].rank.samples, {}, "0" * 64, "0" * 64, training.number)
        put_result(self.storage, plan.job, msgspec.to_builtins(result))
        for host in group:
            host.exit = Exit(0, None, False, "")
            host.update_report(state="finished", result=result)


class WireCluster(FakeCluster):
    """One controller's view of the world. It does what `RayCluster` does, except for the calls of Ray."""

    def __init__(self, world: SimulatedWorld, meter: Meter) -> None:
        super().__init__(world)
        self._simulated = world
        self._meter = meter
        self._observations = Observations(lambda: world.now.timestamp())
        self._polls: dict[HostName, tuple[int, datetime]] = {}
        """The sequence number of each host's last report, and the end of its long poll."""
        self.newest_plan: Plan | None = None
        self.planned_at = 0.0
        """The thread's CPU time when that plan was first sent."""
        self.polls_all_hosts = False
        """Whether hosts without records also send routine reports, as they really do. That slows the simulation."""

    def listen(self) -> frozenset[str]:
        """Receive the reports whose long polls have ended, and return the jobs with updates."""
        super().wait(timedelta(0))
        for name in self._known:
            self._receive(name)
        return self._observations.wait(timedelta(0))

    def _receive(self, name: HostName) -> None:
        observed = self._known[name]
        if isinstance(observed, Reporting):
            self._poll(name, observed.report.seq)
            return
        last = self._observations.get(name)
        is_unnoticed = isinstance(observed, Dead) and observed.why == "its actor died"
        if is_unnoticed and isinstance(last, Reporting) and last.report.node in self._simulated.unnoticed:
            observed = Reporting(last.report, is_reachable=False, is_silent=True)
        if observed != last:
            self._observations.record(name, observed)

    def _poll(self, name: HostName, seq: int) -> None:
        now = self._simulated.now
        after, due = self._polls.get(name, (0, now))
        if seq <= after and (now < due or not self._needs_routine_report(name)):
            return
        data = encode_host_report(self._simulated.describe(name))
        with self._meter.counting():
            self._observations.record(name, Reporting(decode_host_report(data)), is_update=seq > after)
            wait = timedelta(seconds=choose_report_wait(self._observations.count(name.job)))
        self._polls[name] = seq, now + wait

    def _needs_routine_report(self, name: HostName) -> bool:
        last = self._observations.get(name)
        had_records = isinstance(last, Reporting) and last.report.pending > 0
        return self.polls_all_hosts or had_records or len(self._simulated.hosts[name].outbox) > 0

    def observe(self, job: str) -> Mapping[int, HostSeen]:
        """See Cluster.observe."""
        return self._observations.of(job)

    def launch(self, order: LaunchRequest) -> None:
        """See Cluster.launch."""
        encode(order.work)
        with self._meter.excluding():
            super().launch(order)
            self._simulated.start_host(order)
            self._receive(order.name)

    def send_command(self, name: HostName, command: Command) -> None:
        """See Cluster.send_command."""
        host = self._simulated.hosts[name]
        began = time.thread_time()
        with self._meter.excluding():
            if command is not self.newest_plan:
                super().send_command(name, command)
            elif not host.is_dead:  # the fake's checks of a plan take as long as it has members
                host.plan = self.newest_plan
                host.term = command.term
                host.seq += 1
        if isinstance(command, Plan) and command.job in self._simulated.trainings and command is not self.newest_plan:
            self.newest_plan = command
            self.planned_at = began

    def drain(self, name: HostName, after: int) -> Batch | None:
        """See Cluster.drain."""
        with self._meter.excluding():
            batch = super().drain(name, after)
            data = encode(batch)
        return None if batch is None else decode(Batch, data)

    def forget(self, job: str, keep: Container[int] = ()) -> None:
        """See Cluster.forget."""
        self._observations.forget(job, keep)
        with self._meter.excluding():
            super().forget(job, keep)
            self._polls = {name: poll for name, poll in self._polls.items() if name in self._known}
