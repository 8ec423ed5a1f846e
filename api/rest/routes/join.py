"""Endpoints that manage join tokens, and the one from which a joining node gets its configuration."""

import hmac
from datetime import timedelta
from typing import Annotated

from fastapi import APIRouter, Depends, Request, Response
from pydantic import AfterValidator, BaseModel, Field

from api import VERSION
from api.rest.access import Caller
from api.rest.audit_log import annotate_audit_log
from api.rest.auth import JOIN_PATH, OPERATORS
from api.rest.backend import Back
from api.rest.problems import Problem
from api.rest.response_types import derive_model
from api.rest.routes.tokens import add_state, limit_lifetime
from api.rest.schemas import Items, RequestBody
from api.sdk import join_tokens as responses
from service.install.joining import NodeConfig, Release, find_release_mismatch, issue_config
from service.install.secret_files import JOIN_TOKEN, is_token, read_optional
from service.store.access.join_tokens import JOIN_TOKEN as TOKEN_PATTERN
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import Name, Timeout

DEFAULT_LIFETIME = timedelta(hours=24)
MAX_LIFETIME = timedelta(days=365)

router = APIRouter()


class JoinTokenRequest(RequestBody):
    """A join token to create. `expires_in` is in seconds or a duration such as 24h."""

    name: Name
    expires_in: Annotated[Timeout, AfterValidator(limit_lifetime(MAX_LIFETIME))] = DEFAULT_LIFETIME.total_seconds()


class JoinTokenView(derive_model(responses.JoinToken)):  # type: ignore[misc]
    """A join token, without its secret. `state` is active, expired or revoked."""


class NewJoinTokenView(JoinTokenView):
    """A new join token. `token` cannot be retrieved again."""

    token: str


class JoinTokenList(Items[JoinTokenView]):
    """Join tokens, oldest first."""


class JoinRequest(BaseModel):
    """A joining node. Unknown fields are ignored, so that a node of a later release gets the version error."""

    name: Annotated[str, Field(max_length=200, pattern=r"^[^\x00-\x1f]*$")]
    release: Release


@router.post("/v1/join-tokens", status_code=201, dependencies=OPERATORS)
def create_join_token(
    body: JoinTokenRequest, request: Request, response: Response, caller: Caller, back: Back
) -> NewJoinTokenView:
    """Create a token with which any number of nodes can join until it expires."""
    now = back.now()
    row = back.identity.join_tokens.create(body.name, caller.name, now, timedelta(seconds=body.expires_in))
    annotate_audit_log(request, target=row["id"])
    response.headers["Cache-Control"] = "no-store"
    return NewJoinTokenView(**add_state(row, now))


@router.get("/v1/join-tokens", dependencies=OPERATORS)
def list_join_tokens(back: Back) -> JoinTokenList:
    """List the join tokens."""
    rows = back.identity.join_tokens.list_tokens()
    return JoinTokenList(items=[JoinTokenView(**add_state(row, back.now())) for row in rows])


@router.delete("/v1/join-tokens/{token}", dependencies=OPERATORS)
def revoke_join_token(token: str, back: Back) -> JoinTokenView:
    """Revoke a join token by its id. Nodes that have joined with it stay in the cluster."""
    now = back.now()
    return JoinTokenView(**add_state(back.identity.join_tokens.revoke(token, now), now))


def _authenticate_node(request: Request, back: Back) -> None:
    """Respond with 401 unless the bearer token is an active join token. Every attempt is audited."""
    annotate_audit_log(request, action="join node", target=_get_address(request))
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    token = token.strip() if scheme.lower() == "bearer" else ""
    file_token = read_optional(back.home / JOIN_TOKEN)
    if is_token(file_token) and hmac.compare_digest(file_token.encode(), token.encode()):
        annotate_audit_log(request, user="join/file")
        return
    if "msj_" in token and not TOKEN_PATTERN.fullmatch(token):
        raise Problem(401, Reason.of("join_token_malformed"))
    row = back.identity.join_tokens.find(token)
    if row is None:
        raise Problem(401, Reason.of("join_token_unknown"))
    annotate_audit_log(request, user=f"join/{row['id']}")
    state = add_state(row, back.now())["state"]
    if state != "active":
        raise Problem(401, Reason.of("join_token_inactive", name=row["id"], state=state))


@router.post(JOIN_PATH, dependencies=[Depends(_authenticate_node)])
def join(body: JoinRequest, request: Request, response: Response, back: Back) -> NodeConfig:
    """Get a node's configuration, including Ray's token and the storage keys. The bearer token is a join token."""
    annotate_audit_log(request, target=f"{body.name} ({_get_address(request)})")
    if mismatch := find_release_mismatch(body.release, Release.detect(VERSION)):
        raise Problem(409, mismatch)
    response.headers["Cache-Control"] = "no-store"
    return issue_config(back.home, back.storage, back.now())


def _get_address(request: Request) -> str:
    return "" if request.client is None else request.client.host
