"""Storage, search and measurement of rank logs in the bulk database."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

import sqlalchemy as sa
from sqlalchemy import Connection

from service.store.bulk_tables import lines
from service.store.repository import Rows
from workers.common.wire.reports import Record


@dataclass(frozen=True, slots=True)
class Wanted:
    """Filter for a job's log lines."""

    after: int = 0
    """Only lines with a higher id."""
    before: int | None = None
    """Only lines with a lower id."""
    search: str = ""
    """Only lines that contain this text."""
    within: Mapping[int, Sequence[int]] | None = None
    """Only lines of these generations, by host; None: all."""
    is_newest: bool = False
    """Whether `limit` keeps the last lines, and not the first ones."""
    limit: int = 1000


def put_lines(connection: Connection, job: str, host: int, last: int, records: Sequence[Record]) -> None:
    """Store the lines among a host's records, except those stored before. The last record has number `last`."""
    numbered = enumerate(records, last - len(records) + 1)
    newest = sa.select(sa.func.max(lines.c.number)).where(lines.c.job == job, lines.c.host == host)
    known = connection.scalar(newest) or 0
    fresh = [
        {
            "job": job,
            "host": host,
            "number": number,
            "generation": record.generation,
            "step": record.step,
            "at": datetime.fromtimestamp(record.value, UTC),
            "text": record.name,
        }
        for number, record in numbered
        if record.kind == "line" and number > known
    ]
    if fresh:
        connection.execute(sa.insert(lines), fresh)


def find_lines(connection: Connection, job: str, wanted: Wanted) -> Rows:
    """Return the wanted lines, the oldest first."""
    columns = [lines.c.id, lines.c.at, lines.c.host, lines.c.generation, lines.c.step, lines.c.text]
    query = sa.select(*columns).where(lines.c.job == job, lines.c.id > wanted.after)
    if wanted.before is not None:
        query = query.where(lines.c.id < wanted.before)
    if wanted.search:
        query = query.where(lines.c.text.icontains(wanted.search, autoescape=True))
    if wanted.within is not None:
        # SQLite refuses 1,000 alternatives, so the hosts with the same generations share one.
        hosts: dict[tuple[int, ...], list[int]] = {}
        for host, numbers in wanted.within.items():
            hosts.setdefault(tuple(numbers), []).append(host)
        each = [sa.and_(lines.c.host.in_(group), lines.c.generation.in_(numbers)) for numbers, group in hosts.items()]
        query = query.where(sa.or_(sa.false(), *each))
    order = lines.c.id.desc() if wanted.is_newest else lines.c.id
    rows = [dict(row) for row in connection.execute(query.order_by(order).limit(wanted.limit)).mappings()]
    return rows[::-1] if wanted.is_newest else rows


def measure_lines(connection: Connection, job: str, prefix_bytes: int = 0) -> int:
    """Return the size of a job's log as UTF-8 text in bytes, with `prefix_bytes` before each line."""
    text = lines.c.text
    is_sqlite = connection.dialect.name == "sqlite"
    size = sa.func.length(sa.cast(text, sa.LargeBinary)) if is_sqlite else sa.func.octet_length(text)
    return int(connection.scalar(sa.select(sa.func.sum(prefix_bytes + size + 1)).where(lines.c.job == job)) or 0)
