"""Reference schedulers for rigid jobs, which run with the rank count that they request."""

from collections import Counter

from benchmarks.studies.scheduler.simulation import STARTUP_SECONDS, Cluster, SimulatedJob
from benchmarks.studies.scheduler.workloads import DEVICES_PER_NODE, NODES

DEMOTION_DEVICE_SECONDS = 16 * 3600
"""Attained service after which a job moves to the second queue, as in Pollux's simulation of Tiresias."""


def start_packed(cluster: Cluster, job: SimulatedJob) -> bool:
    """Start a job on the fewest nodes, and return whether it fits."""
    missing = job.submission.ranks
    free = Counter(cluster.free)
    nodes = list[str]()
    if missing > free.total():
        return False
    while missing:
        sufficient = [node for node in free if free[node] >= missing]
        node = min(sufficient, key=free.__getitem__) if sufficient else max(free, key=free.__getitem__)
        nodes += [node] * min(missing, free.pop(node))
        missing = job.submission.ranks - len(nodes)
    cluster.launch(job, nodes)
    return True


class Fifo:
    """Gang scheduling in strict submission order."""

    def schedule(self, cluster: Cluster, *, is_tick: bool) -> None:
        """See Policy.schedule."""
        for job in cluster.jobs.values():
            if not job.nodes and not start_packed(cluster, job):
                return


class Backfill:
    """EASY backfill: later jobs start if they do not delay the first waiting one. It knows every job's duration."""

    def schedule(self, cluster: Cluster, *, is_tick: bool) -> None:
        """See Policy.schedule."""
        Fifo().schedule(cluster, is_tick=is_tick)
        waiting = [job for job in cluster.jobs.values() if not job.nodes]
        if not waiting:
            return
        spare = cluster.free.total() - waiting[0].submission.ranks
        wait = 0.0
        for seconds, ranks in sorted(
            (_seconds_left(job), len(job.nodes)) for job in cluster.jobs.values() if job.nodes
        ):
            if spare < 0:
                spare = spare + ranks
                wait = seconds
        for job in waiting[1:]:
            is_short = _seconds_left(job) <= wait
            if (is_short or job.submission.ranks <= spare) and start_packed(cluster, job) and not is_short:
                spare -= job.submission.ranks


def _seconds_left(job: SimulatedJob) -> float:
    step = job.step_seconds if job.training else job.submission.get_packed_step_time(job.submission.ranks)
    return (job.submission.steps - job.done) * step + (0.0 if job.training else STARTUP_SECONDS)


class LeastAttainedService:
    """Two queues by attained device-seconds, as in Tiresias. A preempted job restarts without losing steps."""

    def schedule(self, cluster: Cluster, *, is_tick: bool) -> None:
        """See Policy.schedule."""
        devices = NODES * DEVICES_PER_NODE
        chosen = []
        for job in sorted(
            cluster.jobs.values(), key=lambda job: (job.attained >= DEMOTION_DEVICE_SECONDS, not job.nodes)
        ):
            if job.submission.ranks <= devices:
                devices -= job.submission.ranks
                chosen.append(job)
            elif job.nodes:
                cluster.release(job, job.nodes)
        for job in chosen:
            if not job.nodes:
                start_packed(cluster, job)
