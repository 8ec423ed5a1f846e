"""Persistence of node cordons, drains and quarantines, and the query for the rank failures behind a quarantine."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.health.failure import CORRUPTION
from service.control.health.nodes import CORDON, DRAIN, MISCOMPUTES, QUARANTINE, RELEASE, Cordon
from service.control.health.witnesses import History, Loss, Witness
from service.control.state.job import OVER
from service.errors import Conflict, NotFound
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.lease import writing_as_leader
from service.store.repository import Repository, load_generations, lock_job
from service.store.rows import columns_of, host_from, message_from, suspicions_from
from workers.common.messages.reason import Reason

LOSS_WINDOW = timedelta(hours=1)
"""A rank that was lost longer ago is no evidence against its node."""

ACTIVE_CORDONS = sa.select(t.cordons).where(t.cordons.c.lifted.is_(None)).order_by(t.cordons.c.id)


class CordonStore(Repository):
    """Repository of node cordons."""

    def list_active(self) -> tuple[Cordon, ...]:
        """Return the cordons that have not been lifted, the oldest first."""
        with reading(self._engine) as connection:
            return load_cordons(connection)

    def close(self, node: str, why: str, now: datetime, by: datetime | None = None, *, is_left: bool = False) -> None:
        """Cordon a node or, with `is_left`, drain it by the deadline `by`. Raises NotFound for an unknown node."""
        with writing(self._engine) as connection:
            node_id, name = _resolve_node(connection, node)
            # Replace earlier requests, so that they do not take effect again when this one is lifted.
            _lift(connection, node_id, name, now, (CORDON, DRAIN))
            _add(connection, Cordon(node_id, name, DRAIN if is_left else CORDON, Reason(why), by), now)

    def open(self, node: str, now: datetime) -> None:
        """Lift all cordons, quarantines and exclusions of a node. Raises NotFound, or Conflict during its release."""
        with writing(self._engine) as connection:
            node_id, name = _resolve_node(connection, node)
            releases = ACTIVE_CORDONS.where(t.cordons.c.node == node_id, t.cordons.c.kind == RELEASE)
            if connection.execute(releases).first():
                raise Conflict(Reason.of("node_being_released", node=name))
            _lift(connection, node_id, name, now, (CORDON, DRAIN, QUARANTINE))
            _end_exclusions(connection, node_id)

    def add(self, cordons: Iterable[Cordon], term: int, now: datetime) -> None:
        """Store the controller's quarantines or releases."""
        with writing_as_leader(self._engine, term) as connection:
            for cordon in cordons:
                _add(connection, cordon, now)

    def delete(self, cordons: Iterable[Cordon], term: int) -> None:
        """Delete cordons that no longer apply to any node."""
        with writing_as_leader(self._engine, term) as connection:
            for item in cordons:
                connection.execute(sa.delete(t.cordons).filter_by(node=item.node, kind=item.kind))

    def revise(self, renewed: Iterable[Cordon], ended: Iterable[Cordon], term: int, now: datetime) -> None:
        """Extend and end quarantines. One that ends early is lifted, so that the failures behind it stop counting."""
        with writing_as_leader(self._engine, term) as connection:
            for item in renewed:
                connection.execute(sa.update(t.cordons).filter_by(id=item.id).values(by=item.by))
            for item in ended:
                change = sa.delete(t.cordons) if item.has_expired(now) else sa.update(t.cordons).values(lifted=now)
                connection.execute(change.filter_by(id=item.id, lifted=None))

    def list_dismissed_alarms(self) -> set[str]:
        """Return the nodes that an operator has uncordoned during a device's alarm."""
        wanted = sa.select(t.cordons.c.node).where(t.cordons.c.fault == "alarm", t.cordons.c.lifted.is_not(None))
        with reading(self._engine) as connection:
            return set(connection.scalars(wanted))

    def list_witnesses(self, now: datetime, others: Collection[str] = ()) -> dict[str, Witness]:
        """Return the jobs that lost a host within the last hour, and `others`, by id."""
        recent = sa.select(t.hosts.c.job).where(t.hosts.c.lost_at > now - LOSS_WINDOW)
        ids = sa.union(recent, sa.select(t.jobs.c.id).where(t.jobs.c.id.in_(list(others))))
        columns = *t.jobs.c["id", "owner", "suspicions"], t.jobs.c.failure["kind"].as_string().label("failure")
        with reading(self._engine) as connection:
            rows = connection.execute(sa.select(*columns).where(t.jobs.c.id.in_(ids)).order_by(t.jobs.c.id)).all()
            losses = _load_losses(connection, t.hosts.c.job.in_(ids), now) if rows else {}
        return {row.id: _build_witness(row, losses[row.id]) for row in rows}

    def load_history(self, job: str) -> History:
        """Return a job's history, which is empty if the job was deleted."""
        with reading(self._engine) as connection:
            hosts = list(map(host_from, connection.execute(sa.select(t.hosts).filter_by(job=job)).mappings()))
            step = connection.scalar(sa.select(t.jobs.c.step).filter_by(id=job))
            return History(hosts, load_generations(connection, [job])[job], step or 0)


def load_cordons(connection: Connection) -> tuple[Cordon, ...]:
    """Return the cordons that have not been lifted, the oldest first."""
    cordons = []
    for row in connection.execute(ACTIVE_CORDONS).mappings():
        values = {name: row[name] for name in Cordon.__slots__}
        values |= {"why": message_from(row, "why"), "jobs": tuple(row["jobs"])}
        cordons.append(Cordon(**values))
    return tuple(cordons)


def _build_witness(row: Any, losses: Iterable[Loss]) -> Witness:
    return Witness(row.id, row.owner, tuple(losses), suspicions_from(row.suspicions), row.failure == CORRUPTION)


def _load_losses(connection: Connection, is_wanted: sa.ColumnElement[bool], now: datetime) -> dict[str, list[Loss]]:
    """Return the losses of some hosts by job, except for those that a drill may have caused."""
    lifted = sa.select(t.cordons.c.node, sa.func.max(t.cordons.c.lifted).label("at")).group_by(t.cordons.c.node)
    lifted_at = {row.node: row.at for row in connection.execute(lifted)}
    is_drill_target = sa.exists().where(t.strikes.c.job == t.hosts.c.job, t.strikes.c.host == t.hosts.c.number)
    has_no_drill = t.hosts.c.job.not_in(sa.select(t.drills.c.job))
    is_real = has_no_drill | ((t.hosts.c.fault == MISCOMPUTES) & ~is_drill_target)
    keys = t.hosts.c.job, t.hosts.c.node, t.hosts.c.fault
    wanted = sa.select(*keys, sa.func.max(t.hosts.c.lost_at)).where(is_wanted, t.hosts.c.fault != "", is_real)
    losses = defaultdict(list)
    for job, node, fault, lost_at in connection.execute(wanted.group_by(*keys)):
        losses[job].append(Loss(node, fault, _counts_against_node(lost_at, lifted_at.get(node), now)))
    return losses


def _counts_against_node(lost: datetime | None, lifted: datetime | None, now: datetime) -> bool:
    """Return whether a failure is recent and happened after its node was last uncordoned."""
    if lost is None or lost <= now - LOSS_WINDOW:
        return False
    return lifted is None or lost > lifted


def _resolve_node(connection: Connection, node: str) -> tuple[str, str]:
    """Resolve a node name or id prefix to (id, name). Raises NotFound, or Conflict if it is ambiguous."""
    rows = connection.execute(
        sa.select(t.nodes.c.id, t.nodes.c.name, t.nodes.c.is_alive)
        .where(sa.or_(t.nodes.c.id.startswith(node, autoescape=True), t.nodes.c.name == node))
        .order_by(t.nodes.c.is_alive.desc())
    ).all()
    alive = [row for row in rows if row.is_alive]  # a restarted node shares the name of its dead entry
    candidates = alive if len(alive) == 1 else rows
    exact = [row for row in rows if row.id == node] or candidates
    if not exact or not node:
        raise NotFound(Reason.of("node_not_found", node=node))
    if len(exact) > 1:
        raise Conflict(Reason.of("node_ambiguous", count=len(exact), node=node))
    return exact[0].id, exact[0].name


def _add(connection: Connection, cordon: Cordon, now: datetime) -> None:
    values = {name: getattr(cordon, name) for name in Cordon.__slots__ if name != "id"}
    connection.execute(sa.insert(t.cordons).values(at=now, **(values | columns_of("why", cordon.why))))


def _lift(connection: Connection, node: str, name: str, now: datetime, kinds: Iterable[str]) -> None:
    table = t.cordons
    same = sa.or_(table.c.node == node, table.c.name == name)
    wanted = sa.update(table).where(same, table.c.lifted.is_(None), table.c.kind.in_(tuple(kinds)))
    connection.execute(wanted.values(lifted=now))


def _end_exclusions(connection: Connection, node: str) -> None:
    """Let every unfinished job use a node again. The new version fences a concurrent decision of the controller."""
    jobs = t.jobs
    unfinished = sa.select(jobs.c.id, jobs.c.exclusions).where(jobs.c.phase.not_in(OVER)).order_by(jobs.c.id)
    for job, exclusions in connection.execute(unfinished).all():
        if not any(node in each["nodes"] for each in exclusions):
            continue
        current = lock_job(connection, job).exclusions
        reduced = (each | {"nodes": [other for other in each["nodes"] if other != node]} for each in current)
        values = {
            "exclusions": [each for each in reduced if each["nodes"]],
            "desired_version": jobs.c.desired_version + 1,
        }
        connection.execute(sa.update(jobs).where(jobs.c.id == job).values(values))
