"""What happens to times in a job's rows that lie in the future, since the clock was set back?

Pure: they are set to the present, so that no wait takes more than twice its time. This module must not decide anything.
"""

from dataclasses import replace
from datetime import datetime
from typing import Any, TypeVar

from service.control.lifecycle.draft import Draft
from service.control.state.job import Generation, Host, Job

Row = TypeVar("Row", Job, Generation, Host)
BEGUN = ("room_since", "planned_at", "live_at", "ended_at", "parked_at", "symptom_at", "wanted_at", "lost_at")
"""The columns that say when something began or happened."""


def begin_by_now(draft: Draft) -> None:
    """Set what begins in the future, in any row of the draft, to the present."""
    now = draft.now
    draft.job, draft.hosts = begun_by(now, draft.job), tuple(begun_by(now, host) for host in draft.hosts)
    draft.generation = None if draft.generation is None else begun_by(now, draft.generation)
    draft.next = None if draft.next is None else begun_by(now, draft.next)


def begun_by(now: datetime, row: Row) -> Row:
    """Return the row with no beginning later than `now`."""
    ahead: dict[str, Any] = {
        name: now for name in BEGUN if (when := getattr(row, name, None)) is not None and when > now
    }
    return replace(row, **ahead) if ahead else row
