"""The base class of the repositories, and the queries of a job's rows that several of them share."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection, Engine

from service.control.state.job import Generation
from service.errors import NotFound
from service.store.engine import reading
from service.store.rows import generation_from
from service.store.tables import events, generations, jobs
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason

Rows = list[dict[str, Any]]
PLAN_FIELDS = {"addresses": (), "shares": ()}
"""The fields that make up most of a large generation's row, with the values that replace them."""
# Statements that are polled are built once, because building them takes longer than executing them.
GENERATIONS = (
    sa.select(*(column for column in generations.c if column.name not in PLAN_FIELDS))
    .where(generations.c.job.in_(sa.bindparam("jobs", expanding=True)))
    .order_by(generations.c.number)
)


class Repository:
    """The transactions on a group of tables in the main database."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def _read_rows(self, query: sa.Executable, **parameters: Any) -> Rows:
        with reading(self._engine) as connection:
            return [dict(row) for row in connection.execute(query, parameters).mappings()]


def load_discarded_steps(connection: Connection, ids: Sequence[str]) -> defaultdict[str, list[range]]:
    """Return the steps that each job has skipped or rolled back."""
    discarded: defaultdict[str, list[range]] = defaultdict(list)
    query = sa.select(events.c.job, events.c.text_parts).where(events.c.job.in_(ids), events.c.kind == "ANOMALY")
    for job, parts in connection.execute(query) if ids else ():
        if parts and parts["kind"] in (Code.ANOMALY_SKIPPED, Code.ANOMALY_ROLLED_BACK):
            last = int(parts["values"]["step"])
            discarded[job].append(range(int(parts["values"].get("first", last)), last + 1))
    return discarded


def load_generations(connection: Connection, ids: Sequence[str]) -> defaultdict[str, list[Generation]]:
    """Return the generations of these jobs, oldest first, by job, without the fields that only a plan needs."""
    by_job: defaultdict[str, list[Generation]] = defaultdict(list)
    for row in connection.execute(GENERATIONS, {"jobs": ids}).mappings():
        by_job[row["job"]].append(generation_from({**row, **PLAN_FIELDS}))
    return by_job


def lock_job(connection: Connection, job: str) -> sa.Row[Any]:
    """Return a job's row, and block its other writers and its deletion until the transaction ends. Raises NotFound."""
    row = connection.execute(sa.select(jobs).where(jobs.c.id == job).with_for_update()).one_or_none()
    if row is None:
        raise NotFound(Reason.of("job_not_found", job=job))
    return row


def lock_job_if_exists(connection: Connection, job: str) -> bool:
    """Take the same lock without reading the row, and return whether the job exists."""
    return connection.scalar(sa.select(jobs.c.id).where(jobs.c.id == job).with_for_update()) is not None
