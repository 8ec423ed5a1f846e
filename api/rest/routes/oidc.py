"""Endpoints that configure OIDC, and the browser's sign-in flow. No connection is made until a user signs in."""

import hmac
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Any

import structlog
from fastapi import APIRouter, Request, Response
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import RedirectResponse
from itsdangerous import BadData, URLSafeSerializer
from pydantic import BaseModel, Field

from api.rest.access import Principal
from api.rest.audit_log import annotate_audit_log
from api.rest.auth import (
    OIDC_CALLBACK_PATH,
    OIDC_PATH,
    OPERATORS,
    SESSION_LIFETIME,
    Auth,
    AuthConfig,
    Role,
    find_browser_url,
    session_cookie_name,
)
from api.rest.backend import Back
from api.rest.oidc import Claims, OidcConfig, Provider, ProviderUnavailable, SignInRejected
from api.rest.oidc_claims import (
    GroupsOmitted,
    map_groups,
    may_create_user,
    may_sign_in,
    propose_names,
    read_domain,
    read_groups,
)
from api.rest.problems import Problem
from api.rest.public_url import get_root
from api.rest.routes.login import Destination, enter_from_other_site, render_login
from service.backend import Backend
from service.errors import InvalidFields
from service.install.secret_files import OIDC_SECRET, is_mounted, read_optional
from service.settings import write_private
from service.store.access.identity import is_oidc_open
from workers.common.messages.reason import Reason
from workers.common.spec.errors import field_error

log = structlog.get_logger()
FLOW_LIFETIME = timedelta(minutes=10)
MAX_DESTINATION_CHARACTERS = 500
"""A longer path could exceed the size limit of a cookie."""
MAX_GROUPS_LOGGED = 200

router = APIRouter(dependencies=OPERATORS)
flow_router = APIRouter(include_in_schema=False)
"""Browser-only routes. Providers add query parameters of their own, so unknown ones are allowed."""


class OidcRequest(OidcConfig):
    """The OIDC configuration with the client secret, which a public client omits."""

    client_secret: Annotated[str, Field(max_length=4096, pattern=r"^[ -~]+$")] | None = None


class OidcStatus(BaseModel):
    """The OIDC configuration, or null if OIDC is off, and the redirect URI to register with the provider."""

    config: OidcConfig | None
    redirect_uri: str


@router.get("/v1/oidc")
def get_oidc(request: Request, back: Back) -> OidcStatus:
    """Get the OIDC configuration, without the client secret."""
    config = _load_config(back)
    url = find_browser_url(request, config.base_url if config else None)
    return OidcStatus(config=config, redirect_uri=url + OIDC_CALLBACK_PATH)


@router.put("/v1/oidc")
def set_oidc(body: OidcRequest, request: Request, back: Back) -> OidcStatus:
    """Turn OIDC sign-in on, replacing any earlier configuration."""
    annotate_audit_log(request, target=body.issuer)
    if missing := sorted({item.team for item in body.groups if not back.identity.has_team(item.team)}):
        raise InvalidFields(*[field_error("groups", team, Reason.of("oidc_team_unknown")) for team in missing])
    config = body.model_dump(exclude={"client_secret"}, exclude_defaults=True)  # older replicas reject new fields
    if body.create_users:
        config["allow_everyone"] = _decide_openness(body, back.identity.load_oidc())
    _save_client_secret(back.home / OIDC_SECRET, body.client_secret or "")
    back.identity.save_oidc(config)
    return get_oidc(request, back)


@router.delete("/v1/oidc")
def disable_oidc(request: Request, back: Back) -> OidcStatus:
    """Turn OIDC sign-in off and delete the client secret. Users, tokens and sessions remain, and need no sign-in."""
    back.identity.save_oidc(None)
    if not is_mounted(back.home / OIDC_SECRET):
        (back.home / OIDC_SECRET).unlink(missing_ok=True)
    return get_oidc(request, back)


@flow_router.get(OIDC_PATH)
async def begin_sign_in(request: Request, auth: Auth, back: Back, to: Destination = "/") -> Response:
    """Redirect to the provider. A signed cookie binds the flow to this browser."""
    try:
        config, provider = await run_in_threadpool(_open_provider, back)
        url, flow = await provider.begin(_build_redirect_uri(request, config))
    except ProviderUnavailable as error:
        return await _report_failure(request, back, error)
    expiry = (back.now() + FLOW_LIFETIME).timestamp()
    to = to if len(to) <= MAX_DESTINATION_CHARACTERS else "/"
    cookie = _create_serializer(auth.config).dumps(flow | {"to": to, "expiry": expiry})
    response = RedirectResponse(url, 303)
    is_secure = flow["redirect_uri"].startswith("https:")
    # Lax, because the browser withholds a Strict cookie when the provider redirects back.
    response.set_cookie(
        _name_flow_cookie(request),
        cookie,
        int(FLOW_LIFETIME.total_seconds()),
        path=get_root(request) + OIDC_PATH,
        httponly=True,
        samesite="lax",
        secure=is_secure,
    )
    return response


@flow_router.get(OIDC_CALLBACK_PATH)
async def finish_sign_in(request: Request, auth: Auth, back: Back, code: str = "", state: str = "") -> Response:
    """Verify the provider's response and start a session."""
    try:
        config, provider = await run_in_threadpool(_open_provider, back)
        annotate_audit_log(request, action="sign in with OIDC")
        flow = _verify_flow(request, auth.config, state)
        if not code:
            reason = request.query_params.get("error", "")[:100]
            remedy = "; pass the client's scopes to `muster oidc set --scope`" if reason == "invalid_scope" else ""
            raise SignInRejected(f"the provider returned the error {reason!r}{remedy}")
        claims = await provider.finish(code, flow)
        caller = await run_in_threadpool(_admit_user, request, back, config, claims)
    except (ProviderUnavailable, SignInRejected) as error:
        return await _report_failure(request, back, error)
    if caller is None:
        response = await render_login(request, back, flow["to"], 403, "login_oidc_unknown")
    else:
        response = enter_from_other_site(request, auth, caller, flow["to"])
    response.delete_cookie(_name_flow_cookie(request), get_root(request) + OIDC_PATH)
    return response


def _admit_user(request: Request, back: Backend, config: OidcConfig, claims: Claims) -> Principal | None:
    """Start a session for verified claims, or return None if the user has no access. Raises GroupsOmitted."""
    groups = read_groups(config, claims)
    domain = read_domain(config.issuer, claims)
    names = propose_names(config.issuer, claims) if may_create_user(config, groups, domain) else []
    roles = map_groups(config, groups)
    log.info(
        "OIDC claims received",
        subject=claims["sub"],
        claims=sorted(claims),
        groups=groups[:MAX_GROUPS_LOGGED],
        domain=domain,
        teams=roles,
    )
    user = back.identity.sign_in_subject(config.issuer, claims["sub"], names, roles)
    # The operator needs the subject to add an unknown user.
    annotate_audit_log(request, user="" if user is None else user["name"], target=claims["sub"])
    if user is None or user["is_disabled"] or not may_sign_in(config, groups, domain):
        return None
    session = back.identity.tokens.create_session(user["name"], back.now(), SESSION_LIFETIME)
    return Principal(user["name"], user["teams"], user["is_operator"], session)


def _decide_openness(body: OidcConfig, stored: dict[str, Any] | None) -> bool:
    """Return whether a configuration that creates users admits everyone. Responds with 422 if that is unclear."""
    has_allowlist = body.allowed_groups or body.allowed_domains
    if body.allow_everyone and has_allowlist:
        problem = Reason.of("oidc_everyone_conflict")
        raise InvalidFields(field_error("allow_everyone", body.allow_everyone, problem))
    names_audience = body.allow_everyone or body.uses_groups or body.allowed_domains
    if names_audience:
        return body.allow_everyone
    # A deployment script from before this field existed may repeat its request.
    is_repeated = stored is not None and stored["issuer"] == body.issuer
    omits_field = "allow_everyone" not in body.model_fields_set
    was_open = is_repeated and is_oidc_open(stored)
    if was_open and omits_field:
        return True
    problem = Reason.of("oidc_audience_required")
    raise InvalidFields(field_error("create_users", body.create_users, problem))


def _save_client_secret(path: Path, secret: str) -> None:
    """Write the secret, which is empty for a public client. A mounted one must match: other replicas read it too."""
    if not is_mounted(path):
        write_private(path, secret)
    elif read_optional(path) != secret.strip():
        problem = Reason.of("oidc_secret_differs", file=path.readlink())
        raise InvalidFields(field_error("client_secret", None, problem))


def _load_config(back: Backend) -> OidcConfig | None:
    stored = back.identity.load_oidc()
    return None if stored is None else OidcConfig.model_validate(stored | {"allow_everyone": is_oidc_open(stored)})


def _open_provider(back: Backend) -> tuple[OidcConfig, Provider]:
    if (config := _load_config(back)) is None:
        raise Problem(404, Reason.of("oidc_off"))
    try:
        path = back.home / OIDC_SECRET
        secret = read_optional(path) if is_mounted(path) else path.read_text().strip()
        return config, Provider(config, secret or None)
    except OSError as error:
        raise ProviderUnavailable(f"cannot read the client secret ({error}); run `muster oidc set` again") from error


def _verify_flow(request: Request, auth: AuthConfig, state: str) -> dict[str, Any]:
    """Return the flow that this browser began. Raises SignInRejected if there is none with this state."""
    try:
        flow: dict[str, Any] = _create_serializer(auth).loads(request.cookies.get(_name_flow_cookie(request), ""))
    except BadData as error:
        raise SignInRejected("this browser began no sign-in at this host name") from error
    if flow["expiry"] <= auth.now().timestamp() or not hmac.compare_digest(flow["state"].encode(), state.encode()):
        raise SignInRejected("the state has expired or belongs to another sign-in")
    return flow


async def _report_failure(request: Request, back: Backend, error: Exception) -> Response:
    log.warning("OIDC sign-in failed", why=str(error))
    if isinstance(error, GroupsOmitted):
        return await render_login(request, back, "/", 403, "login_oidc_groups")
    if isinstance(error, SignInRejected):
        return await render_login(request, back, "/", 403, "login_oidc_failed")
    return await render_login(request, back, "/", 502, "login_oidc_unavailable")


def _build_redirect_uri(request: Request, config: OidcConfig) -> str:
    """Return the redirect URI for this browser. It must return to the host that has set its flow cookie."""
    base: str = config.base_url or request.app.state.authenticator.config.public_url
    if not base:
        base = f"{request.url.scheme}://{request.headers['host']}"
    return base.rstrip("/") + OIDC_CALLBACK_PATH


def _name_flow_cookie(request: Request) -> str:
    return f"{session_cookie_name(request)}-oidc"


def _create_serializer(auth: AuthConfig) -> URLSafeSerializer:
    return URLSafeSerializer(auth.tokens[Role.OPERATOR], salt="oidc", signer_kwargs={"digest_method": sha256})
