"""Persistence of fault injection drills. The API creates a drill, and the controller records its faults."""

from collections.abc import Sequence
from datetime import datetime

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.health.drill import Drill, Strike
from service.control.state.job import OVER, Generation
from service.errors import Conflict
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.job_state.requests import add_event
from service.store.lease import writing_as_leader
from service.store.repository import Repository, load_generations, lock_job
from workers.common.messages.reason import Reason

STRIKE_COLUMNS = {name: name for name in Strike.__slots__} | {"skip_reason": "said", "taken_over_at": "noticed"}
"""The column of each field."""
IS_ACTIVE = t.drills.c.ended.is_(None) & t.drills.c.job.in_(sa.select(t.jobs.c.id).where(t.jobs.c.phase.not_in(OVER)))
DRILLS = (
    sa.select(t.drills, t.jobs.c.phase, t.jobs.c.changed)
    .join(t.jobs, t.jobs.c.id == t.drills.c.job)
    .order_by(t.drills.c.id)
)
ACTIVE_DRILLS = DRILLS.where(IS_ACTIVE)


class DrillStore(Repository):
    """Repository of drills and their injected faults."""

    def begin(self, job: str, faults: Sequence[str], seed: int, twin: str | None, now: datetime) -> int:
        """Create a drill and return its id. Raises Conflict if the job already has an active one."""
        with writing(self._engine) as connection:
            lock_job(connection, job)  # serializes concurrent requests
            if any(drill.ended is None for drill in _load_drills(connection, DRILLS.where(t.drills.c.job == job))):
                raise Conflict(Reason.of("drill_in_progress", job=job))
            values = {"job": job, "faults": list(faults), "seed": seed, "twin": twin, "created": now}
            drill_id = connection.execute(sa.insert(t.drills).values(**values).returning(t.drills.c.id)).scalar_one()
            add_event(connection, job, now, "DRILL", Reason.of("drill_begins", faults=list(faults)))
            return int(drill_id)

    def list_active(self) -> dict[str, Drill]:
        """Return the open drill of each job that has not ended."""
        with reading(self._engine) as connection:
            active = _load_drills(connection, ACTIVE_DRILLS)
        return {drill.job: drill for drill in active}

    def of(self, job: str) -> tuple[tuple[Drill, ...], tuple[Generation, ...]]:
        """Return a job's drills, the oldest first, and its generations, both as of the same moment."""
        with reading(self._engine) as connection:
            drills = _load_drills(connection, DRILLS.where(t.drills.c.job == job))
            return drills, tuple(load_generations(connection, [job])[job])

    def strike(self, drill: Drill, strike: Strike, now: datetime) -> None:
        """Record a fault before it is injected."""
        row = {column: getattr(strike, name) for name, column in STRIKE_COLUMNS.items()}
        with writing_as_leader(self._engine, strike.term) as connection:
            connection.execute(sa.insert(t.strikes).values(drill=drill.id, job=drill.job, **row))
            message = Reason.of("struck", fault=strike.fault, host=strike.host)
            if strike.fault == "controller":
                message = Reason.of("struck_controller", fault=strike.fault)
            add_event(connection, drill.job, now, "DRILL", message)

    def note(self, drill: Drill, number: int, term: int, **changes: object) -> None:
        """Update a fault's outcome. `changes` are fields of `Strike`."""
        values = {STRIKE_COLUMNS[name]: value for name, value in changes.items()}
        with writing_as_leader(self._engine, term) as connection:
            where = (t.strikes.c.drill == drill.id, t.strikes.c.number == number)
            connection.execute(sa.update(t.strikes).where(*where).values(**values))

    def end(self, drill: Drill, term: int, now: datetime) -> None:
        """Mark a drill as ended."""
        with writing_as_leader(self._engine, term) as connection:
            connection.execute(sa.update(t.drills).where(t.drills.c.id == drill.id).values(ended=now))


def _load_drills(connection: Connection, query: sa.Executable) -> tuple[Drill, ...]:
    rows = connection.execute(query).all()
    if not rows:  # fast path: the controller polls twice a second
        return ()
    wanted = sa.select(t.strikes).where(t.strikes.c.drill.in_([row.id for row in rows])).order_by(t.strikes.c.number)
    strikes: dict[int, list[Strike]] = {}
    for row in connection.execute(wanted).mappings():
        strike = Strike(**{name: row[column] for name, column in STRIKE_COLUMNS.items()})
        strikes.setdefault(row["drill"], []).append(strike)
    return tuple(
        # A drill ends with its job.
        Drill(
            row.id,
            row.job,
            tuple(row.faults),
            row.seed,
            row.twin,
            tuple(strikes.get(row.id, ())),
            row.ended or (row.changed if row.phase in OVER else None),
        )
        for row in rows
    )
