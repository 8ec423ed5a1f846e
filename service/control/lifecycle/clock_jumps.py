"""Clamping of timestamps after a backward clock jump, so that no timeout takes more than twice its duration."""

from dataclasses import replace
from datetime import datetime
from typing import Any, TypeVar

from service.control.lifecycle.draft import Draft
from service.control.state.idle_time import Moment, get_time, set_time
from service.control.state.job import Generation, Host, Job

Row = TypeVar("Row", Job, Generation, Host)
TIMESTAMP_FIELDS = (
    "room_since",
    "queued_at",
    "started_at",
    "planned_at",
    "live_at",
    "ended_at",
    "parked_at",
    "symptom_at",
    "wanted_at",
    "next_since",
    "lost_at",
)
"""Timestamp columns that must not lie in the future."""


def clamp_timestamps(draft: Draft) -> None:
    """Clamp the timestamps of every row in the draft to the current time."""
    now = draft.now
    draft.job = clamp_row(now, draft.job)
    draft.hosts = tuple(clamp_row(now, host) for host in draft.hosts)
    draft.generation = None if draft.generation is None else clamp_row(now, draft.generation)
    draft.next = None if draft.next is None else clamp_row(now, draft.next)


def clamp_row(now: datetime, row: Row) -> Row:
    """Return the row with its timestamps clamped to `now`."""
    ahead: dict[str, Any] = {
        name: now for name in TIMESTAMP_FIELDS if (when := getattr(row, name, None)) is not None and when > now
    }
    row = replace(row, **ahead) if ahead else row
    if isinstance(row, Generation):
        for moment in Moment:
            if (when := get_time(row, moment)) is not None and when > now:
                row = set_time(row, moment, now)
    return row
