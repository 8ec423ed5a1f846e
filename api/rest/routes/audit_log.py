"""Endpoint that queries the audit log."""

from typing import Annotated

from fastapi import APIRouter, Query
from pydantic import BaseModel

from api.rest.access import Caller, Principal
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.response_types import derive_model
from api.rest.times import parse_time
from api.sdk import users as responses
from service.store.access.audit_log import AuditLogFilter, Outcome
from workers.common.messages.reason import Reason

router = APIRouter()
INVALID_TIME = Reason.of("time_invalid")
Substring = Annotated[str | None, Query(max_length=255, description="substring")]


class AuditView(derive_model(responses.AuditRecord)):  # type: ignore[misc]
    """An audit log entry. `status` is the HTTP status, and `count` includes repeats of an unsuccessful request."""


class AuditPage(BaseModel):
    """A page of the audit log, newest first. `next` is the next page's `before`, or null."""

    items: list[AuditView]
    next: int | None


@router.get("/v1/audit")
def search_audit_log(
    caller: Caller,
    back: Back,
    user: str | None = None,
    team: str | None = None,
    action: Substring = None,
    target: Substring = None,
    outcome: Outcome | None = None,
    since: Annotated[str | None, Query(max_length=60, description="a duration such as 24h, or ISO 8601")] = None,
    before: Annotated[int | None, Query(ge=1, lt=1 << 31, description="`next` from the previous page")] = None,
    limit: Annotated[int, Query(ge=1, le=1000)] = 100,
) -> AuditPage:
    """List state-changing requests and sign-ins. Operators see all entries, and team admins those of their teams."""
    start = None if since is None else parse_time("since", since, back.now(), INVALID_TIME)
    wanted = AuditLogFilter(_select_teams(caller, team), user, action, target, outcome, start, before)
    rows = back.audit_log.search(wanted, limit + 1)
    next_page = rows[limit - 1]["id"] if len(rows) > limit else None
    return AuditPage(items=[AuditView(**row) for row in rows[:limit]], next=next_page)


def _select_teams(caller: Principal, team: str | None) -> frozenset[str] | None:
    if team is not None:
        caller.require_admin(team)
    if caller.managed_teams == frozenset():
        raise Problem(403, Reason.of("audit_admin_required"))
    return caller.managed_teams if team is None else frozenset({team})
