"""Muster's scheduler in the simulation: job rows go through `claim_of` and `allocate`, and the offers are applied."""

from dataclasses import replace
from datetime import UTC, datetime
from functools import cache

from benchmarks.studies.scheduler.simulation import NODE_NAMES, Cluster, SimulatedJob
from benchmarks.studies.scheduler.workloads import DEVICES_PER_NODE
from service.control.scheduling.allocate import allocate
from service.control.scheduling.claims import Claim, claim_of
from service.control.scheduling.speedup import add_measurement
from service.control.state.job import Generation, GenerationState, Host, Job, Phase, Snapshot, StepTime
from service.control.state.observation import Capacity, Node
from service.control.state.teams import Policy, SchedulerConfig
from workers.common.messages.reason import NOTHING
from workers.common.spec.model import JobSpec

CAPACITY = Capacity(tuple(Node(name, name, {"CPU": DEVICES_PER_NODE}) for name in NODE_NAMES))
MAX_PASSES = 10


class Muster:
    """Jobs have the default spec, with `ranks.initial` as requested. They may grow only under the elastic policy."""

    def __init__(self, policy: Policy) -> None:
        self._config = SchedulerConfig(policy)
        self._rows: dict[str, Job] = {}
        self._claims: dict[str, tuple[int, Claim]] = {}
        self._settled: list[Claim] = []

    def schedule(self, cluster: Cluster, *, is_tick: bool) -> None:
        """Run passes until the allocation stays the same, as the controller does."""
        if is_tick:
            self._claims.clear()
        for _ in range(MAX_PASSES):
            claims = [self._get_claim(job, cluster.now) for job in cluster.jobs.values()]
            if claims == self._settled:
                return
            self._settled = claims
            for name, offer in allocate(claims, CAPACITY, self._config, now=cluster.now).offers.items():
                job = cluster.jobs[name]
                if offer.is_head or (offer.nodes and self._rows[name].queued_at is None):
                    self._rows[name] = replace(self._rows[name], queued_at=_to_time(cluster.now))
                    job.version += 1
                if offer.suspends:
                    self._record_suspension(name, _to_time(cluster.now))
                elif (
                    job.training
                    and offer.is_sized
                    and (offer.released or offer.ranks > self._rows[name].unrounded_target)
                ):
                    self._rows[name] = replace(self._rows[name], aim=offer.ranks)
                    job.version += 1
                if offer.suspends or offer.released:
                    cluster.release(job, job.nodes if offer.suspends else offer.released)
                if offer.nodes:
                    cluster.launch(job, offer.nodes)
        raise AssertionError(f"the allocation keeps changing at {cluster.now:.0f} s")

    def _record_suspension(self, name: str, now: datetime) -> None:
        row = self._rows[name]
        self._rows[name] = replace(
            row, suspensions=row.suspensions + 1, queued_at=now, runtime=row.runtime_at(now), aim=None
        )

    def _get_claim(self, job: SimulatedJob, now: float) -> Claim:
        name = job.submission.name
        version, claim = self._claims.get(name, (-1, None))
        if claim is None or version != job.version or (claim.expires is not None and now >= claim.expires.timestamp()):
            claim = claim_of(self._build_snapshot(job, now), self._config, _to_time(now))
            self._claims[name] = job.version, claim
        return claim

    def _build_snapshot(self, job: SimulatedJob, now: float) -> Snapshot:
        submission = job.submission
        most = submission.micro_batch_count if self._config.policy == "elastic" else submission.ranks
        spec = build_spec(submission.ranks, most, submission.micro_batch_count, submission.steps)
        row = self._rows.get(submission.name) or Job(submission.name, spec, _to_time(submission.time))
        known = row.step_times
        while job.measurements:
            known = add_measurement(known, StepTime(*job.measurements.pop(0)))
        row = replace(
            row,
            phase=Phase.RUNNING if job.training else Phase.LAUNCHING if job.nodes else Phase.WAITING,
            step=int(job.done),
            steps_total=submission.steps,
            step_times=known,
            started_at=None if job.started_at is None else _to_time(job.started_at),
        )
        self._rows[submission.name] = row
        generation = Generation(1, GenerationState.LIVE, job.training or tuple(job.nodes), NOTHING, _to_time(now), "")
        hosts = tuple(Host(number, 1, node) for number, node in job.nodes.items())
        rescaled_at = tuple(_to_time(when) for when, _ in job.resized[1:])
        return Snapshot(row, generation if hosts else None, hosts, rescaled_at=rescaled_at)


@cache
def build_spec(initial: int, most: int, micro_batch_count: int, steps: int) -> JobSpec:
    """Return the spec of a job that accepts one rank."""
    return JobSpec.model_validate(
        {
            "name": "job",
            "program": "program:build",
            "bundle": "0" * 64,
            "shard_batch": 1,
            "shards": micro_batch_count,
            "steps": steps,
            "ranks": {"initial": initial, "max": most},
        }
    )


def _to_time(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)
