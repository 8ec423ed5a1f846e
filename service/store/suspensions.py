"""The cause of a suspension in a job's status. Only the event stores it, so it is added on read."""

from typing import Any

import sqlalchemy as sa

from service.control.lifecycle.ending import SUSPENDED
from service.store import tables as t
from service.store.rows import columns_of, message_from
from workers.common.messages.reason import Reason

LAST_EVENT = (
    sa.select(t.events.c.id)
    .where(t.events.c.job == t.jobs.c.id, t.events.c.kind == SUSPENDED)
    .order_by(t.events.c.id.desc())
    .limit(1)
)
IS_SUSPENDED = t.jobs.c.is_suspended & ~t.jobs.c.desired_paused
SUSPENSION = tuple(
    sa.case((IS_SUSPENDED, LAST_EVENT.with_only_columns(column).scalar_subquery())).label(name)
    for name, column in (("suspension", t.events.c.text), ("suspension_parts", t.events.c.text_parts))
)
"""Columns of a query on `jobs`: why the job is suspended, or NULL."""


def with_suspension(row: dict[str, Any]) -> dict[str, Any]:
    """Return a job's row with its SUSPENSION columns merged into the reason."""
    rest = {name: value for name, value in row.items() if name not in ("suspension", "suspension_parts")}
    if row["suspension"] is None:
        return rest
    reason = Reason.of("suspended_status", cause=message_from(row, "suspension"), why=message_from(row, "reason"))
    return rest | columns_of("reason", reason)
