"""Authorization: the caller's identity, and what it may see and change."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends, Request

from api.rest.audit_log import READ_METHODS, annotate_audit_log
from api.rest.problems import Problem
from service.control.state.teams import DEFAULT_TEAM
from service.errors import NotFound
from service.store.access.tokens import TeamRole
from service.store.job_state.queries import JobHead
from workers.common.messages.reason import Reason

READER = "reader"
READ_ONLY_POSTS = frozenset({"/v1/jobs/{job}/branch", "/v1/jobs/{job}/clone", "/v1/jobs/{job}/replay"})
"""Routes that leave the job in their path unchanged, although their method is not GET."""


@dataclass(frozen=True, slots=True)
class Principal:
    """An authenticated caller."""

    name: str
    teams: Mapping[str, TeamRole]
    is_operator: bool = False
    token_id: str | None = None
    """The id of the personal token or OIDC session, or None for a shared token."""

    @property
    def visible_teams(self) -> frozenset[str] | None:
        """The teams whose data the caller may read, or None for all."""
        sees_all = self.is_operator or self.name == READER
        return None if sees_all else frozenset(self.teams)

    @property
    def managed_teams(self) -> frozenset[str] | None:
        """The teams whose members and audit log the caller manages, or None for all. The shared user token has none."""
        if self.is_operator:
            return None
        if self.token_id is None:
            return frozenset()
        return frozenset(team for team, role in self.teams.items() if role == "admin")

    def can_see(self, team: str) -> bool:
        """Return whether the caller may read the team's jobs."""
        return self.is_operator or team in self.teams

    def is_admin(self, team: str) -> bool:
        """Return whether the caller is an admin of the team or an operator."""
        return self.is_operator or self.teams.get(team) == "admin"

    def can_change(self, owner: str, team: str) -> bool:
        """Return whether the caller may change a job with this owner and team."""
        is_owner = team in self.teams and owner == self.name
        return is_owner or self.is_admin(team)

    def require_member(self, team: str) -> None:
        """Respond with 404 unless the caller belongs to the team or is an operator."""
        if not self.can_see(team):
            raise Problem(404, Reason.of("team_not_member", team=team))

    def require_admin(self, team: str) -> None:
        """Respond with 404 or 403 unless the caller is an admin of the team or an operator."""
        self.require_member(team)
        if not self.is_admin(team):
            raise Problem(403, Reason.of("team_admin_required", team=team))


async def get_caller(request: Request) -> Principal:
    """Return the authenticated caller."""
    caller: Principal = request.state.caller
    return caller


Caller = Annotated[Principal, Depends(get_caller)]


def resolve_team(caller: Principal, team: str | None) -> str:
    """Return the named team, or the caller's only team. Responds with 404 or 422 if there is none."""
    if team is not None:
        caller.require_member(team)
        return team
    if caller.is_operator and not caller.teams:
        return DEFAULT_TEAM
    if not caller.teams:
        raise Problem(422, Reason.of("team_membership_required"))
    if len(caller.teams) > 1:
        raise Problem(422, Reason.of("team_required", teams=", ".join(sorted(caller.teams))))
    return next(iter(caller.teams))


async def guard_job(request: Request) -> None:
    """Authorize any route with a `{job}` path parameter. Another team's job gets the same 404 as a missing one."""
    if "job" not in request.path_params:
        return
    job = request.path_params["job"]
    caller = await get_caller(request)
    if caller.is_operator and request.method in READ_METHODS:
        return
    head: JobHead | None = await request.app.state.job_heads.get(job)
    if head is not None:
        annotate_audit_log(request, team=head.team)
    if caller.is_operator:
        return
    if head is None or not caller.can_see(head.team):
        raise NotFound(Reason.of("job_not_found", job=job))
    is_read = request.method in READ_METHODS or request.scope["route"].path in READ_ONLY_POSTS
    if not is_read and not caller.can_change(head.owner, head.team):
        text = Reason.of("job_owner_required", user=head.owner, team=head.team, job=job)
        raise Problem(403, text)
