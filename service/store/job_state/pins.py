"""The query of what a team's other jobs take from its quota, for the check of a user's pin."""

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.state.job import OVER, Phase
from service.control.state.teams import Amounts
from service.store import tables as t
from service.store.job_state.queue import SIZE, describe_size


def load_commitments(connection: Connection, team: str, excluded: str) -> dict[str, Amounts]:
    """Return the resources of each job's pin, or else of its minimum size if it has started.

    The pin of a paused or queued job counts, because that job resumes without another check.
    """
    is_open = t.jobs.c.phase.not_in(OVER) & (t.jobs.c.desired_run == "run")
    is_committed = t.jobs.c.desired_ranks.is_not(None) | (t.jobs.c.phase != Phase.WAITING.value)
    others = sa.select(t.jobs.c.id, *SIZE).where(t.jobs.c.team == team, t.jobs.c.id != excluded, is_open, is_committed)
    commitments: dict[str, Amounts] = {}
    for row in connection.execute(others.order_by(t.jobs.c.id)):
        size = describe_size(row)
        ranks = row.desired_ranks or size["min_ranks"]
        commitments[row.id] = {name: ranks * amount for name, amount in size["resources"].items()}
    return commitments
