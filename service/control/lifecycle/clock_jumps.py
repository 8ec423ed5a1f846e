"""Clamping of timestamps after a backward clock jump, so that no timeout takes more than twice its duration."""

from dataclasses import replace
from datetime import datetime
from typing import Any, TypeVar

from service.control.lifecycle.draft import Draft
from service.control.state.job import Generation, Host, Job

Row = TypeVar("Row", Job, Generation, Host)
BEGUN = ("room_since", "planned_at", "live_at", "ended_at", "parked_at", "symptom_at", "wanted_at", "lost_at")
"""Timestamp columns that must not lie in the future."""


def begin_by_now(draft: Draft) -> None:
    """Clamp the timestamps of every row in the draft to the current time."""
    now = draft.now
    draft.job, draft.hosts = begun_by(now, draft.job), tuple(begun_by(now, host) for host in draft.hosts)
    draft.generation = None if draft.generation is None else begun_by(now, draft.generation)
    draft.next = None if draft.next is None else begun_by(now, draft.next)


def begun_by(now: datetime, row: Row) -> Row:
    """Return the row with its timestamps clamped to `now`."""
    ahead: dict[str, Any] = {
        name: now for name in BEGUN if (when := getattr(row, name, None)) is not None and when > now
    }
    return replace(row, **ahead) if ahead else row
