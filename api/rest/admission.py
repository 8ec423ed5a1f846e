"""Submission checks against the team's entitlement."""

from collections.abc import Iterator
from typing import Any

from api.amounts import format_amount, format_resource
from api.rest.backend import Backend
from service.control.state.teams import Team
from workers.common.spec.errors import field_error
from workers.common.spec.model import PRIORITIES, UNIT, JobFields, Priority
from workers.common.spec.validation import Draft

Json = dict[str, Any]


def check_team_limits(draft: Draft, team: str, back: Backend) -> list[Json]:
    """Return field errors for a priority or a size that the team may not use. Raises NotFound for an unknown team."""
    entitlement = back.teams.get(team)
    errors = check_priority(draft.fields.priority, entitlement) if draft.knows("priority") else []
    if draft.knows("ranks", "layout", "resources", "goal"):
        errors += _check_minimum_size(draft.fields, entitlement)
    return errors


def check_priority(priority: Priority, team: Team) -> list[Json]:
    """Return a field error if the priority exceeds the team's maximum."""
    if PRIORITIES.index(priority) <= PRIORITIES.index(team.max_priority):
        return []
    remedy = f"set priority to {team.max_priority}, or ask an operator to raise it with `muster priority`"
    return [field_error("priority", priority, f"exceeds the maximum priority of team {team.name}; {remedy}")]


def _check_minimum_size(spec: JobFields, team: Team) -> Iterator[Json]:
    ranks = spec.least_ranks
    for resource, each in spec.resources.wanted().items():
        limit = team.limits.get(resource)
        if limit is not None and round(each * UNIT) * ranks > round(limit * UNIT):
            field = f"custom.{resource}" if resource in spec.resources.custom else format_resource(resource)
            problem = (
                f"the job needs at least {ranks} × {format_amount(resource, each)}, but team {team.name} is limited to "
                f"{format_amount(resource, limit)}; lower this amount, ranks.min or the layout's size, or ask an "
                "operator to raise the limit"
            )
            yield field_error(f"resources.{field}", each if each % 1 else int(each), problem)
