"""Event simulation of a workload on 16 nodes of 4 devices, and the figures that it yields."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from math import ceil, inf
from statistics import fmean
from typing import Protocol

from benchmarks.studies.scheduler.workloads import DEVICES_PER_NODE, NODES, Submission

STARTUP_SECONDS = 30.0
STALL_SECONDS = 0.2
MEASURED_STEPS = 5
MEASURED_SECONDS = 5.0
"""A job knows a placement's times after this many steps and seconds in it."""
TICK_SECONDS = 60.0
"""Policies run at this interval, and after every event."""
NODE_NAMES = tuple(f"n{number:02d}" for number in range(NODES))


@dataclass(slots=True)
class SimulatedJob:
    """A submitted job."""

    submission: Submission
    nodes: dict[int, str] = field(default_factory=dict)
    """The node of each host."""
    ready_at: dict[int, float] = field(default_factory=dict)
    """When each starting host begins to train."""
    training: tuple[int, ...] = ()
    done: float = 0.0
    """Steps, including a fraction."""
    resumes_at: float = 0.0
    step_seconds: float = inf
    measured_at: float = inf
    measurements: list[tuple[int, int, float, float]] = field(default_factory=list)
    """(ranks, nodes, step seconds, micro-batch seconds) of the placements that it has measured."""
    started_at: float | None = None
    """When it first trained since it last held no ranks."""
    next_host: int = 1
    rescales: int = -1
    """Changes of the training ranks after the first start."""
    resized: list[tuple[float, int]] = field(default_factory=list)
    """The time and the rank count of the first start, and of each later change of that count."""
    attained: float = 0.0
    """Device-seconds held."""
    version: int = 0
    """Counts the events of this job."""
    ended_at: float = inf

    def find_next_event(self, now: float) -> float:
        """Return when a rank becomes ready, a measurement completes or the job ends."""
        end = max(now, self.resumes_at) + (self.submission.steps - self.done) * self.step_seconds
        return min(end, self.measured_at, *self.ready_at.values())


class Cluster:
    """The devices and the jobs that have been submitted and have not ended."""

    def __init__(self) -> None:
        self.now = 0.0
        self.free = Counter(dict.fromkeys(NODE_NAMES, DEVICES_PER_NODE))
        self.jobs: dict[str, SimulatedJob] = {}

    def launch(self, job: SimulatedJob, nodes: Iterable[str]) -> None:
        """Start a rank on each node."""
        for node in nodes:
            assert self.free[node] > 0, f"{node} is overbooked"
            self.free[node] -= 1
            job.nodes[job.next_host] = node
            job.ready_at[job.next_host] = self.now + STARTUP_SECONDS
            job.next_host += 1
        assert len(job.nodes) <= job.submission.micro_batch_count, "every rank needs a micro-batch"
        job.version += 1

    def release(self, job: SimulatedJob, hosts: Collection[int]) -> None:
        """Stop ranks."""
        for host in list(hosts):
            self.free[job.nodes.pop(host)] += 1
            job.ready_at.pop(host, None)
        self.regroup(job)

    def regroup(self, job: SimulatedJob) -> None:
        """Continue with the ranks that are ready."""
        job.version += 1
        job.ready_at = {host: when for host, when in job.ready_at.items() if when > self.now}
        training = tuple(host for host in job.nodes if host not in job.ready_at)
        if training == job.training:
            return
        job.resumes_at = self.now + (STALL_SECONDS if job.training else 0.0)
        job.training = training
        if not training:
            job.step_seconds = inf
            job.measured_at = inf
            job.started_at = None
            return
        job.rescales += 1
        if not job.resized or job.resized[-1][1] != len(training):
            job.resized.append((self.now, len(training)))
        job.started_at = self.now if job.started_at is None else job.started_at
        job.step_seconds = job.submission.times[self._get_placement(job)][1]
        job.measured_at = job.resumes_at + max(MEASURED_SECONDS, MEASURED_STEPS * job.step_seconds)

    def advance(self, until: float) -> None:
        """Train until the next event, and process it."""
        before = self.now
        self.now = until
        for job in list(self.jobs.values()):
            if not job.nodes:
                continue
            job.done += max(0.0, until - max(before, job.resumes_at)) / job.step_seconds
            job.attained += len(job.nodes) * (until - before)
            if job.done >= job.submission.steps - 1e-6:
                job.ended_at = until
                self.release(self.jobs.pop(job.submission.name), job.nodes)
                continue
            if job.measured_at <= until:
                nodes, ranks = self._get_placement(job)
                job.measurements.append((ranks, nodes, *reversed(job.submission.times[nodes, ranks])))  # type: ignore[arg-type]
                job.measured_at = inf
                job.version = job.version + 1
            if any(when <= until for when in job.ready_at.values()):
                self.regroup(job)

    def _get_placement(self, job: SimulatedJob) -> tuple[int, int]:
        return len({job.nodes[host] for host in job.training}), len(job.training)


class Policy(Protocol):
    """A scheduler for one replay."""

    def schedule(self, cluster: Cluster, *, is_tick: bool) -> None:
        """Launch and release ranks."""


def simulate(workload: Sequence[Submission], policy: Policy) -> list[SimulatedJob]:
    """Run a workload to its end."""
    cluster = Cluster()
    jobs = [SimulatedJob(submission) for submission in workload]
    tick = TICK_SECONDS
    pending = jobs[::-1]
    while pending or cluster.jobs:
        events = [job.find_next_event(cluster.now) for job in cluster.jobs.values() if job.nodes]
        assert events or pending, "jobs wait although the cluster is idle"
        cluster.advance(min([tick, *events, pending[-1].submission.time if pending else inf]))
        while pending and pending[-1].submission.time <= cluster.now:
            cluster.jobs[pending[-1].submission.name] = pending[-1]
            pending.pop()
        is_tick = cluster.now >= tick
        tick += TICK_SECONDS * is_tick
        policy.schedule(cluster, is_tick=is_tick)
    return jobs


def summarize(simulations: Sequence[Sequence[SimulatedJob]]) -> dict[str, float]:
    """Return the figures over the jobs of all replays."""
    jobs = [job for jobs in simulations for job in jobs]
    seconds = [job.ended_at - job.submission.time for job in jobs]
    fairness = [value for jobs in simulations for value in _compute_fairness(jobs)]
    return {
        "mean_seconds": fmean(seconds),
        "p99_hours": _p99(seconds) / 3600,
        "fairness_p99": _p99(fairness),
        "fairness_max": max(fairness),
        "rescales_mean": fmean(job.rescales for job in jobs),
        "rescales_max": max(job.rescales for job in jobs),
    }


def _p99(values: Sequence[float]) -> float:
    return sorted(values)[ceil(0.99 * len(values)) - 1]


def _compute_fairness(jobs: Sequence[SimulatedJob]) -> list[float]:
    """Return each job's completion time relative to that on an equal, private share of the cluster."""
    changes = sorted([(job.submission.time, 1) for job in jobs] + [(job.ended_at, -1) for job in jobs])
    times = [time for time, _ in changes]
    present = list(accumulate(change for _, change in changes))
    areas = [
        0.0,
        *accumulate(count * (end - begin) for count, begin, end in zip(present, times, times[1:], strict=False)),
    ]
    values = []
    for job in jobs:
        begin = job.submission.time
        end = job.ended_at
        mean_present = (areas[bisect_left(times, end)] - areas[bisect_left(times, begin)]) / (end - begin)
        rate = _compute_private_rate(job.submission, NODES * DEVICES_PER_NODE / mean_present)
        values.append((end - begin) / (STARTUP_SECONDS + job.submission.steps / rate))
    return values


def _compute_private_rate(submission: Submission, devices: float) -> float:
    """Return the best steps per second on up to this many devices, interpolated between integers."""

    def best(most: int) -> float:
        sizes = range(1, min(most, submission.micro_batch_count) + 1)
        return max((1 / submission.get_packed_step_time(ranks) for ranks in sizes), default=0.0)

    low = int(devices)
    return best(low) + (devices - low) * (best(low + 1) - best(low))
