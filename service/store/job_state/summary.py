"""Database queries for service-wide job statistics, which the Prometheus endpoint exports.

The result size does not depend on the number of jobs.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from statistics import fmean
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.lifecycle.goodput import STALL, compute_kept_share, summarize_goodput
from service.control.state.job import Phase
from service.store import tables as t
from service.store.repository import load_discarded_steps, load_generations
from service.store.tables.accounting import deleted_job_totals

QUEUEING_EVENTS = ("SUBMITTED", "RESUME", "DRAINING")
"""Event kinds that start a job's queueing time."""
MAX_JOBS_MEASURED = 100
"""Number of most recent running jobs included in the mean goodput."""


@dataclass(frozen=True, slots=True)
class Summary:
    """Aggregate metrics over all jobs."""

    jobs: Mapping[Phase, int]
    ranks: int
    nodes: int
    steps: int
    checkpoints: int
    goodput: float
    """Mean goodput of the running jobs."""
    queue: float
    """Queueing time of the longest-waiting job, in seconds."""
    age: float
    """Seconds since the last controller heartbeat."""
    regroups: tuple[int, float]
    """Number of regroups, and their total seconds from planning to training."""
    stalls: tuple[int, float]
    """Number of regroups, and their total stall time in seconds."""


def summarize(connection: Connection, now: datetime) -> Summary:
    """Compute the current aggregate metrics."""
    phases = connection.execute(sa.select(t.jobs.c.phase, sa.func.count()).group_by(t.jobs.c.phase))
    # Queueing time comes from events, because the job's row changes whenever free capacity does.
    queued_at = sa.select(sa.func.max(t.events.c.at)).where(
        t.events.c.job == t.jobs.c.id, t.events.c.kind.in_(QUEUEING_EVENTS)
    )
    earliest_queued = sa.select(sa.func.min(queued_at.scalar_subquery())).where(
        t.jobs.c.phase == Phase.WAITING.value, ~t.jobs.c.desired_paused
    )
    since = connection.scalar(earliest_queued)
    heartbeat = connection.scalar(sa.select(sa.func.max(t.nodes.c.seen)))
    deleted = {row.counter: row.value for row in connection.execute(deleted_job_totals.select())}
    totals = {name: value + deleted[name] for name, value in _sum_counters(connection).items()}
    regroups = int(totals["regroups"])
    return Summary(
        {Phase(phase): number for phase, number in phases},
        connection.scalar(sa.select(sa.func.count(t.ranks.c.rank))) or 0,
        connection.scalar(sa.select(sa.func.count()).select_from(t.nodes).where(t.nodes.c.is_alive)) or 0,
        int(totals["steps"]),
        int(totals["checkpoints"]),
        _compute_mean_goodput(connection, now),
        0.0 if since is None else max(0.0, (now - since).total_seconds()),
        float("inf") if heartbeat is None else max(0.0, (now - heartbeat).total_seconds()),
        (regroups, totals["regroup_seconds"]),
        (regroups, totals["stall_seconds"]),
    )


def carry_over_counters(connection: Connection, job: str) -> None:
    """Keep a job's share of the counters. Call it in the transaction that deletes the job, before its rows are gone."""
    for name, value in _sum_counters(connection, job).items():
        counter = deleted_job_totals.update().where(deleted_job_totals.c.counter == name)
        connection.execute(counter.values(value=deleted_job_totals.c.value + value))


def _sum_counters(connection: Connection, job: str | None = None) -> dict[str, float]:
    """Return the counters of one job, or of all jobs that exist."""
    seconds = t.generations.c.seconds
    stall = sum((sa.func.coalesce(seconds[name].as_float(), 0.0) for name in STALL), sa.literal(0.0))
    regroups = sa.select(
        sa.func.count().label("regroups"),
        sa.func.sum(seconds["regroup"].as_float()).label("regroup_seconds"),
        sa.func.sum(stall).label("stall_seconds"),
    ).where(t.generations.c.is_in_place, t.generations.c.live_at.is_not(None))
    queries: list[tuple[sa.Select[Any], sa.Column[str]]] = [
        (sa.select(sa.func.sum(t.jobs.c.step).label("steps")), t.jobs.c.id),
        (sa.select(sa.func.count(t.checkpoints.c.job).label("checkpoints")), t.checkpoints.c.job),
        (regroups, t.generations.c.job),
    ]
    rows = (connection.execute(query if job is None else query.where(key == job)) for query, key in queries)
    return {name: float(value or 0) for row in rows for name, value in row.mappings().one().items()}


def _compute_mean_goodput(connection: Connection, now: datetime) -> float:
    """Return the mean goodput of the running jobs, or 1 if there are none."""
    trains = sa.select(t.jobs.c.id).where(t.jobs.c.phase.in_([Phase.RUNNING.value, Phase.REGROUPING.value]))
    newest = trains.order_by(t.jobs.c.created.desc()).limit(MAX_JOBS_MEASURED)
    steps = {row.id: row.step for row in connection.execute(newest.add_columns(t.jobs.c.step))}
    discarded = load_discarded_steps(connection, list(steps))
    ratios = [
        summarize_goodput(history, now, compute_kept_share(history, steps[job], discarded[job])).goodput
        for job, history in load_generations(connection, list(steps)).items()
    ]
    return fmean([value for value in ratios if value is not None] or [1.0])
