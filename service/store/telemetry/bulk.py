"""Idempotent ingestion of metric points, log lines, per-epoch sample ledgers and checkpoint records.

Points are written before their acknowledgement is committed, so a crash in between only causes a redelivery. If a
repeated step gives a different metric value, a DIVERGENCE event reports it.
"""

import math
from collections.abc import Sequence
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from msgspec import structs
from sqlalchemy import Connection, Engine

from service.control.state.job import Event
from service.store import tables as t
from service.store.bulk_tables import points
from service.store.engine import reading, writing
from service.store.lease import writing_as_leader
from service.store.rows import columns_of
from service.store.telemetry.fingerprints import discard_fingerprints, put_fingerprints
from service.store.telemetry.logs import put_lines
from service.store.telemetry.points import add_points, discard_points
from service.store.text import build_cleaner
from workers.common.messages.characters import replace_invalid_in
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Record

INFINITE_FROM = 1e300
"""Values of at least this magnitude are stored as infinite, since their sums would overflow."""


class BulkStore:
    """Stores the records that hosts report."""

    def __init__(self, engine: Engine, bulk: Engine, term: int) -> None:
        self._engine = engine
        self._bulk = bulk
        self._term = term

    def take(self, job: str, host: int, last: int, records: Sequence[Record], now: datetime) -> list[Event]:
        """Store a host's records, of which the last has number `last`, and acknowledge them; return their events."""
        where = (t.hosts.c.job == job, t.hosts.c.number == host)
        events = self._put_points(job, records, now)
        if any(record.kind == "line" for record in records):
            self._put_lines(job, host, last, records)
        with writing_as_leader(self._engine, self._term) as connection:
            events += self._put_rows(connection, job, records, now)
            connection.execute(sa.update(t.hosts).where(*where).values(drained=last))
        return events

    def keep(self, job: str, records: Sequence[Record], now: datetime) -> list[Event]:
        """Store the records embedded in a checkpoint, which may be duplicates. Return any divergence events."""
        events = self._put_points(job, records, now)
        with writing_as_leader(self._engine, self._term) as connection:
            return events + self._put_rows(connection, job, records, now)

    def _put_lines(self, job: str, host: int, last: int, records: Sequence[Record]) -> None:
        """Store log lines. Lines written before a rank had a plan belong to the generation it was launched for."""
        with reading(self._engine) as connection:
            where = (t.hosts.c.job == job, t.hosts.c.number == host)
            first = connection.scalar(sa.select(t.hosts.c.generation).where(*where)) or 0
        placed = [structs.replace(record, generation=record.generation or first) for record in records]
        with writing(self._bulk) as connection:
            put_lines(connection, job, host, last, placed)

    def _put_rows(self, connection: Connection, job: str, records: Sequence[Record], now: datetime) -> list[Event]:
        events: list[Event] = []
        for record in records:
            match record.kind:
                case "epoch":
                    events += _put_epoch(connection, job, record)
                case "checkpoint":
                    _put_checkpoint(connection, job, record, now)
                case "anomaly":
                    _put_anomaly(connection, job, record, now)
                case "note":
                    _put_note(connection, job, record, now)
                case "rung":
                    held = {"held_divisor": int(record.value), "held_step": record.step}
                    connection.execute(sa.update(t.sweeps.trials).filter_by(job=job).values(held))
                case "resume":
                    events.append(Event("RESUMABLE", Reason(record.name, record.name_parts)))
                case "rerun" | "conformance" | "transport":
                    events.append(Event(record.kind.upper(), Reason(record.name, record.name_parts)))
        return events

    def _put_points(self, job: str, records: Sequence[Record], now: datetime) -> list[Event]:
        metrics = [record for record in records if record.kind in ("metric", "reading")]
        with writing(self._bulk) as connection:
            events = _put_metrics(connection, job, metrics, now) if metrics else []
            return events + put_fingerprints(connection, job, records)

    def rewind(self, job: str, step: int) -> None:
        """Discard what the job has recorded after a step, except for its log and its events."""
        with writing_as_leader(self._engine, self._term) as connection:
            connection.execute(sa.delete(t.epochs).where(t.epochs.c.job == job, t.epochs.c.step > step))
            later = sa.update(t.checkpoints).where(t.checkpoints.c.job == job, t.checkpoints.c.step > step)
            connection.execute(later.values(is_deleted=True))
        with writing(self._bulk) as connection:
            discard_points(connection, job, step)
            discard_fingerprints(connection, job, step)

    def checkpoints(self, job: str) -> list[tuple[int, int]]:
        """Return (number, step) of the checkpoints not deleted, oldest first."""
        table = t.checkpoints
        wanted = sa.select(table.c.number, table.c.step).where(table.c.job == job, table.c.is_deleted.is_(False))
        with reading(self._engine) as connection:
            return [(row.number, row.step) for row in connection.execute(wanted.order_by(table.c.number))]

    def forget_checkpoint(self, job: str, number: int) -> None:
        """Mark a checkpoint as deleted. The caller deletes its files after that."""
        with writing_as_leader(self._engine, self._term) as connection:
            where = (t.checkpoints.c.job == job, t.checkpoints.c.number == number)
            connection.execute(sa.update(t.checkpoints).where(*where).values(is_deleted=True))


def _to_stored_value(value: float) -> float | None:
    """Return a value as it is stored: None for NaN, infinite if it is very large."""
    if math.isnan(value):
        return None
    return value if abs(value) < INFINITE_FROM else math.copysign(math.inf, value)


def _put_metrics(connection: Connection, job: str, metrics: Sequence[Record], now: datetime) -> list[Event]:
    """Store the first report of each point, and compare the others with it. Several ranks report the same points."""
    values = [_to_stored_value(record.value) for record in metrics]
    clean = build_cleaner(points.c.name.type, connection.dialect)
    names = {name: clean(name) for name in {record.name for record in metrics}}
    first: dict[tuple[str, int], dict[str, Any]] = {}
    for record, value in zip(metrics, values, strict=True):
        name = names[record.name]
        row = {"name": name, "step": record.step, "value": value, "generation": record.generation, "at": now}
        first.setdefault((name, record.step), row)
    stored = add_points(connection, job, list(first.values()))
    events = []
    for record, value in zip(metrics, values, strict=True):
        key = names[record.name], record.step
        known = stored[key] if key in stored else first[key]["value"]
        if known != value and record.kind == "metric":
            details = {"name": record.name, "value": repr(record.value), "stored": repr(known)}
            text = Reason.of("diverges", step=record.step, generation=record.generation, **details)
            events.append(Event("DIVERGENCE", text))
    return events


def _put_epoch(connection: Connection, job: str, record: Record) -> list[Event]:
    epoch = int(record.value)
    table = t.epochs
    known = connection.scalar(sa.select(table.c.ledger).where(table.c.job == job, table.c.epoch == epoch))
    if known is None:
        values = {"job": job, "epoch": epoch, "step": record.step, "ledger": record.name}
        connection.execute(sa.insert(table).values(**values))
    elif known != record.name:
        return [Event("DIVERGENCE", Reason.of("fed_otherwise", epoch=epoch, generation=record.generation))]
    return []


def _put_anomaly(connection: Connection, job: str, record: Record, now: datetime) -> None:
    """Add the event of a bad step once. Several ranks report it, and so do checkpoints and restarts.

    After a failed audit, the same step may be bad for another reason.
    """
    same_step = t.events.c.text_parts["values", "step"].as_string().cast(sa.Text) == str(record.step)
    known = connection.scalars(sa.select(t.events.c.text_parts).filter_by(job=job, kind="ANOMALY").where(same_step))
    cause = replace_invalid_in((record.name_parts or {}).get("values", {}).get("why"))
    known_causes = [parts["values"].get("why") for parts in known]
    if cause not in known_causes:
        _insert_event(connection, job, "ANOMALY", record, now)


def _put_note(connection: Connection, job: str, record: Record, now: datetime) -> None:
    """Add a warning once per job. Several ranks report it, each with its own figures, and so do restarts."""
    known = connection.scalars(sa.select(t.events.c.text_parts).filter_by(job=job, kind="NOTE"))
    if _identify_note(record.name_parts or {}) not in [_identify_note(parts or {}) for parts in known]:
        _insert_event(connection, job, "NOTE", record, now)


def _identify_note(parts: dict[str, Any]) -> tuple[object, object]:
    """Return a warning's code, and its reward function if it is about one."""
    values = parts.get("values")
    return parts.get("kind"), values.get("reward") if isinstance(values, dict) else None


def _insert_event(connection: Connection, job: str, kind: str, record: Record, now: datetime) -> None:
    text = columns_of("text", Reason(record.name, record.name_parts))
    connection.execute(sa.insert(t.events).values(job=job, generation=record.generation, at=now, kind=kind, **text))


def _put_checkpoint(connection: Connection, job: str, record: Record, now: datetime) -> None:
    number = int(record.value)
    table = t.checkpoints
    if connection.scalar(sa.select(table.c.number).where(table.c.job == job, table.c.number == number)) is None:
        values = {"job": job, "number": number, "step": record.step, "generation": record.generation, "at": now}
        connection.execute(sa.insert(table).values(**values))
