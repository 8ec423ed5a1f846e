"""Queries for the rows from which a job's continuation is derived."""

from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.state.continuation import (
    Continuation,
    LatestCheckpoint,
    ResumeDecision,
    RunStart,
    find_continuation,
)
from service.control.state.job import TRAINS, Job, Phase
from service.errors import NotFound
from service.store import tables as t
from service.store.engine import reading
from service.store.job_state.last_events import TROUBLE_PARTS
from service.store.repository import Repository
from service.store.rows import job_from, message_from
from workers.common.jobfolder.command import is_plain_script
from workers.common.messages.reason import NOTHING, Reason

CONTINUATION = "CONTINUATION"
"""The kind of the event that says where a stopped script continues."""
MAX_DECISIONS = 16
"""A run reports a few decisions, so these span the latest runs."""
OF: sa.BindParameter[str] = sa.bindparam("of")
JOB = sa.select(t.jobs, TROUBLE_PARTS).where(t.jobs.c.id == OF)
IS_SAVER = (t.generations.c.job == t.checkpoints.c.job) & (t.generations.c.number == t.checkpoints.c.generation)
LATEST_CHECKPOINT = (
    sa.select(t.checkpoints.c.step, t.checkpoints.c.at, t.generations.c.hosts)
    .outerjoin_from(t.checkpoints, t.generations, IS_SAVER)
    .where(t.checkpoints.c.job == OF, ~t.checkpoints.c.is_deleted, ~t.checkpoints.c.is_damaged)
    .order_by(t.checkpoints.c.number.desc())
    .limit(1)
)
DECISIONS = (
    sa.select(t.events)
    .where(t.events.c.job == OF, t.events.c.kind.in_(("RESUMABLE", "RERUN")))
    .order_by(t.events.c.id.desc())
    .limit(MAX_DECISIONS)
)
HAS_TRAINED = t.generations.c.ended_step > t.generations.c.from_step
STARTS = (
    sa.select(t.generations.c.from_step, t.generations.c.hosts)
    .where(t.generations.c.job == OF, ~t.generations.c.is_closing, HAS_TRAINED)
    .order_by(t.generations.c.number.desc())
)


class ContinuationStore(Repository):
    """Reads where jobs continue. It needs no running service."""

    def load(self, job: str) -> Continuation:
        """Return where a job's next start continues. Raises NotFound for an unknown job."""
        with reading(self._engine) as connection:
            return load_continuation(connection, job)

    def is_announced(self, job: str, generation: int) -> bool:
        """Return whether the end of a generation already has its CONTINUATION event."""
        return bool(
            self._read_rows(sa.select(t.events.c.id).filter_by(job=job, kind=CONTINUATION, generation=generation))
        )


def load_continuation(connection: Connection, job: str) -> Continuation:
    """Return where a job's next start continues. Raises NotFound for an unknown job."""
    row = connection.execute(JOB, {"of": job}).mappings().one_or_none()
    if row is None:
        raise NotFound(Reason.of("job_not_found", job=job))
    return derive_continuation(connection, job_from(row))


def derive_continuation(connection: Connection, job: Job) -> Continuation:
    """Return where a job continues whose row is already loaded."""
    parameters = {"of": job.id}
    spec = job.spec
    latest = connection.execute(LATEST_CHECKPOINT, parameters).one_or_none()
    checkpoint = None if latest is None else LatestCheckpoint(latest.step, latest.at, len(latest.hosts or ()) or None)
    if not spec.is_plain_script:
        return find_continuation(spec, job.step, checkpoint)
    events = connection.execute(DECISIONS, parameters).mappings()
    decisions = [ResumeDecision(event["kind"] == "RERUN", message_from(event, "text"), event["at"]) for event in events]
    starts = [RunStart(step, len(hosts)) for step, hosts in connection.execute(STARTS, parameters)]
    return find_continuation(spec, job.step, checkpoint, decisions, starts)


def describe_continuation(connection: Connection, status: dict[str, Any]) -> Reason:
    """Return what a job's status says about its next start: while it trains, only what a stop would lose."""
    phase = Phase(status["phase"])
    if phase in TRAINS and is_plain_script(status["spec"]):
        return load_continuation(connection, status["id"]).describe_stop()
    if phase is Phase.WAITING and status["step"]:
        return load_continuation(connection, status["id"]).describe()
    return NOTHING
