"""Metric queries with downsampling.

Points are pre-aggregated in blocks of steps, so a chart of a million steps reads only thousands of rows.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from operator import itemgetter
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.store.bulk_tables import blocks, points
from service.store.repository import Rows
from service.store.telemetry.points import (
    PARTS,
    SELECT_UNPACKED,
    STEPS_PER_BLOCK,
    bind_steps,
    match_blocks,
    match_metrics,
    read_packed,
    read_packed_rows,
    read_points,
    summarize_packed,
)

LAST_STEP = 2**31 - 1
"""The highest step that the database can store."""


@dataclass(frozen=True, slots=True)
class Series:
    """Filter for a job's metric points."""

    name: str | None = None
    """The metric; None: all."""
    after: int = -1
    """Only steps above this one."""
    until: int | None = None
    """Only steps up to this one."""
    limit: int | None = 10_000
    buckets: int | None = None
    """Maximum number of aggregated rows per metric; None returns the raw points."""
    omitted: Collection[str] = ()
    """The metrics to leave out."""


def find_points(connection: Connection, job: str, series: Series) -> Rows:
    """Return raw points or downsampled buckets.

    A point is {name, step, value, generation, at}, and a bucket is {name, first, step, at, min, max, mean, count,
    nan_count}. Values may be infinite or NaN. The aggregates skip NaN points, and are NaN if there are no others.
    """
    names = find_names(connection, job) if series.name is None else [series.name]
    names = [name for name in names if name not in series.omitted]
    first = series.after + 1
    last = LAST_STEP if series.until is None else min(series.until, LAST_STEP)
    if first > last:
        return []
    if series.buckets is None:
        return _list_points(connection, job, names, (first, last), series.limit)
    span = _find_step_range(connection, job, names, first, last)
    return [] if span is None else _list_buckets(connection, job, names, span, series.buckets)


def find_last_value(connection: Connection, job: str, name: str, until: int | None) -> float | None:
    """Return a metric's last value up to a step, which may be NaN, or None if it has none."""
    last = LAST_STEP if until is None else until
    wanted = sa.select(blocks.c.first).where(*match_blocks(job, [name], 0, last), blocks.c.first <= last)
    if (first := connection.scalar(wanted.order_by(blocks.c.number.desc()).limit(1))) is None:
        return None
    value = max(read_points(connection, job, [name], first, last), key=itemgetter("step"))["value"]
    return math.nan if value is None else float(value)


def count_points(connection: Connection, job: str) -> int:
    """Return how many points the job has."""
    return int(connection.scalar(sa.select(sa.func.sum(blocks.c["count"])).where(blocks.c.job == job)) or 0)


def split_non_finite(values: Mapping[str, float | str | None]) -> tuple[dict[str, float | None], dict[str, str]]:
    """Split values for JSON: the numbers, with None for each non-finite one, and "inf", "-inf" or "nan" for those.

    A job's row holds non-finite values as this text. Release 0.2.0 stored None, which remains unknown.
    """
    numbers = {name: None if value is None else float(value) for name, value in values.items()}
    texts = {name: str(value) for name, value in numbers.items() if value is not None and not math.isfinite(value)}
    return numbers | dict.fromkeys(texts), texts


def find_names(connection: Connection, job: str) -> list[str]:
    """Return the job's metric names in order."""
    names = _scan_names(job)
    return list(connection.scalars(sa.select(names.c.name).where(names.c.name.is_not(None)).order_by(names.c.name)))


def find_latest(connection: Connection, job: str) -> dict[str, tuple[int, float]]:
    """Return the last step and value of each of the job's metrics."""
    names = _scan_names(job)
    earlier = points.alias()
    steps = sa.select(sa.func.max(earlier.c.step)).where(earlier.c.job == job, earlier.c.name == names.c.name)
    last = sa.select(names.c.name, steps.scalar_subquery().label("step")).where(names.c.name.is_not(None)).subquery()
    is_last = points.c.job == job, points.c.name == last.c.name, points.c.step == last.c.step
    rows = connection.execute(sa.select(last, sa.select(points.c.value).where(*is_last).scalar_subquery()))
    return {name: (step, math.nan if value is None else value) for name, step, value in rows}


def _scan_names(job: str) -> sa.CTE:
    """Select the job's metric names and a final NULL, with one index lookup per name (a loose index scan).

    Each metric has rows in `points`, because its newest block is never packed.
    """
    least = sa.select(sa.func.min(points.c.name).label("name")).where(points.c.job == job)
    names = least.cte("names", recursive=True)
    following = least.where(points.c.name > names.c.name).scalar_subquery()
    return names.union_all(sa.select(following).where(names.c.name.is_not(None)))


def last_step(connection: Connection, job: str) -> int:
    """Return the highest step that has a point, -1 if there is none."""
    return max((step for step, _ in find_latest(connection, job).values()), default=-1)


def _list_points(
    connection: Connection, job: str, names: Sequence[str], span: tuple[int, int], limit: int | None
) -> Rows:
    first, last = span
    if limit is not None:
        last = _find_page_end(connection, job, names, span, limit)
    unpacked = SELECT_UNPACKED.order_by(points.c.step, points.c.name).limit(limit)
    rows: Rows = [dict(row) for row in connection.execute(unpacked, bind_steps(job, names, first, last)).mappings()]
    rows += read_packed_rows(connection, job, names, first, last)
    rows.sort(key=itemgetter("step", "name"))
    return [row | {"value": math.nan} if row["value"] is None else row for row in rows[:limit]]


def _find_page_end(connection: Connection, job: str, names: Sequence[str], span: tuple[int, int], limit: int) -> int:
    """Return a step that the span's first `limit` points do not exceed, so that the later ones are not read."""
    first, last = span
    counts = sa.select(blocks.c.number, sa.func.sum(blocks.c["count"]))
    counts = counts.where(*match_blocks(job, names, first, last), blocks.c.first >= first)
    missing = limit
    for number, count in connection.execute(
        counts.group_by(blocks.c.number).order_by(blocks.c.number).limit(limit)
    ).all():
        missing -= count
        if missing <= 0:
            return min(last, int(number + 1) * STEPS_PER_BLOCK - 1)
    return last


def _find_step_range(
    connection: Connection, job: str, names: Sequence[str], first: int, last: int
) -> tuple[int, int] | None:
    """Narrow an inclusive range of steps to the part in which the metrics have points, or return None."""
    ends = sa.select(sa.func.min(blocks.c.first), sa.func.max(blocks.c.last))
    ends = ends.where(*match_blocks(job, names, first, last), blocks.c.last >= first, blocks.c.first <= last)
    low, high = connection.execute(ends).one()
    return None if low is None else (max(first, low), min(last, high))


def _list_buckets(connection: Connection, job: str, names: Sequence[str], span: tuple[int, int], most: int) -> Rows:
    """Aggregate the inclusive step range `span` into at most `most` rows per metric."""
    first, last = span
    summaries: list[sa.Select[Any]] = []
    # Buckets of whole blocks are used as soon as they number half of `most`.
    if last - first < -(-most // 2) * STEPS_PER_BLOCK:
        begin = first
        width = -(-(last - first + 1) // most)
        raw_spans = [span]
    else:
        low = first // STEPS_PER_BLOCK
        high = last // STEPS_PER_BLOCK
        begin = low * STEPS_PER_BLOCK
        width = STEPS_PER_BLOCK * -(-(high - low + 1) // most)
        # The first and last block may be partial, so their raw points are read.
        raw_spans = [(first, begin + STEPS_PER_BLOCK - 1), (high * STEPS_PER_BLOCK, last)]
        inner = sa.select(*blocks.c[PARTS]).where(*match_metrics(blocks, job, names))
        summaries.append(inner.where(blocks.c.number > low, blocks.c.number < high))
    unpacked = [_select_points_as_blocks(job, names, *each) for each in raw_spans]
    sums = _select_sums(job, sa.union_all(*summaries, *unpacked).subquery(), begin, width)
    columns = sums.selected_columns.keys()
    parts: Rows = [dict(zip(columns, row, strict=True)) for row in connection.execute(sums).all()]
    for each in raw_spans:
        for name, packed in read_packed(connection, job, names, *each):
            parts += summarize_packed(name, packed, begin, width)
    by_bucket: defaultdict[tuple[str, int], Rows] = defaultdict(list)
    for part in sorted(parts, key=itemgetter("name", "last")):
        by_bucket[part["name"], (part["first"] - begin) // width].append(part)
    return [*map(_build_bucket, by_bucket.values())]


def _build_bucket(parts: Rows) -> dict[str, Any]:
    """Combine the summaries of a bucket, which are ordered by their last step, and compute its mean."""
    whole = reduce(_join_parts, parts)
    valued = whole["valued"]
    low, high = (whole["least"], whole["most"]) if valued else (math.nan, math.nan)
    # SQLite sums inf and -inf to NULL, so the totals are only used if all values are finite.
    is_finite = math.isfinite(low) and math.isfinite(high)
    return {
        "name": whole["name"],
        "first": whole["first"],
        "step": whole["last"],
        "at": whole["at"],
        "min": low,
        "max": high,
        "mean": whole["total"] / valued if is_finite else low + high,
        "count": whole["count"],
        "nan_count": whole["count"] - valued,
    }


def _join_parts(earlier: dict[str, Any], later: dict[str, Any]) -> dict[str, Any]:
    with_values = [part for part in (earlier, later) if part["valued"]]
    return later | {
        "first": min(earlier["first"], later["first"]),
        "least": min((part["least"] for part in with_values), default=None),
        "most": max((part["most"] for part in with_values), default=None),
        "total": sum(part["total"] or 0.0 for part in with_values),
        "valued": earlier["valued"] + later["valued"],
        "count": earlier["count"] + later["count"],
    }


def _select_sums(job: str, parts: sa.Subquery, begin: int, width: int) -> sa.Select[Any]:
    """Combine summaries by metric and by range of `width` steps, as `summarize_packed` does."""
    lowest = [sa.func.min(parts.c[name]).label(name) for name in ("first", "least")]
    highest = [sa.func.max(parts.c[name]).label(name) for name in ("last", "most")]
    totals = [sa.func.sum(parts.c[name]).label(name) for name in ("total", "valued", "count")]
    bucket = (parts.c.first - begin) // width
    sums = sa.select(parts.c.name, *lowest, *highest, *totals).group_by(parts.c.name, bucket).subquery()
    of_block = blocks.c.job == job, blocks.c.name == sums.c.name, blocks.c.number == sums.c.last // STEPS_PER_BLOCK
    of_point = points.c.job == job, points.c.name == sums.c.name, points.c.step == sums.c.last
    times = sa.select(blocks.c.at).where(*of_block), sa.select(points.c.at).where(*of_point)
    return sa.select(sums, sa.func.coalesce(*(each.scalar_subquery() for each in times)).label("at"))


def _select_points_as_blocks(job: str, names: Sequence[str], first: int, last: int) -> sa.Select[Any]:
    """Return the points of these steps in the form of blocks, one for each point."""
    step = points.c.step
    value = points.c.value
    valued = sa.case((value.is_(None), 0), else_=1)
    columns = (points.c.name, step, step, value, value, value, valued, sa.literal(1))
    labels = [column.label(name) for column, name in zip(columns, PARTS, strict=True)]
    return sa.select(*labels).where(*match_metrics(points, job, names), step.between(first, last))
