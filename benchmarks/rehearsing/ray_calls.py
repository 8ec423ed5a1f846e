"""The CPU time that Ray's calls cost the controller of a large job.

The real `RayCluster` polls and commands each host with its own thread, on the Ray of a running service. A few actors
answer for all hosts, with a real report.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import ray

from benchmarks.service import running
from service.cluster.names import HostName
from service.cluster.ray_cluster import RayCluster, choose_report_wait, connect
from service.control.state.observation import Reporting
from service.settings import load_settings
from tests.eventually import eventually
from workers.common.wire.protocol import Plan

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

    async def report(self, after: int, wait: float) -> bytes:
        """See RankHost.report."""
        import asyncio

        if after:
            await asyncio.sleep(wait)
        return self._report

    async def tell(self, command: bytes) -> None:
        """See RankHost.tell."""
        self._commands += 1

    async def count_commands(self) -> int:
        """Return the number of commands so far."""
        return self._commands


class AdoptingCluster(RayCluster):
    """A cluster whose hosts need no named actors."""

    def add_host(self, name: HostName, handle: Any) -> None:
        """Start polling a host."""
        self._adopt(name, handle)


@contextmanager
def connecting() -> Iterator[AdoptingCluster]:
    """Start a service, and connect to its Ray."""
    with running(1) as service:
        connect(load_settings(service.home).ray_address)
        cluster = AdoptingCluster(Path(service.home))
        try:
            yield cluster
        finally:
            cluster.close()


def measure_ray_calls(report: bytes, plan: Plan) -> RayCosts:
    """Measure the calls to the members of a plan, whose hosts all send this report."""
    names = [HostName(JOB, member.host) for member in plan.members]
    with connecting() as cluster:
        actor_class = ray.remote(AnsweringActor).options(num_cpus=0, max_concurrency=4096, enable_task_events=False)
        actors: list[Any] = [actor_class.remote(report) for _ in range(ACTORS)]

        def count_commands() -> int:
            return sum(ray.get([actor.count_commands.remote() for actor in actors]))

        count_commands()
        for index, name in enumerate(names):
            cluster.add_host(name, actors[index % ACTORS])
        eventually(lambda: all(isinstance(each, Reporting) for each in cluster.observe(JOB).values()), 120)
        time.sleep(choose_report_wait(len(names)))  # the first hosts began with the short polls of a small job
        began = time.process_time()
        time.sleep(SECONDS)
        cores = (time.process_time() - began) / SECONDS
        began = time.process_time()
        for name in names:
            cluster.send_command(name, plan)
        while count_commands() < len(names):
            time.sleep(0.2)
        regroup_seconds = time.process_time() - began
    return RayCosts(cores, regroup_seconds)
