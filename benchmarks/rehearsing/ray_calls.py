"""The CPU time that Ray's calls cost the controller of a large job.

The real `RayCluster` polls and commands each host with its own thread, on the Ray of a running service. A few actors
answer for all hosts, with a real report.
"""

import asyncio
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import ray

from benchmarks.service import running
from service.cluster.names import HostName
from service.cluster.ray_cluster import RayCluster, choose_report_wait, connect
from service.control.state.observation import Reporting
from service.install.commands import service_environment
from service.settings import load_settings
from tests.eventually import eventually
from workers.common.wire.protocol import Plan, encode

ACTORS = 2
JOB = "rehearsal"
SECONDS = 12.0


@dataclass(frozen=True, slots=True)
class RayCosts:
    """The CPU time of all threads of the controller's process."""

    cores: float
    """For the routine reports of all hosts, with their decoding, and for the lists of nodes and actors."""
    regroup_seconds: float
    """For sending a plan to every host."""


class AnsweringActor:
    """Answers the calls to many hosts."""

    def __init__(self, report: bytes) -> None:
        self._report = report
        self._commands = 0
        self._reports = 0

    async def report(self, after: int, wait: float) -> bytes:
        """See RankHost.report."""
        self._reports += 1
        if after:
            await asyncio.sleep(wait)
        return self._report

    async def tell(self, command: bytes) -> None:
        """See RankHost.tell."""
        self._commands += 1

    async def count_reports(self) -> int:
        """Return the number of report calls so far."""
        return self._reports

    async def count_commands(self) -> int:
        """Return the number of commands so far."""
        return self._commands


class AdoptingCluster(RayCluster):
    """A cluster whose hosts need no named actors."""

    def add_host(self, name: HostName, handle: Any) -> None:
        """Start polling a host."""
        self._adopt(name, handle)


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


def _make_calls(cluster: AdoptingCluster, report: bytes, plan: Plan) -> RayCosts:
    names = [HostName(JOB, member.host) for member in plan.members]
    actor_class = ray.remote(AnsweringActor).options(num_cpus=0, max_concurrency=4096, enable_task_events=False)
    actors: list[Any] = [actor_class.remote(report) for _ in range(ACTORS)]

    def count_commands() -> int:
        return sum(ray.get([actor.count_commands.remote() for actor in actors]))

    count_commands()
    for index, name in enumerate(names):
        cluster.add_host(name, actors[index % ACTORS])
    eventually(lambda: all(isinstance(each, Reporting) for each in cluster.observe(JOB).values()), 120)
    time.sleep(choose_report_wait(len(names)))  # the first hosts began with the short polls of a small job
    calls = sum(ray.get([actor.count_reports.remote() for actor in actors]))
    began = time.process_time()
    time.sleep(SECONDS)
    seconds = time.process_time() - began
    calls = sum(ray.get([actor.count_reports.remote() for actor in actors])) - calls
    began = time.process_time()
    for name in names:
        cluster.send_command(name, plan)
    while count_commands() < len(names):
        time.sleep(0.2)
    # A busy machine makes fewer calls than are due, so the cost is scaled to the rate of an idle one.
    return RayCosts(seconds / calls * len(names) / choose_report_wait(len(names)), time.process_time() - began)


def main() -> None:
    """Connect to the Ray at the given address, and print the costs for the report and the plan on standard input."""
    report, plan = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=tuple[bytes, Plan])
    connect(sys.argv[1])
    with closing(AdoptingCluster(Path())) as cluster:
        costs = _make_calls(cluster, report, plan)
    sys.stdout.write(f"{costs.cores} {costs.regroup_seconds}\n")


if __name__ == "__main__":
    main()
