"""The CPU time that Ray's calls cost the controller of a large job.

The real `RayCluster` polls and commands each host, on the Ray of a running service. A few actors answer for all hosts,
with a real report. Ray lists one node and no named actor, and the controller has one connection per actor.
"""

import asyncio
import gc
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import astuple, dataclass
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import msgspec
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from benchmarks.service import running
from benchmarks.studies.rehearsal.simulated_cluster import NODE_NPUS
from service.cluster import device_poller, ray_cluster
from service.cluster.actors import poll_devices
from service.cluster.names import HostName
from service.cluster.ray_cluster import RayCluster, choose_report_wait, connect
from service.control.state.observation import Reporting
from service.controller.records import RECORDS_INTERVAL
from service.install.commands import service_environment
from service.settings import load_settings
from tests.support.eventually import eventually
from workers.common.wire.features import decode_host_report, encode_host_report
from workers.common.wire.protocol import Plan, encode
from workers.common.wire.reports import Batch
from workers.rank.telemetry.reporting import is_reporter

ACTORS = 2
JOB = "rehearsal"
POLLS = 3
"""The routine reports of each host during the measurement."""
REGROUPS = 3
CALLS = 50
TIMEOUT_SECONDS = 300
NEVER_SECONDS = 86_400


@dataclass(frozen=True, slots=True)
class RayCosts:
    """The CPU time of all threads of the controller's process."""

    cores: float
    """For the routine reports with their decoding, the collection of records, and the telemetry of each node."""
    update_seconds: float
    """For one update from every host, such as the loss of its rank's peers."""
    plan_seconds: float
    """For sending a plan to every host, and for their answers."""


class AnsweringActor:
    """Answers the calls to many hosts. It does not tell them apart, so an update ends the longest waiting poll."""

    def __init__(self, report: bytes) -> None:
        self._report = decode_host_report(report)
        self._encoded: dict[int, bytes] = {}
        self._updates = asyncio.Semaphore(0)
        self._calls: Counter[str] = Counter()

    async def report(self, after: int, wait: float) -> bytes:
        """See RankHost.report."""
        self._calls["report"] += 1
        try:
            async with asyncio.timeout(wait):
                await self._updates.acquire()
            seq = after + 1
        except TimeoutError:
            seq = max(after, 1)
        if seq not in self._encoded:
            self._encoded[seq] = encode_host_report(msgspec.structs.replace(self._report, seq=seq))
        return self._encoded[seq]

    async def tell(self, command: bytes) -> None:
        """See RankHost.tell."""
        self._calls["tell"] += 1

    async def drain(self, after: int) -> bytes:
        """See RankHost.drain. The simulated cluster counts the decoding of the records."""
        return encode(Batch(after, ()))

    async def update(self, count: int) -> None:
        """Let this many hosts report an update."""
        for _ in range(count):
            self._updates.release()

    async def count_calls(self, method: str) -> int:
        """Return the number of a method's calls so far."""
        return self._calls[method]


class AdoptingCluster(RayCluster):
    """A cluster whose hosts need no named actors."""

    def add_host(self, name: HostName, handle: Any) -> None:
        """Start polling a host."""
        self._adopt(name, handle)


class PolledJob:
    """The members of a plan, whose hosts all send the same report."""

    def __init__(self, cluster: AdoptingCluster, report: bytes, plan: Plan) -> None:
        self._cluster = cluster
        self._plan = plan
        self._names = [HostName(JOB, member.host) for member in plan.members]
        self._wait = choose_report_wait(len(self._names))
        actor_class = ray.remote(AnsweringActor).options(num_cpus=0, max_concurrency=4096, enable_task_events=False)
        self._actors: list[Any] = [actor_class.remote(report) for _ in range(ACTORS)]
        self._count_calls("report")  # waits for the actors to start

    def measure_other_calls(self) -> float:
        """Return the cores for the reporters' records and the nodes' telemetry. No host may be polled yet."""
        hosts = len(self._names)
        drains = sum(is_reporter(rank, hosts) for rank in range(hosts)) / RECORDS_INTERVAL.total_seconds()
        polls = hosts / NODE_NPUS / device_poller.POLL_SECONDS
        place = NodeAffinitySchedulingStrategy(self._cluster.capacity().nodes[0].id, soft=False)
        per_drain = _measure_call(lambda: self._actors[0].drain.remote(after=0))
        per_poll = _measure_call(lambda: poll_devices.options(scheduling_strategy=place).remote([]))
        return drains * per_drain + polls * per_poll

    def add_hosts(self) -> None:
        """Start the polls, spread over time, which costs more than if they ended together."""
        for index, name in enumerate(self._names):
            self._cluster.add_host(name, self._actors[index % ACTORS])
            time.sleep(self._wait / len(self._names))
        eventually(lambda: self._count_updates() == len(self._names), TIMEOUT_SECONDS)

    def measure_routine_reports(self) -> float:
        """Return the cores for the routine reports."""
        calls = self._count_calls("report")
        began = time.process_time()
        time.sleep(POLLS * self._wait)
        seconds = time.process_time() - began
        # A busy machine makes fewer calls than are due, so the cost is scaled to the rate of an idle one.
        return seconds / (self._count_calls("report") - calls) * len(self._names) / self._wait

    def measure_update(self) -> float:
        """Return the CPU seconds for an update from every host."""
        expected = self._count_updates() + len(self._names)
        began = time.process_time()
        for index, actor in enumerate(self._actors):
            actor.update.remote(len(self._names[index::ACTORS]))
        waiting = _measure_wait(lambda: self._count_updates() == expected)
        return time.process_time() - began - waiting

    def measure_plan(self) -> float:
        """Return the CPU seconds for sending the next plan to every host."""
        self._plan = msgspec.structs.replace(self._plan, generation=self._plan.generation + 1)
        expected = self._count_calls("tell") + len(self._names)
        began = time.process_time()
        for name in self._names:
            self._cluster.send_command(name, self._plan)
        waiting = _measure_wait(lambda: self._count_calls("tell") == expected)
        return time.process_time() - began - waiting

    def _count_calls(self, method: str) -> int:
        return sum(ray.get([actor.count_calls.remote(method) for actor in self._actors], timeout=TIMEOUT_SECONDS))

    def _count_updates(self) -> int:
        return sum(each.report.seq for each in self._cluster.observe(JOB).values() if isinstance(each, Reporting))


def _measure_call(call: Callable[[], Any]) -> float:
    """Return the CPU seconds of a call whose result is awaited."""
    ray.get(call(), timeout=TIMEOUT_SECONDS)
    began = time.process_time()
    for _ in range(CALLS):
        ray.get(call(), timeout=TIMEOUT_SECONDS)
    return (time.process_time() - began) / CALLS


def _measure_wait(is_done: Callable[[], bool]) -> float:
    """Wait for a condition, and return the CPU seconds of its checks."""
    began = time.thread_time()
    eventually(is_done, TIMEOUT_SECONDS)
    return time.thread_time() - began


def _make_calls(job: PolledJob) -> RayCosts:
    cores = job.measure_other_calls()
    job.add_hosts()
    cores += job.measure_routine_reports()
    # On a busy machine, routine reports would add to each measurement. The first update ends the last short polls.
    with patch.object(ray_cluster, "REPORT_WAIT_SECONDS", NEVER_SECONDS):
        job.measure_update()
        runs = [(job.measure_update(), job.measure_plan()) for _ in range(REGROUPS)]
    return RayCosts(cores, *map(median, zip(*runs, strict=True)))


def measure_ray_calls(report: bytes, plan: Plan) -> RayCosts:
    """Measure the calls to the members of a plan, whose hosts all send this report."""
    with running(1) as service:
        settings = load_settings(service.home)
        # Ray reads its settings from the environment when it is imported, so the driver is a process of its own.
        command = [sys.executable, "-m", __name__, settings.ray_address]
        inputs = encode((report, plan))
        ended = subprocess.run(
            command, input=inputs, env=service_environment(settings), stdout=subprocess.PIPE, check=True
        )
    return RayCosts(*map(float, ended.stdout.splitlines()[-1].split()))


def main() -> None:
    """Connect to the Ray at the given address, and print the costs for the report and the plan on standard input."""
    report, plan = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=tuple[bytes, Plan])
    gc.freeze()  # as the controller does after its imports
    connect(sys.argv[1])
    # The few actors can be too slow for all hosts' calls. Real hosts would answer in time, so none may time out.
    with patch.object(ray_cluster, "UNREACHABLE_SECONDS", NEVER_SECONDS), closing(AdoptingCluster(Path())) as cluster:
        costs = _make_calls(PolledJob(cluster, report, plan))
    sys.stdout.write(" ".join(map(str, astuple(costs))) + "\n")


if __name__ == "__main__":
    main()
