"""Queries for the jobs that `start_from` connects: a job's ancestors and its branches."""

from collections.abc import Callable
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.state.idle_time import Moment
from service.control.state.job import GenerationState
from service.store import tables as t
from service.store.repository import Rows

MAX_ANCESTORS = 8
MAX_BRANCHES = 100
FIRST_STEP = sa.select(sa.func.min(t.generations.c.from_step)).where(t.generations.c.job == t.jobs.c.id)
IS_STALLED = sa.exists().where(
    t.generations.c.job == t.jobs.c.id,
    t.generations.c.state == GenerationState.LIVE.value,
    t.generations.c.seconds[Moment.STALL.value].as_float().is_not(None),
)
STATUS_FIELDS = ("id", "name", "phase", "desired_paused", "is_suspended", "is_stalled", "step")
JOBS = sa.select(
    *t.jobs.c["id", "name", "team", "phase", "desired_paused", "is_suspended", "step", "created"],
    t.jobs.c.spec["start_from"].label("start_from"),
    FIRST_STEP.scalar_subquery().label("first_step"),
    IS_STALLED.label("is_stalled"),
)


def find_relatives(connection: Connection, job: str, can_see: Callable[[str], bool]) -> Rows:
    """Return a job's ancestors from its parent upwards, and then its newest branches.

    `can_see` tests access to a team's jobs. The ancestors end before one that is hidden or deleted.
    """
    own = connection.execute(JOBS.where(t.jobs.c.id == job)).one_or_none()
    if own is None:
        return []
    rows: Rows = []
    child = own
    while child.start_from and len(rows) < MAX_ANCESTORS:
        parent = connection.execute(JOBS.where(t.jobs.c.id == child.start_from["job"])).one_or_none()
        if parent is None or not can_see(parent.team):
            break
        rows.append(_describe(parent, "ancestor", child))
        child = parent
    parent_id = t.jobs.c.spec["start_from", "job"].as_string()
    later = JOBS.where(t.jobs.c.created >= own.created, parent_id == job)  # the index of `created` limits the scan
    newest_first = connection.execute(later.order_by(t.jobs.c.created.desc(), t.jobs.c.id))
    branches = [branch for branch in newest_first if can_see(branch.team)]
    return rows + [_describe(branch, "branch", branch) for branch in branches[:MAX_BRANCHES]]


def _describe(relative: Any, relation: str, child: Any) -> dict[str, Any]:
    """`child` is the job that started from a checkpoint. Its spec may only say `best`, or name no step."""
    requested = child.start_from.get("step")
    branch_step = requested if isinstance(requested, int) else child.first_step
    row = {name: getattr(relative, name) for name in STATUS_FIELDS}
    return row | {"relation": relation, "branch_step": branch_step}
