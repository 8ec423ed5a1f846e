"""The time of one scheduling pass over 2,000 jobs and 512 nodes, in a cold, a steady and a preempting cluster."""

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

from service.control.scheduling import speedup, utility
from service.control.scheduling.allocate import allocate
from service.control.scheduling.claims import Offer, claim_of
from service.control.scheduling.lookahead import approve_suspensions
from service.control.scheduling.preparation import AllocationProblem
from service.control.state.job import Generation, GenerationState, Host, Job, Phase, Snapshot, StepTime
from service.control.state.observation import Capacity, Node
from service.control.state.teams import SchedulerConfig, Team
from workers.common.messages.reason import NOTHING
from workers.common.spec.model import JobSpec

JOBS = 2000
NODES = 512
TEAMS = 20
NOW = datetime(2026, 1, 1, tzinfo=UTC)
CAPACITY = Capacity(tuple(Node(f"n{at}", f"n{at}", {"CPU": 96, "NPU": 8, "memory": 768 << 30}) for at in range(NODES)))
CONFIG = SchedulerConfig(
    teams={f"t{at}": Team(f"t{at}", {"NPU": 128}, {"NPU": 1024}, 1 + at % 3) for at in range(TEAMS)}
)
PAST = {(f"t{at % TEAMS}", f"u{at}"): {"NPU": at % 17.0} for at in range(200)}


def list_states() -> Iterator[tuple[str, list[Snapshot]]]:
    """Yield the job rows of each state."""
    random = Random(1)
    jobs = [_build_job(number, random) for number in range(JOBS)]
    yield "all jobs wait for an empty cluster", jobs
    yield "full cluster with a queue", _settle(jobs)
    urgent = [replace(item, job=replace(item.job, desired_priority="urgent")) for item in jobs[-200:]]
    yield "200 urgent jobs arrive at a full cluster", _settle(jobs[:-200]) + urgent


def time_pass(jobs: Sequence[Snapshot], *, is_cached: bool) -> tuple[float, float]:
    """Return the milliseconds of a review of suspensions, and of the pass that makes the approved ones.

    Without the caches, as in a new controller, the pass also builds every claim.
    """
    claims = [claim_of(item, CONFIG, NOW) for item in jobs]
    began = time.perf_counter()
    approval = approve_suspensions(AllocationProblem(claims, CAPACITY, CONFIG, PAST, NOW.timestamp()))
    review = time.perf_counter() - began
    if not is_cached:
        speedup.predict_sizes.cache_clear()
        utility.compute_scaling.cache_clear()
    began = time.perf_counter()
    claims = claims if is_cached else [claim_of(item, CONFIG, NOW) for item in jobs]
    allocate(claims, CAPACITY, CONFIG, PAST, NOW.timestamp(), approval=approval)
    return 1000 * review, 1000 * (time.perf_counter() - began)


def _build_job(number: int, random: Random) -> Snapshot:
    ranks = random.choice((1, 1, 2, 4, 8, 8, 16, 32))
    spec = JobSpec.model_validate(
        {
            "name": "job",
            "program": "program:build",
            "bundle": "0" * 64,
            "shard_batch": 1,
            "steps": 1000,
            "ranks": {"initial": ranks, "min": random.choice((1, 1, ranks)), "max": ranks * random.choice((1, 2))},
            "resources": {"npu": 1, "cpu": random.choice((4, 8, 12)), "memory": random.choice((16, 32, 64)) << 30},
            "priority": random.choice(("low", "normal", "normal", "high")),
        }
    )
    user = random.randrange(200)
    created = NOW - timedelta(seconds=JOBS + 1000 - number)
    job = Job(f"j{number}", spec, created, f"u{user}", f"t{user % TEAMS}", steps_total=random.randrange(1000, 100_000))
    return Snapshot(job, None, ())


def _settle(jobs: list[Snapshot]) -> list[Snapshot]:
    for _ in range(4):
        offers = allocate([claim_of(item, CONFIG, NOW) for item in jobs], CAPACITY, CONFIG, PAST).offers
        jobs = [_apply(item, offers) for item in jobs]
    return jobs


def _apply(item: Snapshot, offers: Mapping[str, Offer]) -> Snapshot:
    """Return the rows after the job has followed its offer, and has trained for ten minutes."""
    job = item.job
    offer = offers[item.job.id]
    nodes = [*(host.node for host in item.hosts if host.number not in offer.released), *offer.nodes]
    job = replace(job, queued_at=job.queued_at or (NOW if nodes or offer.is_head else None))
    if offer.suspends or not nodes:
        return Snapshot(replace(job, phase=Phase.WAITING), None, ())
    hosts = tuple(Host(number, 1, node) for number, node in enumerate(nodes))
    micro_batch = 0.1 + job.steps_total % 100 / 100
    step = micro_batch * -(-job.spec.micro_batch_count // len(nodes)) + 0.1 * len(set(nodes))
    times = speedup.add_measurement(job.step_times, StepTime(len(nodes), len(set(nodes)), step, micro_batch))
    job = replace(job, phase=Phase.RUNNING, started_at=NOW - timedelta(minutes=10), step_times=times)
    return Snapshot(job, Generation(1, GenerationState.LIVE, tuple(range(len(nodes))), NOTHING, NOW, ""), hosts)
