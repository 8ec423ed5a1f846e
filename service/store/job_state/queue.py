"""The repository of the published queue."""

from collections import Counter
from typing import Any

import sqlalchemy as sa

from service.control.state.job import Phase
from service.store import tables as t
from service.store.engine import reading
from service.store.job_state.last_events import SUSPENSION, with_suspension
from service.store.repository import Repository
from service.store.rows import layout_from
from workers.common.spec.model import JobFields, Layout, Ranks, Resources

IS_WAITING = (t.jobs.c.phase == Phase.WAITING.value) & ~t.jobs.c.desired_paused & (t.jobs.c.desired_run == "run")
PRIORITY = sa.func.coalesce(t.jobs.c.desired_priority, t.jobs.c.spec["priority"].as_string(), "normal")
SHOWN = (
    *t.jobs.c["id", "name", "owner", "team", "is_suspended", "reason", "reason_parts"],
    *SUSPENSION,
    *t.queue.c["held_by", "starts_at"],
    PRIORITY.label("priority"),
    sa.func.coalesce(t.jobs.c.queued_at, t.jobs.c.created).label("waiting_since"),
)
SIZE = (
    *t.jobs.c["desired_ranks", "is_pinned_by_user", "desired_layout", "whole_layout", "layout"],
    *(t.jobs.c.spec[name].label(f"spec_{name}") for name in ("ranks", "layout", "resources")),
    t.jobs.c.spec["goal"].as_string().label("goal"),
)
QUEUE = (
    sa.select(*SHOWN, *SIZE)
    .outerjoin_from(t.jobs, t.queue, t.queue.c.job == t.jobs.c.id)
    .where(IS_WAITING)
    .order_by(t.queue.c.position.nulls_last(), t.jobs.c.created, t.jobs.c.id)
)
DEFAULTS = JobFields.model_construct()


class QueueStore(Repository):
    """Reads the queue that the controller publishes."""

    def list_waiting(self) -> list[dict[str, Any]]:
        """Return the waiting jobs of all teams in queue order, numbered without gaps.

        The published table lags behind the jobs. Rows of jobs that no longer wait are skipped, and jobs that it lacks
        come last, with `held_by` None.
        """
        with reading(self._engine) as connection:
            rows = connection.execute(QUEUE).all()
        return [
            with_suspension({column.name: getattr(row, column.name) for column in SHOWN})
            | describe_size(row)
            | {"position": position}
            for position, row in enumerate(rows, 1)
        ]

    def count_waiting(self) -> Counter[str]:
        """Return the number of waiting jobs by team."""
        counts = sa.select(t.jobs.c.team, sa.func.count()).where(IS_WAITING).group_by(t.jobs.c.team)
        with reading(self._engine) as connection:
            return Counter(dict(connection.execute(counts).all()))


def describe_size(row: Any) -> dict[str, Any]:
    """Return the requested ranks and their resources, without validation: any release may have stored the spec."""
    layout = layout_from(row.desired_layout or row.whole_layout or row.layout or row.spec_layout) or Layout()
    sizes = {"ranks": Ranks.model_construct(**(row.spec_ranks or {})), "layout": layout, "goal": row.goal}
    spec = DEFAULTS.model_copy(update=sizes)
    return {
        "ranks": row.desired_ranks or spec.first_ranks,
        "min_ranks": spec.min_ranks if row.is_pinned_by_user else row.desired_ranks or spec.min_ranks,
        "resources": Resources.model_construct(**(row.spec_resources or {})).wanted(),
    }
