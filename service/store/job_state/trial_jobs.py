"""The place of a sweep's jobs in a job listing: which trial a job belongs to, and one summary per sweep."""

from collections.abc import Collection, Sequence
from typing import Any

import sqlalchemy as sa

from service.control.sweep import derive_phase
from service.store import tables as t
from service.store.tables.sweeps import sweeps, trials

OWN_TRIAL = trials.alias("own_trial")
"""An alias, so that subqueries stay correlated only with `jobs`."""
IS_OWN_TRIAL = OWN_TRIAL.c.job == t.jobs.c.id
IS_TRIAL = sa.exists().where(IS_OWN_TRIAL)
SWEEP = sa.select(OWN_TRIAL.c.sweep).where(IS_OWN_TRIAL).scalar_subquery().label("sweep")
TRIAL_NUMBER = sa.select(OWN_TRIAL.c.number).where(IS_OWN_TRIAL).scalar_subquery().label("trial_number")


def with_trial(row: dict[str, Any]) -> dict[str, Any]:
    """Return a job's row with its SWEEP and TRIAL_NUMBER columns as `trial`."""
    status = dict(row)
    trial = {"sweep": status.pop("sweep"), "number": status.pop("trial_number")}
    return status | {"trial": None if trial["sweep"] is None else trial}


def summarize_sweeps(
    connection: sa.Connection, ids: Collection[str], filters: Sequence[sa.ColumnElement[bool]]
) -> dict[str, dict[str, Any]]:
    """Return each sweep's name, options, phase and training period, and the count of its matching jobs by phase."""
    stored = sa.select(*sweeps.c["id", "name", "options", "desired", "outcome"]).where(sweeps.c.id.in_(ids))
    summaries: dict[str, dict[str, Any]] = {
        row.id: {
            "name": row.name,
            "options": row.options,
            "phase": derive_phase(row.outcome, row.desired),
            "jobs": {},
            "started": None,
            "ended": None,
        }
        for row in connection.execute(stored)
    }
    counts = sa.select(trials.c.sweep, t.jobs.c.phase, sa.func.count()).join(t.jobs, t.jobs.c.id == trials.c.job)
    counts = counts.where(trials.c.sweep.in_(ids), *filters).group_by(trials.c.sweep, t.jobs.c.phase)
    for sweep, phase, count in connection.execute(counts):
        summaries[sweep]["jobs"][phase] = count
    periods = sa.select(trials.c.sweep, sa.func.min(t.generations.c.live_at), sa.func.max(t.generations.c.ended_at))
    periods = periods.join(t.generations, t.generations.c.job == trials.c.job)
    for sweep, started, ended in connection.execute(periods.where(trials.c.sweep.in_(ids)).group_by(trials.c.sweep)):
        is_running = summaries[sweep]["phase"] == "RUNNING"
        summaries[sweep] |= {"started": started, "ended": None if is_running else ended}
    return summaries
