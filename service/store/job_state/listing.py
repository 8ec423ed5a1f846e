"""Filtering, sorting and keyset pagination of job listings.

A cursor identifies the last row of a page, so new jobs do not shift later pages. In a grouped listing, a sweep is
represented by the first of its matching jobs in the sort order, so that it appears on exactly one page.

A job whose sort value changes between two pages can be repeated or skipped.
"""

import base64
import heapq
import json
import operator
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import sqlalchemy as sa

from service.control.state.job import Phase
from service.store.job_state.job_columns import SOURCES, classify_value, read_column
from service.store.job_state.trial_jobs import IS_TRIAL, SWEEP
from service.store.tables import jobs
from service.store.tables.sweeps import trials
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import MAX_NUMBER, check_storable

SORT_FIELDS = ("created", "changed", "name", "owner", "team", "phase", "step")
SCAN_ROWS = 200
"""Rows in memory during a sort by a selectable column. A spec may have 2 MiB."""
Position = tuple[Any, str]
"""A job's sort value and id."""


@dataclass(frozen=True, slots=True)
class Listing:
    """Parameters of a job listing. A job must match all given filters."""

    phases: tuple[Phase, ...] = ()
    """Matches any of these phases."""
    labels: tuple[tuple[str, str | None], ...] = ()
    """Matches all of these labels. None matches any value."""
    name: str = ""
    text: str = ""
    """Substring of the name, id, reason or note."""
    sort: str = "-created"
    """One of SORT_FIELDS or a selectable column, after "-" for descending order."""
    cursor: str = ""
    limit: int = 100
    teams: frozenset[str] | None = None
    """Matches any of these teams. None matches all."""
    owner: str = ""
    columns: tuple[str, ...] = ()
    """The columns of job_columns.py to return with each job."""
    sweep: str = ""
    """Matches only the jobs of this sweep."""
    groups_sweeps: bool = False
    """Whether only one job of each sweep is listed."""

    @property
    def sort_column(self) -> str:
        """The sort order without its direction."""
        return self.sort.removeprefix("-")

    @property
    def is_descending(self) -> bool:
        """Whether the largest value is first."""
        return self.sort.startswith("-")


def find_page(connection: sa.Connection, listing: Listing) -> tuple[list[str], str | None]:
    """Return the job ids of a page, and the next page's cursor. Raises ValueError for an invalid cursor."""
    query = sa.select(jobs.c.id).where(*build_filters(listing, connection.dialect.name))
    sort = _sort_in_database if listing.sort_column in SORT_FIELDS else _sort_by_column
    found = sort(connection, query, listing)
    page = found[: listing.limit]
    has_next_page = len(found) > len(page)
    cursor = _encode_cursor(listing, *page[-1]) if has_next_page else None
    return [job for _, job in page], cursor


def build_filters(listing: Listing, dialect: str) -> Iterator[sa.ColumnElement[bool]]:
    """Yield the conditions on `jobs` that a listed job meets."""
    if listing.sweep:
        members = trials.alias("member")
        yield jobs.c.id.in_(sa.select(members.c.job).where(members.c.sweep == listing.sweep))
    if listing.phases:
        yield jobs.c.phase.in_([phase.value for phase in listing.phases])
    for name, value in listing.labels:
        # SQLite before 3.45 compares keys as they are stored, with non-ASCII characters escaped.
        label = jobs.c.spec["labels"][json.dumps(name)[1:-1] if dialect == "sqlite" else name].as_string()
        yield label.is_not(None) if value is None else label == value
    if listing.teams is not None:
        yield jobs.c.team.in_(sorted(listing.teams))
    if listing.owner:
        yield jobs.c.owner == listing.owner
    if listing.name:
        yield jobs.c.name == listing.name
    if listing.text:
        places = (jobs.c.name, jobs.c.id, jobs.c.reason, jobs.c.note)
        yield sa.or_(*[place.icontains(listing.text, autoescape=True) for place in places])


def _sort_in_database(connection: sa.Connection, query: sa.Select[Any], listing: Listing) -> list[Position]:
    """Return the positions of a page, plus one to detect a next page."""
    order = [jobs.c[listing.sort_column], jobs.c.id]
    ordering = [item.desc() if listing.is_descending else item for item in order]
    if listing.groups_sweeps:
        place_in_sweep = sa.func.row_number().over(partition_by=trials.c.sweep, order_by=ordering).label("place")
        ranked = query.add_columns(place_in_sweep).join(trials, trials.c.job == jobs.c.id).subquery()
        query = query.where(~IS_TRIAL | jobs.c.id.in_(sa.select(ranked.c.id).where(ranked.c.place == 1)))
    if listing.cursor:
        value, job = _decode_cursor(listing)
        place = sa.tuple_(*order)
        after = sa.tuple_(sa.literal(value, order[0].type), sa.literal(job))
        query = query.where(place < after if listing.is_descending else place > after)
    query = query.order_by(*ordering)
    return [(row[1], row.id) for row in connection.execute(query.add_columns(order[0]).limit(listing.limit + 1))]


def _sort_by_column(connection: sa.Connection, query: sa.Select[Any], listing: Listing) -> list[Position]:
    """Return the positions of a page, plus one, by a selectable column. This scans the matching jobs once."""
    name = listing.sort_column
    is_descending = listing.is_descending

    def build_key(position: Position) -> tuple[int, float | str, str]:
        kind, key = classify_value(position[0])
        return -kind if is_descending else kind, key, position[1]

    after = build_key(_decode_cursor(listing)) if listing.cursor else None
    follows = operator.lt if is_descending else operator.gt
    take = heapq.nlargest if is_descending else heapq.nsmallest
    group = SWEEP if listing.groups_sweeps else sa.null().label("sweep")
    query = query.add_columns(group, *SOURCES[name.partition(".")[0]]).execution_options(yield_per=SCAN_ROWS)
    members = ((row["sweep"], (read_column(row, name), row["id"])) for row in connection.execute(query).mappings())
    positions = _keep_first_of_sweeps(members, lambda one, other: follows(build_key(other), build_key(one)))
    remaining = (position for position in positions if after is None or follows(build_key(position), after))
    return take(listing.limit + 1, remaining, key=build_key)


def _keep_first_of_sweeps(
    members: Iterable[tuple[str | None, Position]], precedes: Callable[[Position, Position], bool]
) -> Iterator[Position]:
    """Yield the positions that have no sweep, and the first position of each sweep."""
    firsts: dict[str, Position] = {}
    for sweep, position in members:
        if sweep is None:
            yield position
        elif sweep not in firsts or precedes(position, firsts[sweep]):
            firsts[sweep] = position
    yield from firsts.values()


def _encode_cursor(listing: Listing, value: Any, job: str) -> str:
    if isinstance(value, datetime):
        value = value.isoformat()
    elif listing.sort_column not in SORT_FIELDS and isinstance(value, str | list | dict):
        _, value = classify_value(value)
    return base64.urlsafe_b64encode(json.dumps([listing.sort, value, job]).encode()).decode().rstrip("=")


def _decode_cursor(listing: Listing) -> Position:
    try:
        text = listing.cursor + "=" * (-len(listing.cursor) % 4)
        sort, value, job = json.loads(base64.b64decode(text, altchars=b"-_", validate=True))
        if sort != listing.sort or not isinstance(job, str):
            raise ValueError("it was issued for a different sort order")
        return _parse_value(listing.sort_column, value), check_storable(job)
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError(Reason.of("cursor_invalid", value=listing.sort, why=error)) from error


def _parse_value(column: str, value: Any) -> Any:
    """Convert a cursor's value to the type of the sort column."""
    if column not in SORT_FIELDS:
        return value if isinstance(value, float | str) else check_storable(value)
    if column in ("created", "changed"):
        return datetime.fromisoformat(value).astimezone(UTC)
    is_step = type(value) is int and 0 <= value < MAX_NUMBER
    is_valid = is_step if column == "step" else isinstance(value, str)
    if not is_valid:
        raise ValueError(f"it holds no {column}")
    return check_storable(value)
