"""Filtering, sorting and keyset pagination of job listings.

A cursor identifies the last row of a page, so new jobs do not shift later pages.
"""

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

import sqlalchemy as sa

from service.control.state.job import Phase
from service.store.tables import jobs
from workers.common.messages.reason import Reason

Sort = Literal["-created", "created", "-changed", "changed", "name", "-name"]


@dataclass(frozen=True, slots=True)
class Listing:
    """Parameters of a job listing. A job must match all given filters."""

    phases: tuple[Phase, ...] = ()
    """Matches any of these phases."""
    labels: tuple[tuple[str, str], ...] = ()
    """Matches all of these labels."""
    name: str = ""
    text: str = ""
    """Substring of the name, id or reason."""
    sort: Sort = "-created"
    cursor: str = ""
    limit: int = 100
    teams: frozenset[str] | None = None
    """Matches any of these teams. None matches all."""
    owner: str = ""


def select_page(listing: Listing, columns: list[sa.ColumnElement[Any]]) -> sa.Select[Any]:
    """Build the query for a page, plus one row to detect a next page.

    Raises ValueError if the cursor does not match the sort order.
    """
    query = sa.select(*columns)
    if listing.phases:
        query = query.where(jobs.c.phase.in_([phase.value for phase in listing.phases]))
    for name, value in listing.labels:
        query = query.where(jobs.c.spec["labels"][name].as_string() == value)
    if listing.teams is not None:
        query = query.where(jobs.c.team.in_(sorted(listing.teams)))
    if listing.owner:
        query = query.where(jobs.c.owner == listing.owner)
    if listing.name:
        query = query.where(jobs.c.name == listing.name)
    if listing.text:
        places = (jobs.c.name, jobs.c.id, jobs.c.reason)
        query = query.where(sa.or_(*[place.icontains(listing.text, autoescape=True) for place in places]))
    column, is_falling = jobs.c[listing.sort.lstrip("-")], listing.sort.startswith("-")
    if listing.cursor:
        # An offset would show a job twice if a new one came between two pages.
        after = sa.tuple_(*_read(listing))
        place = sa.tuple_(column, jobs.c.id)
        query = query.where(place < after if is_falling else place > after)
    order = [column, jobs.c.id]
    return query.order_by(*[item.desc() if is_falling else item for item in order]).limit(listing.limit + 1)


def cursor_of(listing: Listing, row: Mapping[str, Any]) -> str:
    """Return the cursor of the page that follows a row."""
    value = row[listing.sort.lstrip("-")]
    text = value.isoformat() if isinstance(value, datetime) else value
    return base64.urlsafe_b64encode(json.dumps([listing.sort, text, row["id"]]).encode()).decode().rstrip("=")


def _read(listing: Listing) -> list[Any]:
    """Decode a cursor into typed bind values."""
    try:
        text = listing.cursor + "=" * (-len(listing.cursor) % 4)
        sort, value, job = json.loads(base64.b64decode(text, altchars=b"-_", validate=True))
        if sort != listing.sort or not isinstance(value, str) or not isinstance(job, str):
            raise ValueError("it was issued for a different sort order")
        if "\0" in value + job:
            raise ValueError("it contains a NUL character")
        column = jobs.c[listing.sort.lstrip("-")]
        known = value if column is jobs.c.name else datetime.fromisoformat(value).astimezone(UTC)
        return [sa.literal(known, column.type), sa.literal(job, jobs.c.id.type)]
    except (ValueError, TypeError, OverflowError) as error:
        raise ValueError(Reason.of("cursor_invalid", value=listing.sort, why=error)) from error
