"""The query for the penalties of nodes: their quarantines, and their exclusions by jobs."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from datetime import datetime

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.health.nodes import QUARANTINE
from service.control.lifecycle.exclusions import get_end
from service.control.state.job import Phase
from service.store import tables as t
from service.store.repository import Rows
from service.store.resources.cordons import load_cordons
from service.store.rows import Row, columns_of, exclusion_from
from workers.common.messages.reason import Reason

EXCLUSIONS = (
    sa.select(*t.jobs.c["id", "team", "exclusions"])
    .where(t.jobs.c.phase.in_([phase.value for phase in Phase if not phase.is_terminal]))
    .where(sa.func.json_array_length(t.jobs.c.exclusions) > 0)
    .order_by(t.jobs.c.id)
)


def load_penalties(connection: Connection, nodes: Rows, teams: Collection[str] | None) -> dict[str, Rows]:
    """Return the penalties of these rows of `nodes`, by id. Jobs outside `teams` are anonymized."""
    by_node = defaultdict(list)
    for node, penalty in (*_list_quarantines(connection, nodes, teams), *_list_exclusions(connection, teams)):
        by_node[node].append(penalty)
    return {node["id"]: by_node[node["id"]] if node["is_alive"] else [] for node in nodes}


def _list_quarantines(connection: Connection, nodes: Rows, teams: Collection[str] | None) -> Iterator[tuple[str, Row]]:
    alive = {node["id"] for node in nodes if node["is_alive"]}
    quarantines = [item for item in load_cordons(connection) if item.kind == QUARANTINE]
    named = [job for item in quarantines for job in item.jobs]
    rows = connection.execute(sa.select(t.jobs.c.id, t.jobs.c.team).where(t.jobs.c.id.in_(named))) if named else ()
    visible = {job for job, team in rows if teams is None or team in teams}
    for item in quarantines:
        penalty = _describe(QUARANTINE, [job for job in item.jobs if job in visible], item.why, item.by)
        for node in nodes:
            if item.applies_to(node["id"], node["name"], alive):
                yield node["id"], penalty


def _list_exclusions(connection: Connection, teams: Collection[str] | None) -> Iterator[tuple[str, Row]]:
    for job, team, stored in connection.execute(EXCLUSIONS).all():
        is_visible = teams is None or team in teams
        for exclusion in map(exclusion_from, stored):
            # The reason may quote the job's paths, packages and step times.
            why = exclusion.why if is_visible else Reason.of("excluded_by_other_team")
            penalty = _describe("exclusion", [job] if is_visible else [], why, get_end(exclusion))
            yield from ((node, penalty) for node in exclusion.nodes)


def _describe(kind: str, jobs: list[str], why: Reason, until: datetime | None) -> Row:
    return {"kind": kind, "jobs": jobs, "until": until} | columns_of("reason", why)
