"""Storage and comparison of step fingerprints.

The database keeps the digest of each step. The details of a long fingerprint wait in `pending_fingerprints` until
housekeeping moves them to the job's storage. Rows of release 0.4.0 and earlier keep their details, whatever their size.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.state.job import Event
from service.store.bulk_tables import fingerprints as table
from service.store.bulk_tables import pending_fingerprints as pending
from service.store.engine import insert_many, reading, writing
from service.store.repository import Repository, Rows
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.fingerprints import STEPS_PER_FILE, Entry, load_details
from workers.common.storage.interface import Storage
from workers.common.wire.fingerprints import Fingerprint, FingerprintSchema
from workers.common.wire.reports import Record

MAX_INLINE_CHARACTERS = 400
"""The longest fingerprint that stays in the database: about 70 micro-batches, ranks and blocks in total."""


def put_fingerprints(connection: Connection, job: str, records: Sequence[Record]) -> list[Event]:
    """Store fingerprints, and report the first step that differs from an earlier result.

    The latest generation's fingerprint replaces earlier ones, because that generation produced the job's weights.
    """
    if not (records := [record for record in records if record.kind == "fingerprint"]):
        return []
    steps = [record.step for record in records]
    wanted = sa.select(*table.c["step", "generation", "text"])
    wanted = wanted.where(table.c.job == job, table.c.step.between(min(steps), max(steps)))
    stored = {step: (generation, text) for step, generation, text in connection.execute(wanted)}
    fresh: dict[int, tuple[int, str]] = {}
    parsed: dict[int, Fingerprint] = {}
    differing = []
    for record in records:
        generation, text = fresh.get(record.step) or stored.get(record.step) or (0, "")
        if text == record.name:
            continue
        fingerprint = Fingerprint.from_text(record.name)
        if text and fingerprint.contradicts(Fingerprint.from_text(text)):
            differing.append(record.step)
        if not text or generation < record.generation:
            fresh[record.step] = record.generation, record.name
            parsed[record.step] = fingerprint
    if replaced := [step for step in fresh if step in stored]:
        for each in (table, pending):
            connection.execute(sa.delete(each).where(each.c.job == job, each.c.step.in_(replaced)))
    rows: Rows = [{"job": job, "step": step, "generation": each[0], "text": each[1]} for step, each in fresh.items()]
    _insert_rows(connection, rows, parsed)
    return [Event("DIVERGENCE", Reason.of("gradients_diverge", step=min(differing)))] if differing else []


def _insert_rows(connection: Connection, rows: Rows, parsed: dict[int, Fingerprint]) -> None:
    """Insert fingerprints, given as rows of `pending_fingerprints`. Only the long ones go into that table."""
    kept = []
    long = []
    for row in rows:
        fingerprint = parsed[row["step"]]
        columns = row | {"gradients": fingerprint.gradients, "has_roster": fingerprint.schema is not None}
        if len(row["text"]) > MAX_INLINE_CHARACTERS:
            columns["text"] = fingerprint.drop_details().to_text()
            long.append(row)
        kept.append(columns)
    for target, inserted in ((table, kept), (pending, long)):
        if inserted:
            insert_many(connection, target, inserted)


def discard_fingerprints(connection: Connection, job: str, after: int) -> None:
    """Delete the fingerprints after a step."""
    for each in (table, pending):
        connection.execute(sa.delete(each).where(each.c.job == job, each.c.step > after))


def _select_texts(job: str, after: int, until: int) -> sa.Select[Any]:
    is_pending = sa.and_(pending.c.job == table.c.job, pending.c.step == table.c.step)
    wanted = sa.select(table.c.step, sa.func.coalesce(pending.c.text, table.c.text)).outerjoin(pending, is_pending)
    return wanted.where(table.c.job == job, table.c.step > after, table.c.step <= until).order_by(table.c.step)


class FingerprintStore(Repository):
    """The API's transactions, on the metrics database."""

    def list_texts(self, job: str, after: int, until: int, limit: int | None = None) -> dict[int, str]:
        """Return the fingerprints of the steps (after, until], without the details that are in the storage."""
        with reading(self._engine) as connection:
            return {row[0]: row[1] for row in connection.execute(_select_texts(job, after, until).limit(limit))}

    @contextmanager
    def stream_texts(self, job: str, after: int, until: int) -> Iterator[tuple[int, Iterable[Sequence[Any]]]]:
        """Yield the number of the fingerprints that `list_texts` returns, and the step and the text of each."""
        count = sa.select(sa.func.count()).where(table.c.job == job, table.c.step > after, table.c.step <= until)
        texts = _select_texts(job, after, until).execution_options(yield_per=STEPS_PER_FILE)
        with reading(self._engine) as connection:
            total = connection.execute(count).scalar_one()
            with connection.execute(texts) as rows:
                yield total, rows

    def load(self, storage: Storage, job: str, step: int) -> Fingerprint | None:
        """Return a step's fingerprint with its details."""
        return load_details(storage, job, self.list_texts(job, step - 1, step)).get(step)

    def find_schema(self, storage: Storage, job: str, step: int) -> FingerprintSchema | None:
        """Return the schema in effect at a step."""
        wanted = sa.select(table.c.step).where(table.c.job == job, table.c.step <= step, table.c.has_roster)
        rows = self._read_rows(wanted.order_by(table.c.step.desc()).limit(1))
        fingerprint = self.load(storage, job, rows[0]["step"]) if rows else None
        return None if fingerprint is None else fingerprint.schema

    def compare(self, job: str, other: str) -> tuple[int, int | None]:
        """Return the number of steps that both jobs have, and the first whose gradients differ."""
        theirs = table.alias()
        first = sa.func.min(sa.case((table.c.gradients != theirs.c.gradients, table.c.step)))
        wanted = sa.select(sa.func.count().label("count"), first.label("first"))
        joined = table.join(theirs, sa.and_(theirs.c.job == other, theirs.c.step == table.c.step))
        [row] = self._read_rows(wanted.select_from(joined).where(table.c.job == job))
        return row["count"], row["first"]

    def list_pending_blocks(self) -> dict[str, list[int]]:
        """Return the blocks of STEPS_PER_FILE steps that have pending fingerprints, in order, by job."""
        number = (pending.c.step // STEPS_PER_FILE).label("number")
        by_job: defaultdict[str, list[int]] = defaultdict(list)
        for row in self._read_rows(sa.select(pending.c.job, number).distinct()):
            by_job[row["job"]].append(row["number"])
        return {job: sorted(numbers) for job, numbers in by_job.items()}

    def read_pending(self, job: str, block: int) -> list[Entry]:
        """Return a block's pending fingerprints, in order."""
        steps = pending.c.step.between(block * STEPS_PER_FILE, (block + 1) * STEPS_PER_FILE - 1)
        rows = self._read_rows(sa.select(pending).where(pending.c.job == job, steps).order_by(pending.c.step))
        return [(row["step"], row["generation"], Fingerprint.from_text(row["text"])) for row in rows]

    def drop_pending(self, job: str, entries: Sequence[Entry]) -> None:
        """Delete pending fingerprints, except those that a later generation has replaced meanwhile."""
        with writing(self._engine) as connection:
            for generation in sorted({entry[1] for entry in entries}):
                steps = pending.c.step.in_([entry[0] for entry in entries if entry[1] == generation])
                connection.execute(sa.delete(pending).filter_by(job=job, generation=generation).where(steps))
