"""Queries for the capacity allocated to jobs, in total and per node."""

from collections.abc import Collection
from math import ceil
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.scheduling.holders import Holder
from service.control.state.job import OVER, HostState
from service.store import tables as t
from workers.common.spec.model import Layout, Resources


def holders(connection: Connection) -> list[Holder]:
    """Return the jobs with allocated capacity, and their rank counts."""
    open_jobs = sa.select(t.jobs.c.id).where(t.jobs.c.phase.not_in(OVER))
    held = sa.select(t.hosts.c.job, sa.func.count().label("ranks")).group_by(t.hosts.c.job)
    counted = held.where(t.hosts.c.state != HostState.GONE.value, t.hosts.c.job.in_(open_jobs)).subquery()
    columns = (t.jobs.c.id, t.jobs.c.name, t.jobs.c.team, t.jobs.c.desired_ranks, t.jobs.c.spec["ranks"].label("spec"))
    wanted = sa.select(*columns, t.jobs.c.spec["layout"].label("layout"), counted.c.ranks)
    return [
        Holder(row.id, row.name, row.ranks, row.desired_ranks, row.spec["initial"], _min_ranks(row), row.team)
        for row in connection.execute(wanted.join(counted, counted.c.job == t.jobs.c.id))
    ]


def _min_ranks(row: Any) -> int:
    """Return a job's minimum rank count, rounded up to full replicas."""
    replica = Layout.model_construct(**(row.layout or {})).ranks
    return ceil(int(row.spec["min"]) / replica) * replica


def jobs_by_node(connection: Connection) -> dict[str, list[dict[str, Any]]]:
    """Return, by node, the jobs that have ranks there, how many, and which resources are reserved for them."""
    counted = sa.select(t.ranks.c.node, t.ranks.c.job, sa.func.count().label("ranks"))
    rank_counts = counted.group_by(t.ranks.c.node, t.ranks.c.job).subquery()
    wanted = sa.select(rank_counts, t.jobs.c.name, t.jobs.c.team, t.jobs.c.spec["resources"].label("each"))
    by_node: dict[str, list[dict[str, Any]]] = {}
    for row in connection.execute(wanted.join(t.jobs, t.jobs.c.id == rank_counts.c.job).order_by(rank_counts.c.job)):
        per_rank = Resources.model_construct(**(row.each or {})).wanted()
        reserved = {name: amount * row.ranks for name, amount in per_rank.items()}
        shown = {"job": row.job, "name": row.name, "team": row.team, "ranks": row.ranks, "resources": reserved}
        by_node.setdefault(row.node, []).append(shown)
    return by_node


def merge_hidden_jobs(jobs: list[dict[str, Any]], teams: Collection[str] | None) -> list[dict[str, Any]]:
    """Replace a node's jobs that are not in `teams` with their sum, which has an empty id. None hides nothing."""
    visible: list[dict[str, Any]] = []
    hidden: list[dict[str, Any]] = []
    for job in jobs:
        shown = {name: value for name, value in job.items() if name != "team"}
        (visible if teams is None or job["team"] in teams else hidden).append(shown)
    if not hidden:
        return visible
    names = sorted({name for job in hidden for name in job["resources"]})
    resources = {name: sum(job["resources"].get(name, 0) for job in hidden) for name in names}
    measured = {name: [job[name] for job in hidden if job[name] is not None] for name in ("ranks", "cpu", "memory")}
    totals = {name: sum(values) if values else None for name, values in measured.items()}
    return [*visible, {"job": "", "name": "other teams", "resources": resources, **totals}]
