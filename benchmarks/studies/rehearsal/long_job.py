"""The rehearsal's Time level: the controller, the databases and the API take one job through all of its steps."""

import ctypes
import gc
import math
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from itertools import cycle, islice
from statistics import median

import psutil

from benchmarks.report import format_runs
from benchmarks.studies.output import print_row
from benchmarks.studies.rehearsal.queries import maintain, measure_database, report_page, report_reads
from benchmarks.studies.rehearsal.ray_calls import measure_ray_calls
from benchmarks.studies.rehearsal.simulated_cluster import NODE_NPUS
from benchmarks.studies.rehearsal.simulated_job import STEP, STEP_SECONDS, compute_loss
from benchmarks.studies.rehearsal.simulated_service import Json, SimulatedService, simulating
from service.cluster.names import HostName
from tests.support.servers.postgres import running
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage
from workers.common.wire.features import encode_host_report

LATENCY_RANKS = 512
OTHER_TEAMS = ("vision", "speech")
REPLACEMENT_TIME = timedelta(minutes=30)
BRANCH_STEPS = 60
STEP_METRICS = ("loss", "learning_rate", "gradient_norm", "tokens", "tokens_trained", "tokens_per_second", "mfu")


@dataclass(frozen=True, slots=True)
class Size:
    """The dimensions of a run."""

    ranks: int
    steps: int
    failures: int
    window: timedelta = 7 * STEP
    """The simulated duration of a measurement of the steady state. Fair shares are recomputed once a minute."""
    overrides: tuple[str, ...] = ()
    """Changes to the guide's spec."""

    @property
    def name(self) -> str:
        """The prefix of the run's rows."""
        return f"{self.ranks:,} ranks, {self.steps:,} steps"


LONG = Size(256, 500_000, 30)
WIDE = Size(1024, 900, 2, overrides=("checkpoint.keep_at=[300]", "checkpoint.keep=2"))


@dataclass(frozen=True, slots=True)
class Sample:
    """The figures of the steady state at one step."""

    step: int
    cores: float
    megabytes: float
    """The resident memory of the process, which holds the controller, the API and the simulation."""
    objects: int
    """The blocks that Python has allocated in it."""


def pick_host(service: SimulatedService) -> HostName:
    """Return one of the job's hosts, at random."""
    return service.world.random.choice(service.list_hosts())


def lose_node(service: SimulatedService) -> None:
    """Cut a node's power. Peers notice that before Ray does, and a new node arrives half an hour later."""
    world = service.world
    node = world.hosts[pick_host(service)].order.node
    world.unnoticed.add(node)
    world.lose_node(node)
    service.wait_for_ranks(service.ranks - NODE_NPUS)
    world.unnoticed.clear()
    service.jump_to(service.training.step + REPLACEMENT_TIME // STEP)
    world.add_node()


def kill_reporter(service: SimulatedService) -> None:
    """Kill the host of a reporter before the controller has collected the latest step from it."""
    service.is_leading = False
    service.tick(STEP)
    service.is_leading = True
    service.world.kill_host(next(name for name in service.list_hosts() if service.world.hosts[name].outbox))


def kill_rank(service: SimulatedService) -> None:
    """Kill a rank's process."""
    service.world.kill_rank(pick_host(service))


def hang_rank(service: SimulatedService) -> None:
    """Block a rank. Its host and the waiting ranks' hosts report that after a minute."""
    service.training.hung = pick_host(service)
    for name in service.list_hosts():
        service.world.hosts[name].seq += 1
    service.tick(timedelta(minutes=1))
    service.wait_until(lambda: service.training.hung is None)


def lose_partition(service: SimulatedService) -> None:
    """Kill all holders of one weight shard, so that the job restarts and redoes the steps since its checkpoint."""
    service.train_to_checkpoint()
    service.tick(20 * STEP)
    for name in service.list_hosts():
        if service.world.hosts[name].mesh_position == 0:
            service.world.kill_rank(name)


def drain_node(service: SimulatedService) -> None:
    """Replace a healthy node, as for maintenance."""
    world = service.world
    node = world.hosts[pick_host(service)].order.node
    world.add_node()
    service.request("POST", f"nodes/{node}/drain", {"reason": "firmware update"})
    service.wait_until(lambda: all(world.hosts[name].order.node != node for name in service.list_hosts()))
    world.lose_node(node)


def fail_over(service: SimulatedService) -> None:
    """Leave the job without a controller for one checkpoint interval, at the end of which a rank dies."""
    service.is_leading = False
    service.tick(service.training.job.interval * STEP)
    service.tick(STEP)
    kill_rank(service)
    service.tick()
    service.start_controller()


def list_failures(count: int) -> list[Callable[[SimulatedService], None]]:
    """Return the failures before the last one, which happens during the failover. One of them forces a restart."""
    usual = cycle((lose_node, kill_reporter, hang_rank, kill_rank))
    failures: list[Callable[[SimulatedService], None]] = list(islice(usual, count - 1))
    if count > 4:
        failures[len(failures) // 2 | 3] = lose_partition
    return failures


def submit_other_job(service: SimulatedService, team: str, steps: int) -> str:
    """Submit a small job of another team."""
    fields: Json = {"team": team, "steps": steps, "checkpoint": {"every_steps": 50}}
    job: str = service.bench.submit(by=service.bench.operator, **fields).json()["id"]
    return job


def run_branch(service: SimulatedService) -> Json:
    """Cool down a branch of the latest checkpoint on a borrowed node, and return the finished job."""
    node = service.world.add_node()
    service.tick()
    overrides = [f"ranks.initial={NODE_NPUS}", f"ranks.max={NODE_NPUS}"]
    branch = service.request("POST", f"jobs/{service.job}/branch", {"cooldown": BRANCH_STEPS, "overrides": overrides})[
        "id"
    ]
    service.wait_until(lambda: branch in service.world.trainings and service.world.trainings[branch].step > 0)
    service.tick(BRANCH_STEPS * STEP)
    finished = wait_for_end(service, branch)
    service.world.lose_node(node)
    return finished


def wait_for_end(service: SimulatedService, job: str) -> Json:
    """Return a job once it has ended."""
    service.wait_until(lambda: service.request("GET", f"jobs/{job}")["phase"] in ("SUCCEEDED", "FAILED"))
    return service.request("GET", f"jobs/{job}")


def take_sample(service: SimulatedService, size: Size) -> Sample:
    """Measure the steady state, after a request of the job's page."""
    cores = service.measure_steady_state(size.window)
    for part in ("", "/generations", "/events", "/ranks", "/checkpoints"):
        service.request("GET", f"jobs/{service.job}{part}")
    service.request("GET", f"jobs/{service.job}/metrics", buckets=400)
    service.world.plans.clear()
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    return Sample(service.training.step, cores, psutil.Process().memory_info().rss / 1e6, sys.getallocatedblocks())


class Rehearsal:
    """One job's life, and what was measured during it."""

    def __init__(self, service: SimulatedService, size: Size) -> None:
        self.service = service
        self.size = size
        self.others: list[str] = []
        self.samples: list[Sample] = []
        self.branch: Json = None
        self.host_report = b""
        """An encoded report of a training rank."""
        self.observed_hosts = 0
        """The hosts of the job that the first controller remembers at its end."""
        self.failover_seconds = 0.0
        """The new controller's CPU time until its first plan. It also loads the jobs, and collects their backlog."""
        self.seconds = 0.0
        """The time from the job's first generation to its last step."""

    def run(self, inspect: Callable[[], None] = lambda: None) -> None:
        """Run the job to its end. `inspect` is called shortly before, while the job has its ranks."""
        service = self.service
        size = self.size
        service.world.add_node(npus=0)
        for team in OTHER_TEAMS:
            service.request("PUT", f"teams/{team}", {})
            submit_other_job(service, team, size.steps)
        service.start_job(size.ranks, size.steps, size.overrides)
        began = service.training.moved_at
        end = size.steps - 3 * service.training.job.interval
        service.jump_to(end // (size.failures + 1))
        self.samples.append(take_sample(service, size))
        self._meet_failures(end)
        service.jump_to(end)
        self.samples.append(take_sample(service, size))
        self.host_report = encode_host_report(service.world.describe(pick_host(service)))
        self.observed_hosts = len(service.cluster.observe(service.job))
        inspect()
        fail_over(service)
        first = len(service.regroups)
        service.wait_for_ranks(size.ranks)
        self.failover_seconds = service.regroups.pop(first)
        while service.training.step < size.steps:
            service.train_to_checkpoint()
        self.seconds = (service.training.moved_at - began).total_seconds()
        wait_for_end(service, service.job)
        maintain(service.bench.backend, service.engines)

    def _meet_failures(self, end: int) -> None:
        service = self.service
        size = self.size
        failures = list_failures(size.failures)
        for number, fail in enumerate(failures, 1):
            service.jump_to(end * (number + 1) // (size.failures + 1))
            self.others.append(submit_other_job(service, OTHER_TEAMS[number % len(OTHER_TEAMS)], steps=3))
            fail(service)
            service.wait_for_ranks(size.ranks)
            if number == (len(failures) + 1) // 2:
                self.branch = run_branch(service)
                drain_node(service)
                service.wait_for_ranks(size.ranks)

    def check_final_state(self) -> Iterator[tuple[str, str, bool]]:
        """Yield each property of the finished job, with what the API shows and whether that is right."""
        service = self.service
        job = service.request("GET", f"jobs/{service.job}")
        events = service.request("GET", f"jobs/{service.job}/events", limit=10_000)["items"]
        problems = [event["text"] for event in events if event["kind"] in ("DIVERGENCE", "TROUBLE", "JOIN_FAILED")]
        is_done = (job["phase"], job["step"], problems) == ("SUCCEEDED", self.size.steps, [])
        yield "the job succeeds within its default retry budgets", "; ".join([job["phase"], *problems]), is_done
        yield "each failure and the drain count once", str(job["faults"]), job["faults"] == self.size.failures + 1
        yield self._check_metrics()
        lost = (1 - job["goodput"]) * self.seconds
        expected = self.seconds - self.size.steps * STEP_SECONDS
        is_close = math.isclose(lost, expected, abs_tol=2 * STEP_SECONDS)
        yield "goodput matches the time without new steps", f"{lost:,.0f} s of {expected:,.0f} s", is_close
        usage = service.request("GET", "usage", by="job")["items"]
        hours = next(row["npu_hours"] for row in usage if row["job"] == service.job)
        expected = service.rank_seconds / 3600
        is_close = math.isclose(hours, expected, rel_tol=1e-3)
        yield "usage matches the hosts' lifetimes", f"{hours:,.1f} of {expected:,.1f} NPU hours", is_close
        yield self._check_retention(job["spec"]["checkpoint"])
        phases = [self.branch["phase"], *(service.request("GET", f"jobs/{each}")["phase"] for each in self.others)]
        count = phases.count("SUCCEEDED")
        yield "the branch and the other teams' jobs succeed", f"{count} of {len(phases)}", count == len(phases)
        yield self._check_branch()

    def _check_branch(self) -> tuple[str, str, bool]:
        service = self.service
        branch = self.branch["id"]
        first = service.request("GET", f"jobs/{branch}/generations")["items"][0]["from_step"]
        last = max(row["step"] for row in service.request("GET", f"jobs/{branch}/checkpoints")["items"])
        is_right = first in service.training.saved and last == first + BRANCH_STEPS
        return "the branch continues a checkpoint, and saves its last step", f"steps {first:,} to {last:,}", is_right

    def _check_metrics(self) -> tuple[str, str, bool]:
        steps = self.size.steps
        job = self.service.job
        rows = self.service.request("GET", f"jobs/{job}/metrics", buckets=100)["items"]
        counts = {sum(row["count"] for row in rows if row["name"] == name) for name in STEP_METRICS}
        total = sum(row["mean"] * row["count"] for row in rows if row["name"] == "loss")
        counts.add(self.service.request("GET", f"jobs/{job}/diff", other=job)["compared"])
        is_right = counts == {steps} and math.isclose(total, sum(map(compute_loss, range(1, steps + 1))))
        return (
            "each step has each metric and its fingerprint once",
            " or ".join(f"{count:,}" for count in counts),
            is_right,
        )

    def _check_retention(self, policy: Json) -> tuple[str, str, bool]:
        service = self.service
        expected = sorted({*policy["keep_at"], *service.training.saved[-policy["keep"] :]})
        rows = service.request("GET", f"jobs/{service.job}/checkpoints")["items"]
        listed = sorted(row["step"] for row in rows if not row["is_deleted"])
        storage = service.bench.storage
        entries = [entry for entry in read_lineage(storage, service.job) if isinstance(entry, Checkpoint)]
        used = {piece["key"] for entry in entries for piece in entry.manifest["pieces"]}
        has_only_used_files = used == set(storage.list(f"jobs/{service.job}/saves"))
        is_right = listed == [entry.step for entry in entries] == expected
        found = f"{len(entries)} of {len(expected)}"
        return "retention keeps the branch points and the latest checkpoints", found, is_right and has_only_used_files


def report_rehearsal(rehearsal: Rehearsal) -> None:
    """Report the controller's figures. Raises RuntimeError if the job's final state is wrong."""
    service = rehearsal.service
    name = rehearsal.size.name
    for sample in rehearsal.samples:
        figures = f"{sample.cores:.3f} cores, {sample.megabytes:.0f} MB, {sample.objects:,} objects"
        print_row(f"{name}: steady state at step {sample.step:,}", figures)
    print_row(f"{name}: longest pass, CPU seconds", service.longest_pass)
    print_row(f"{name}: a regroup, CPU seconds", format_runs(service.regroups))
    print_row(f"{name}: a failover up to its first plan, CPU seconds", rehearsal.failover_seconds)
    if wrong := [f"{text} ({found})" for text, found, is_right in rehearsal.check_final_state() if not is_right]:
        raise RuntimeError(f"{name}: these checks failed: {'; '.join(wrong)}")


def measure_latency(url: str, ranks: int = LATENCY_RANKS, kills: int = 5) -> None:
    """Measure the controller's CPU time from the report of a rank's exit until it sends the next plan."""
    waits = []
    with simulating(url) as service:
        service.start_job(ranks, LONG.steps)
        for _ in range(kills):
            kill_rank(service)
            waits.append(1000 * service.measure_decision())
            service.wait_for_ranks(ranks)
    print_row(f"{ranks} ranks: controller decision latency, CPU ms", median(waits))


def report_ray_calls(rehearsal: Rehearsal) -> None:
    """Measure Ray's calls for a job's last plan and reports, and add them to the controller's own figures."""
    service = rehearsal.service
    plan = service.cluster.newest_plan
    assert plan is not None, "the job has regrouped after the failover"
    costs = measure_ray_calls(rehearsal.host_report, plan)
    name = f"{len(plan.members):,} ranks"
    print_row(f"{name}: Ray's calls in the steady state, cores", costs.cores)
    print_row(f"{name}: Ray's calls for an update from each host, CPU seconds", costs.update_seconds)
    print_row(f"{name}: Ray's calls to send a plan, CPU seconds", costs.plan_seconds)
    cores = costs.cores + max(sample.cores for sample in rehearsal.samples)
    print_row(f"{name}: controller with Ray's calls, cores", cores)
    seconds = max(service.regroups) + costs.plan_seconds
    print_row(f"{name}: planning a regroup and sending the plan, CPU seconds", seconds)
    print_row(f"{name}: that and each host's report of the failure, CPU seconds", seconds + costs.update_seconds)


def rehearse(url: str, size: Size) -> Rehearsal:
    """Run a job on a migrated PostgreSQL database, and report it."""
    with simulating(url) as service:
        rehearsal = Rehearsal(service, size)
        empty = measure_database(service.engines)
        rehearsal.run(lambda: report_page(size.name, service.bench, service.job))
        report_rehearsal(rehearsal)
        if size == LONG:
            print_row("database growth per step, bytes", (measure_database(service.engines) - empty) / size.steps)
            report_reads(service.bench.operator, service.job, service.job)
    return rehearsal


def measure() -> None:
    """Rehearse a short job on many ranks, and then the long job."""
    gc.freeze()  # as the controller and the API do after their imports
    with running() as server:
        measure_latency(server.fresh())
        report_ray_calls(rehearse(server.fresh(), WIDE))
        rehearse(server.fresh(), LONG)
