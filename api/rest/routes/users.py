"""Endpoints for the caller's identity, users and team memberships."""

from typing import Annotated, Any

from fastapi import APIRouter, Request
from pydantic import Field

from api.rest.access import Caller, Principal
from api.rest.audit_log import annotate_audit_log
from api.rest.auth import OPERATORS, Auth
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.response_types import derive_model
from api.rest.schemas import Items, RequestBody
from api.rest.user_names import UserName
from api.sdk import users as responses
from service.backend import Backend
from service.control.state.teams import DEFAULT_TEAM
from service.errors import InvalidFields
from service.store.access.identity import SHARED_USER
from service.store.access.tokens import LastSignIn, TeamRole
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import Name
from workers.common.spec.errors import field_error

router = APIRouter()
Subject = Annotated[str, Field(max_length=255, pattern=r"^[ -~]*$")]
"""An OIDC `sub` claim: at most 255 ASCII characters."""


class IdentityView(derive_model(responses.Identity)):  # type: ignore[misc]
    """The caller, with its role in each team. `token_id` is null for a shared token."""


class UserView(derive_model(responses.User)):  # type: ignore[misc]
    """A user, with its role in each team. The user named `user` is the shared user token."""


class UserList(Items[UserView]):
    """All users, by name."""


class MemberView(derive_model(responses.Member)):  # type: ignore[misc]
    """A team membership. One that `is_from_oidc` follows the user's groups at each sign-in."""


class MemberList(Items[MemberView]):
    """A team's members, by name."""


class NewUser(RequestBody):
    """A user to create. `subject` is its `sub` claim at the configured OIDC provider."""

    name: UserName
    is_operator: bool = False
    subject: Subject | None = None


class UserChanges(RequestBody):
    """Changes to a user. Omitted fields are unchanged, and an empty `subject` removes the OIDC identity."""

    is_operator: bool | None = None
    is_disabled: bool | None = None
    subject: Subject | None = None


class MemberRole(RequestBody):
    """A member's role. Admins manage the team's members and can change all its jobs."""

    role: TeamRole = "member"


@router.get("/v1/whoami")
async def whoami(caller: Caller) -> IdentityView:
    """Get the caller's name, teams and roles."""
    return IdentityView(name=caller.name, is_operator=caller.is_operator, teams=caller.teams, token_id=caller.token_id)


@router.get("/v1/users", dependencies=OPERATORS)
def list_users(back: Back) -> UserList:
    """List users."""
    return UserList(items=[_describe_user(row, back) for row in back.identity.list_users()])


@router.post("/v1/users", status_code=201, dependencies=OPERATORS)
def add_user(body: NewUser, request: Request, back: Back) -> UserView:
    """Create a user, with no team and no token."""
    annotate_audit_log(request, target=body.name + (" is_operator=true" if body.is_operator else ""))
    identity = _resolve_subject(body.subject, back)
    return _describe_user(back.identity.add_user(body.name, is_operator=body.is_operator, **identity), back)


@router.patch("/v1/users/{user}", dependencies=OPERATORS)
def update_user(user: Name, body: UserChanges, request: Request, back: Back, auth: Auth) -> UserView:
    """Disable or enable a user, or change its operator role or OIDC subject. `user` is the shared user token."""
    flags = body.model_dump(exclude_none=True, exclude={"subject"})
    changes = [f"{name}={str(value).lower()}" for name, value in flags.items()]
    if body.subject is not None:
        changes.append("subject")
    annotate_audit_log(request, target=" ".join([user, *changes]))
    needs_personal_user = body.is_operator or body.subject
    if user == SHARED_USER and needs_personal_user:
        raise Problem(422, Reason.of("user_shared_fixed"))
    row = back.identity.update_user(user, **flags, **_resolve_subject(body.subject, back))
    auth.clear_cache()
    return _describe_user(row, back)


@router.get("/v1/teams/{team}/members")
def list_members(team: Name, caller: Caller, back: Back) -> MemberList:
    """List a team's members."""
    caller.require_member(team)
    return MemberList(items=[MemberView(**row) for row in back.identity.list_members(team)])


@router.put("/v1/teams/{team}/members/{user}")
def set_member(
    team: Name, user: UserName, body: MemberRole, request: Request, caller: Caller, back: Back
) -> MemberView:
    """Add a user to a team, or change a member's role. Requires a team admin or an operator."""
    annotate_audit_log(request, target=f"{team}/{user} role={body.role}")
    _require_manager(caller, team)
    # Otherwise an admin could detach their own membership from its OIDC group, and keep it after leaving the group.
    if user == caller.name and not caller.is_operator:
        return MemberView(**back.identity.change_role(team, user, body.role))
    return MemberView(**back.identity.set_member(team, user, body.role))


@router.delete("/v1/teams/{team}/members/{user}")
def remove_member(team: Name, user: UserName, caller: Caller, back: Back) -> MemberView:
    """Remove a user from a team. The user's jobs stay with the team. Requires a team admin or an operator."""
    _require_manager(caller, team)
    return MemberView(**back.identity.remove_member(team, user))


def _require_manager(caller: Principal, team: str) -> None:
    caller.require_admin(team)
    if caller.managed_teams is not None and team not in caller.managed_teams:
        raise Problem(403, Reason.of("user_shared_not_admin"))


def _resolve_subject(subject: str | None, back: Backend) -> dict[str, str | None]:
    """Return the columns that link a user to a subject of the configured issuer."""
    if not subject:
        return {} if subject is None else {"issuer": None, "subject": None}
    if (config := back.identity.load_oidc()) is None:
        raise InvalidFields(field_error("subject", subject, Reason.of("oidc_subject_unused")))
    return {"issuer": config["issuer"], "subject": subject}


def _describe_user(row: dict[str, Any], back: Backend) -> UserView:
    if row["name"] == SHARED_USER:
        row = row | {"teams": {DEFAULT_TEAM: "admin"}}
    sign_in = LastSignIn(row["subject"], row["signed_in"], row["period"])
    return UserView(**row, needs_sign_in=sign_in.is_expired(back.now()))
