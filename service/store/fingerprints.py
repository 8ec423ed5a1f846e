"""Storage and comparison of step fingerprints."""

from collections.abc import Sequence

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.state.job import Event
from service.store.bulk_tables import fingerprints as table
from service.store.engine import insert_many
from service.store.repository import Repository
from workers.common.messages.reason import Reason
from workers.common.wire.fingerprints import Fingerprint, FingerprintSchema
from workers.common.wire.reports import Record


def put_fingerprints(connection: Connection, job: str, records: Sequence[Record]) -> list[Event]:
    """Store fingerprints, and report the first step that differs from an earlier result.

    The latest generation's fingerprint replaces earlier ones, because that generation produced the job's weights.
    """
    if not (records := [record for record in records if record.kind == "fingerprint"]):
        return []
    steps = [record.step for record in records]
    wanted = sa.select(table).where(table.c.job == job, table.c.step.between(min(steps), max(steps)))
    stored = {row["step"]: dict(row) for row in connection.execute(wanted).mappings()}
    rows = dict(stored)
    differing = []
    for record in records:
        known = rows.get(record.step)
        if known and known["text"] == record.name:
            continue
        parsed = Fingerprint.from_text(record.name)
        if known and parsed.contradicts(Fingerprint.from_text(known["text"])):
            differing.append(record.step)
        if known is None or known["generation"] < record.generation:
            rows[record.step] = {"job": job, "step": record.step, "generation": record.generation, "text": record.name}
            rows[record.step] |= {"gradients": parsed.gradients, "has_roster": parsed.schema is not None}
    if fresh := [row for step, row in rows.items() if row is not stored.get(step)]:
        if replaced := [row["step"] for row in fresh if row["step"] in stored]:
            connection.execute(sa.delete(table).where(table.c.job == job, table.c.step.in_(replaced)))
        insert_many(connection, table, fresh)
    return [Event("DIVERGENCE", Reason.of("gradients_diverge", step=min(differing)))] if differing else []


class FingerprintStore(Repository):
    """The API's reads, from the metrics database."""

    def list_texts(self, job: str, after: int, until: int, limit: int | None = None) -> dict[int, str]:
        """Return the fingerprints of the steps (after, until]."""
        wanted = sa.select(table).where(table.c.job == job, table.c.step > after, table.c.step <= until)
        return {row["step"]: row["text"] for row in self._read_rows(wanted.order_by(table.c.step).limit(limit))}

    def find_schema(self, job: str, step: int) -> FingerprintSchema | None:
        """Return the schema in effect at a step."""
        wanted = sa.select(table).where(table.c.job == job, table.c.step <= step, table.c.has_roster)
        rows = self._read_rows(wanted.order_by(table.c.step.desc()).limit(1))
        return Fingerprint.from_text(rows[0]["text"]).schema if rows else None

    def compare(self, job: str, other: str) -> tuple[int, int | None]:
        """Return the number of steps that both jobs have, and the first whose gradients differ."""
        theirs = table.alias()
        first = sa.func.min(sa.case((table.c.gradients != theirs.c.gradients, table.c.step)))
        wanted = sa.select(sa.func.count().label("count"), first.label("first"))
        joined = table.join(theirs, sa.and_(theirs.c.job == other, theirs.c.step == table.c.step))
        [row] = self._read_rows(wanted.select_from(joined).where(table.c.job == job))
        return row["count"], row["first"]
