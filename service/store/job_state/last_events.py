"""Parts of a job's status that only its events store, as columns of a query on `jobs`."""

from typing import Any

import sqlalchemy as sa

from service.control.lifecycle.ending import SUSPENDED
from service.store import tables as t
from service.store.rows import columns_of, message_from
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason


def _select_last_event(column: str, condition: sa.ColumnElement[bool]) -> sa.ScalarSelect[Any]:
    events = sa.select(t.events.c[column]).where(t.events.c.job == t.jobs.c.id, condition)
    return events.order_by(t.events.c.id.desc()).limit(1).scalar_subquery()


TROUBLE_PARTS = sa.case(
    (t.jobs.c.trouble != "", _select_last_event("text_parts", t.events.c.text == t.jobs.c.trouble))
).label("trouble_parts")
"""The code and arguments of what blocks a job."""
CONFORMANCE = tuple(
    _select_last_event(column, t.events.c.kind == "CONFORMANCE").label(name)
    for name, column in (("conformance", "text"), ("conformance_parts", "text_parts"))
)
IS_SUSPENDED = t.jobs.c.is_suspended & ~t.jobs.c.desired_paused
SUSPENSION = tuple(
    sa.case((IS_SUSPENDED, _select_last_event(column, t.events.c.kind == SUSPENDED))).label(name)
    for name, column in (("suspension", "text"), ("suspension_parts", "text_parts"))
)
"""Why the job is suspended, or NULL."""


def with_suspension(row: dict[str, Any]) -> dict[str, Any]:
    """Return a job's row with its SUSPENSION columns merged into the reason."""
    rest = {name: value for name, value in row.items() if name not in ("suspension", "suspension_parts")}
    if row["suspension"] is None:
        return rest
    reason = Reason.of(Code.SUSPENDED_STATUS, cause=message_from(row, "suspension"), why=message_from(row, "reason"))
    return rest | columns_of("reason", reason)
