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
from itertools import groupby
from operator import itemgetter
from typing import Any

import numpy as np
import sqlalchemy as sa
from numpy.typing import NDArray
from sqlalchemy import Connection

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


def read_points(connection: Connection, job: str, names: Collection[str], first: int, last: int) -> Rows:
    """Return the points of these steps in any order, as {name, step, value, generation, at}. NaN is None."""
    rows: Rows = [dict(row) for row in connection.execute(select_unpacked(job, names, first, last)).mappings()]
    return rows + read_packed_rows(connection, job, names, first, last)


def select_unpacked(job: str, names: Collection[str], first: int, last: int) -> sa.Select[Any]:
    """Select those points of these steps that are not packed."""
    wanted = sa.select(*points.c["name", "step", "value", "generation", "at"])
    return wanted.where(*match_metrics(points, job, names), points.c.step.between(first, last))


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
    wanted = sa.select(blocks.c.name, blocks.c.packed).where(*match_blocks(job, names, first, last))
    wanted = wanted.where(blocks.c.packed.is_not(None)).order_by(blocks.c.name, blocks.c.number)
    for name, rows in groupby(connection.execute(wanted), itemgetter(0)):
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


def add_points(connection: Connection, job: str, rows: Rows) -> None:
    """Store points that are not stored yet, in the form that `read_points` returns."""
    added: defaultdict[Block, Rows] = defaultdict(list)
    for row in rows:
        added[row["name"], row["step"] // STEPS_PER_BLOCK].append(row)
    complete = {(name, number - 1) for name, number in added}
    is_packed = _find_blocks(connection, job, {*added, *complete})
    due = {block for block in added if block in complete or is_packed.get(block)}
    due |= {block for block in complete if is_packed.get(block) is False}
    for row in _take_blocks(connection, job, due & is_packed.keys()):
        added[row["name"], row["step"] // STEPS_PER_BLOCK].append(row)
    if due:
        insert_many(connection, blocks, [_pack_block(job, block, added[block]) for block in sorted(due)])
    _insert_unpacked(connection, job, [row for block in added if block not in due for row in added[block]])


def discard_points(connection: Connection, job: str, after: int) -> None:
    """Delete the points after a step, and unpack the blocks that are then the newest."""
    connection.execute(sa.delete(points).where(points.c.job == job, points.c.step > after))
    connection.execute(sa.delete(blocks).where(blocks.c.job == job, blocks.c.first > after))
    newest = sa.select(blocks.c.name, sa.func.max(blocks.c.number)).where(blocks.c.job == job).group_by(blocks.c.name)
    rows = _take_blocks(connection, job, [(name, number) for name, number in connection.execute(newest)])
    _insert_unpacked(connection, job, [row for row in rows if row["step"] <= after])


def update_aggregates(connection: Connection, job: str, names: Collection[str], steps: Sequence[int]) -> None:
    """Recompute the summaries of the unpacked blocks of these steps, in the transaction that writes the points."""
    low = min(steps) // STEPS_PER_BLOCK
    begin = low * STEPS_PER_BLOCK
    last = (max(steps) // STEPS_PER_BLOCK + 1) * STEPS_PER_BLOCK - 1
    connection.execute(sa.delete(blocks).where(*match_blocks(job, names, begin, last), blocks.c.packed.is_(None)))
    value = points.c.value
    # SQL rounds a negative quotient up.
    number = (sa.cast(points.c.step, sa.BigInteger) - begin) // STEPS_PER_BLOCK + low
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
    ).where(*match_metrics(points, job, names), points.c.step.between(begin, last))
    summed = summed.group_by(points.c.job, points.c.name, number)
    connection.execute(sa.insert(blocks).from_select(["job", "name", "number", *PARTS[1:]], summed))


def match_metrics(table: sa.Table, job: str, names: Collection[str]) -> list[sa.ColumnElement[bool]]:
    """Return the conditions for these metrics. A range of steps can use the primary key only together with them."""
    return [table.c.job == job, table.c.name.in_(names)]


def match_blocks(job: str, names: Collection[str], first: int, last: int) -> list[sa.ColumnElement[bool]]:
    """Return the conditions for the blocks of these metrics that contain any of these steps."""
    numbers = first // STEPS_PER_BLOCK, last // STEPS_PER_BLOCK
    return [*match_metrics(blocks, job, names), blocks.c.number.between(*numbers)]


def _find_blocks(connection: Connection, job: str, wanted: Collection[Block]) -> dict[Block, bool]:
    """Return whether each block is packed, for those of `wanted` that exist and perhaps for others."""
    numbers = [number for _, number in wanted]
    query = sa.select(blocks.c.name, blocks.c.number, blocks.c.packed.is_not(None))
    query = query.where(*match_metrics(blocks, job, {name for name, _ in wanted}))
    rows = connection.execute(query.where(blocks.c.number.between(min(numbers), max(numbers))))
    return {(name, number): bool(is_packed) for name, number, is_packed in rows}


def _take_blocks(connection: Connection, job: str, taken: Collection[Block]) -> Rows:
    """Delete blocks, and return their points."""
    rows: Rows = []
    for number, group in groupby(sorted(taken, key=itemgetter(1)), itemgetter(1)):
        names = [name for name, _ in group]
        first = number * STEPS_PER_BLOCK
        last = first + STEPS_PER_BLOCK - 1
        rows += read_points(connection, job, names, first, last)
        in_block = points.c.step.between(first, last)
        connection.execute(sa.delete(points).where(*match_metrics(points, job, names), in_block))
        connection.execute(sa.delete(blocks).where(*match_blocks(job, names, first, last)))
    return rows


def _insert_unpacked(connection: Connection, job: str, rows: Rows) -> None:
    if rows:
        insert_many(connection, points, [row | {"job": job} for row in rows])
        update_aggregates(connection, job, {row["name"] for row in rows}, [row["step"] for row in rows])


def _pack_block(job: str, block: Block, rows: Rows) -> dict[str, Any]:
    """Return the row of a packed block."""
    name, number = block
    fields = [
        (
            row["step"],
            math.nan if row["value"] is None else row["value"],
            row["generation"],
            NO_TIME if row["at"] is None else (row["at"] - EPOCH) // MICROSECOND,
        )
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
