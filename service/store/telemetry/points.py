"""Storage of metric points in blocks of steps: a row for each point at first, and later one compressed array.

A row needs many times the space of a packed point. Each block of a metric has a summary in `blocks`, and its points are
either all in that row or all in `points`. A block is packed when the next one gets a point, so a metric's newest block
is never packed. Neither are the older blocks that release 0.4.0 or earlier stored.
"""

import math
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import groupby
from operator import itemgetter
from typing import Any

import numpy as np
import sqlalchemy as sa
from numpy.typing import NDArray
from sqlalchemy import Connection
from sqlalchemy.dialects import postgresql, sqlite

from service.store.bulk_tables import blocks, points
from service.store.engine import insert_many
from service.store.repository import Rows

STEPS_PER_BLOCK = 256
PARTS = ("name", "first", "last", "least", "most", "total", "valued", "count")
"""The columns of a block's summary; `valued` counts the points that have a value."""
POINT = np.dtype([("step", "<i4"), ("value", "<f8"), ("generation", "<i4"), ("at", "<i8")])
"""The stored form of a packed point. `at` is in microseconds since EPOCH, or NO_TIME."""
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)
NO_TIME = -(2**63)
Packed = NDArray[np.void]
"""Points of one metric, in order of their steps."""
Block = tuple[str, int]
"""A metric's name and a block's number."""
Values = dict[tuple[str, int], float | None]
"""The values of points by metric and step. NaN is None."""
POINTS_LOCK = 0x706F696E
"""The first key of the PostgreSQL advisory lock on a job's points."""

# These are built once, because building a statement costs more than a small write. `bind_steps` gives their parameters.
_JOB = sa.bindparam("job_id", type_=sa.String)
_NAMES = sa.bindparam("names", type_=sa.String, expanding=True)
_FIRST, _LAST, _LOW, _HIGH = (
    sa.bindparam(name, type_=sa.Integer) for name in ("first_step", "last_step", "first_block", "last_block")
)
_IN_POINTS = points.c.job == _JOB, points.c.name.in_(_NAMES), points.c.step.between(_FIRST, _LAST)
_IN_BLOCKS = blocks.c.job == _JOB, blocks.c.name.in_(_NAMES), blocks.c.number.between(_LOW, _HIGH)
SELECT_UNPACKED = sa.select(*points.c["name", "step", "value", "generation", "at"]).where(*_IN_POINTS)
_SELECT_VALUES = sa.select(*points.c["name", "step", "value"]).where(*_IN_POINTS)
_SELECT_PACKED = sa.select(*blocks.c["name", "packed"]).where(*_IN_BLOCKS, blocks.c.packed.is_not(None))
_SELECT_PACKED = _SELECT_PACKED.order_by(blocks.c.name, blocks.c.number)
_SELECT_BLOCKS = sa.select(*blocks.c["name", "number", "last"], blocks.c.packed.is_not(None)).where(*_IN_BLOCKS)
_DELETE_POINTS = sa.delete(points).where(*_IN_POINTS)
_DELETE_BLOCKS = sa.delete(blocks).where(*_IN_BLOCKS)
_LOCK_POINTS = sa.select(sa.func.pg_advisory_xact_lock(POINTS_LOCK, sa.func.hashtext(_JOB)))


def bind_steps(job: str, names: Collection[str], first: int, last: int) -> dict[str, Any]:
    """Return the parameters that restrict a statement to these metrics and steps, or to the blocks of those."""
    numbers = {"first_block": first // STEPS_PER_BLOCK, "last_block": last // STEPS_PER_BLOCK}
    return {"job_id": job, "names": list(names), "first_step": first, "last_step": last} | numbers


def read_points(connection: Connection, job: str, names: Collection[str], first: int, last: int) -> Rows:
    """Return the points of these steps in any order, as {name, step, value, generation, at}. NaN is None."""
    unpacked = connection.execute(SELECT_UNPACKED, bind_steps(job, names, first, last)).all()
    rows: Rows = [
        {"name": name, "step": step, "value": value, "generation": generation, "at": at}
        for name, step, value, generation, at in unpacked
    ]
    return rows + read_packed_rows(connection, job, names, first, last)


def read_packed_rows(connection: Connection, job: str, names: Collection[str], first: int, last: int) -> Rows:
    """Return those points of these steps that are packed, as `read_points` does."""
    return [
        {
            "name": name,
            "step": step,
            "value": None if math.isnan(value) else value,
            "generation": generation,
            "at": _to_time(at),
        }
        for name, packed in read_packed(connection, job, names, first, last)
        for step, value, generation, at in packed.tolist()
    ]


def read_packed(
    connection: Connection, job: str, names: Collection[str], first: int, last: int
) -> Iterator[tuple[str, Packed]]:
    """Yield each metric that has packed points in these steps, with those points."""
    for name, rows in groupby(connection.execute(_SELECT_PACKED, bind_steps(job, names, first, last)), itemgetter(0)):
        packed = np.concatenate([_decode(row.packed) for row in rows]).view(POINT).ravel()
        selected = packed[(packed["step"] >= first) & (packed["step"] <= last)]
        if len(selected):
            yield name, selected


def summarize_packed(name: str, packed: Packed, begin: int, width: int) -> Rows:
    """Return the PARTS and the last point's time of each range of `width` steps from step `begin` that has points."""
    steps = packed["step"].astype(np.int64)
    values = packed["value"]
    starts = np.unique((steps - begin) // width, return_index=True)[1]
    ends = np.append(starts[1:], len(packed))
    has_value = ~np.isnan(values)
    with np.errstate(invalid="ignore", over="ignore"):  # infinite values
        totals = np.add.reduceat(np.where(has_value, values, 0.0), starts)
    extremes = np.fmin.reduceat(values, starts), np.fmax.reduceat(values, starts)
    sums = [[None if math.isnan(value) else value for value in column.tolist()] for column in (*extremes, totals)]
    valued = np.add.reduceat(has_value.astype(np.int64), starts).tolist()
    times = map(_to_time, packed["at"][ends - 1].tolist())
    columns = steps[starts].tolist(), steps[ends - 1].tolist(), *sums, valued, (ends - starts).tolist(), times
    return [dict(zip((*PARTS, "at"), (name, *row), strict=True)) for row in zip(*columns, strict=True)]


def add_points(connection: Connection, job: str, rows: Rows) -> Values:
    """Store distinct points, in the form that `read_points` returns. Return the values of those that already exist."""
    found = connection.execute(_SELECT_VALUES, bind_steps(job, *_find_span(rows))).all()
    stored: Values = {(name, step): value for name, step, value in found}
    if not (rows := _drop_stored(rows, stored)):
        return stored
    _lock_points(connection, job)
    names, first, last = _find_span(rows)
    parameters = bind_steps(job, names, first, last) | {"first_block": first // STEPS_PER_BLOCK - 1}
    existing: Sequence[Any] = connection.execute(_SELECT_BLOCKS, parameters).all()
    if any(end >= first for _, _, end, _ in existing):  # some may be packed, or another writer has just stored them
        stored |= {(row["name"], row["step"]): row["value"] for row in read_points(connection, job, names, first, last)}
        rows = _drop_stored(rows, stored)
    _insert_points(connection, job, rows, {(name, number): bool(is_packed) for name, number, _, is_packed in existing})
    return stored


def discard_points(connection: Connection, job: str, after: int) -> None:
    """Delete the points after a step, and unpack the blocks that are then the newest."""
    _lock_points(connection, job)
    connection.execute(sa.delete(points).where(points.c.job == job, points.c.step > after))
    connection.execute(sa.delete(blocks).where(blocks.c.job == job, blocks.c.first > after))
    newest = sa.select(blocks.c.name, sa.func.max(blocks.c.number)).where(blocks.c.job == job).group_by(blocks.c.name)
    rows = _take_blocks(connection, job, [(name, number) for name, number in connection.execute(newest)])
    _insert_unpacked(connection, job, [row for row in rows if row["step"] <= after])


def update_aggregates(connection: Connection, job: str, names: Collection[str], steps: Sequence[int]) -> None:
    """Recompute the summaries of the unpacked blocks of these steps, in the transaction that writes the points."""
    first = min(steps) // STEPS_PER_BLOCK * STEPS_PER_BLOCK
    last = (max(steps) // STEPS_PER_BLOCK + 1) * STEPS_PER_BLOCK - 1
    connection.execute(_build_summary_upsert(connection.dialect.name), bind_steps(job, names, first, last))


@cache
def _build_summary_upsert(dialect: str) -> sa.Insert:
    value = points.c.value
    # SQL rounds a negative quotient up.
    number = (sa.cast(points.c.step, sa.BigInteger) - _FIRST) // STEPS_PER_BLOCK + _LOW
    summed = sa.select(
        points.c.job,
        points.c.name,
        number,
        sa.func.min(points.c.step),
        sa.func.max(points.c.step),
        sa.func.min(value),
        sa.func.max(value),
        sa.func.sum(value),
        sa.func.count(value),
        sa.func.count(),
    )
    summed = summed.where(*_IN_POINTS).group_by(points.c.job, points.c.name, number)
    key = ["job", "name", "number"]
    insert: Any = sqlite.insert(blocks) if dialect == "sqlite" else postgresql.insert(blocks)
    insert = insert.from_select([*key, *PARTS[1:]], summed)
    upsert: sa.Insert = insert.on_conflict_do_update(
        index_elements=key, set_={part: insert.excluded[part] for part in PARTS[1:]}
    )
    return upsert


def match_metrics(table: sa.Table, job: str, names: Collection[str]) -> list[sa.ColumnElement[bool]]:
    """Return the conditions for these metrics. A range of steps can use the primary key only together with them."""
    return [table.c.job == job, table.c.name.in_(names)]


def match_blocks(job: str, names: Collection[str], first: int, last: int) -> list[sa.ColumnElement[bool]]:
    """Return the conditions for the blocks of these metrics that contain any of these steps."""
    numbers = first // STEPS_PER_BLOCK, last // STEPS_PER_BLOCK
    return [*match_metrics(blocks, job, names), blocks.c.number.between(*numbers)]


def _lock_points(connection: Connection, job: str) -> None:
    """Exclude the job's other writers, such as a deposed controller. No primary key protects packed points."""
    if connection.dialect.name == "postgresql":  # SQLite has only one writer at a time
        connection.execute(_LOCK_POINTS, {"job_id": job})


def _find_span(rows: Rows) -> tuple[set[str], int, int]:
    """Return the metrics of these points, and their first and last step."""
    steps = [row["step"] for row in rows]
    return {row["name"] for row in rows}, min(steps), max(steps)


def _drop_stored(rows: Rows, stored: Values) -> Rows:
    return [row for row in rows if (row["name"], row["step"]) not in stored]


def _insert_points(connection: Connection, job: str, rows: Rows, is_packed: dict[Block, bool]) -> None:
    """Insert new points, and pack the blocks that they complete. `is_packed` has their existing and previous blocks."""
    added: defaultdict[Block, Rows] = defaultdict(list)
    for row in rows:
        added[row["name"], row["step"] // STEPS_PER_BLOCK].append(row)
    complete = {(name, number - 1) for name, number in added}
    due = {block for block in added if block in complete or is_packed.get(block)}
    due |= {block for block in complete if is_packed.get(block) is False}
    for row in _take_blocks(connection, job, due & is_packed.keys()):
        added[row["name"], row["step"] // STEPS_PER_BLOCK].append(row)
    if due:
        insert_many(connection, blocks, [_pack_block(job, block, added[block]) for block in sorted(due)])
    _insert_unpacked(connection, job, [row for block in added if block not in due for row in added[block]])


def _take_blocks(connection: Connection, job: str, taken: Collection[Block]) -> Rows:
    """Delete blocks, and return their points."""
    rows: Rows = []
    for number, group in groupby(sorted(taken, key=itemgetter(1)), itemgetter(1)):
        names = [name for name, _ in group]
        first = number * STEPS_PER_BLOCK
        last = first + STEPS_PER_BLOCK - 1
        rows += read_points(connection, job, names, first, last)
        for statement in (_DELETE_POINTS, _DELETE_BLOCKS):
            connection.execute(statement, bind_steps(job, names, first, last))
    return rows


def _insert_unpacked(connection: Connection, job: str, rows: Rows) -> None:
    if rows:
        insert_many(connection, points, [row | {"job": job} for row in rows])
        update_aggregates(connection, job, {row["name"] for row in rows}, [row["step"] for row in rows])


def _pack_block(job: str, block: Block, rows: Rows) -> dict[str, Any]:
    """Return the row of a packed block."""
    name, number = block
    times = {at: NO_TIME if at is None else (at - EPOCH) // MICROSECOND for at in {row["at"] for row in rows}}
    fields = [
        (row["step"], math.nan if row["value"] is None else row["value"], row["generation"], times[row["at"]])
        for row in sorted(rows, key=itemgetter("step"))
    ]
    packed = np.array(fields, POINT)
    [summary] = summarize_packed(name, packed, number * STEPS_PER_BLOCK, STEPS_PER_BLOCK)
    # The high bytes of consecutive points are mostly equal, so they compress well when they are adjacent.
    by_byte = packed.view(np.uint8).reshape(-1, POINT.itemsize).T
    return summary | {"job": job, "number": number, "packed": zlib.compress(by_byte.tobytes(), 1)}


def _decode(data: bytes) -> NDArray[np.uint8]:
    """Return the bytes of a block's points, with a row for each point."""
    return np.ascontiguousarray(np.frombuffer(zlib.decompress(data), np.uint8).reshape(POINT.itemsize, -1).T)


def _to_time(at: int) -> datetime | None:
    return None if at == NO_TIME else EPOCH + at * MICROSECOND
