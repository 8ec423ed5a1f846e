"""Authentication and role-based authorization.

Bearer tokens are required even on loopback. A reader can scrape metrics, a user can also submit and control jobs, and
an operator can also scale jobs, change their layout, evict ranks, run drills, and cordon or drain nodes. Browsers
exchange a single-use link for a signed session cookie. Host and Origin checks prevent DNS rebinding and cross-site
requests.
"""

import hmac
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from urllib.parse import urlencode

from fastapi import Request
from fastapi.responses import RedirectResponse, Response
from itsdangerous import Signer, base64_encode
from starlette.types import ASGIApp, Receive, Scope, Send

from api.rest.problems import Problem, problem_response
from api.rest.request_limits import check_request

OPEN_PATHS = frozenset({"/healthz", "/readyz", "/login"})
METRICS_PATH = "/metrics"
STATIC = "/static/"
LINK_LIFETIME, SESSION_LIFETIME = timedelta(minutes=2), timedelta(hours=12)


class Role(StrEnum):
    """Roles in order of increasing privilege."""

    READER = "reader"
    USER = "user"
    OPERATOR = "operator"


CREDENTIAL = re.compile(
    rf"(?a)(?P<body>(?P<role>{'|'.join(Role)})\.(?P<expiry>\d+)\.(?P<nonce>\w*))"
    r"\.((?P<base64>[\w-]{43})|(?P<hex>[0-9a-f]{64}))"  # version 0.1.0 wrote the same signature in hex
)


@dataclass(frozen=True, slots=True)
class AuthConfig:
    """The token of each role, the allowed Host headers and the clock."""

    tokens: Mapping[Role, str]
    hosts: frozenset[str]
    now: Callable[[], datetime]

    def role_of(self, header: str | None) -> Role | None:
        """Return the role for an Authorization header, or None."""
        scheme, _, token = (header or "").partition(" ")
        return self.role_of_token(token.strip()) if scheme.lower() == "bearer" else None

    def role_of_token(self, token: str) -> Role | None:
        """Return the role for a token, or None."""
        # Every token is compared, in constant time.
        matches = [role for role, known in self.tokens.items() if hmac.compare_digest(known.encode(), token.encode())]
        return matches[0] if matches else None

    def sign(self, purpose: str, role: Role, lifetime: timedelta, nonce: str = "") -> str:
        """Return an expiring credential for one role and purpose. Rotating the role's token revokes it."""
        body = f"{role}.{int((self.now() + lifetime).timestamp())}.{nonce}"
        return self._signer(role).sign(f"{purpose}|{body}").decode().removeprefix(f"{purpose}|")

    def verify(self, purpose: str, text: str) -> tuple[Role, str] | None:
        """Return a credential's role and nonce, or None if it is invalid or expired."""
        if (parts := CREDENTIAL.fullmatch(text)) is None:
            return None
        role, signature = Role(parts["role"]), parts["base64"] or base64_encode(bytes.fromhex(parts["hex"]))
        is_authentic = self._signer(role).verify_signature(f"{purpose}|{parts['body']}", signature)
        return (role, parts["nonce"]) if is_authentic and int(parts["expiry"]) > self.now().timestamp() else None

    def _signer(self, role: Role) -> Signer:
        return Signer(self.tokens[role], key_derivation="none", digest_method="sha256")


class AuthMiddleware:
    """Rejects requests without valid credentials, or with an unknown Host or Origin."""

    def __init__(self, app: ASGIApp, auth: AuthConfig) -> None:
        self._app, self._auth = app, auth

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward or reject the request."""
        refused = self._authorize(Request(scope)) if scope["type"] == "http" else None
        if refused is None:
            await self._app(scope, receive, send)
        else:
            await refused(scope, receive, send)

    def _authorize(self, request: Request) -> Response | None:
        """Return an error response, or record the caller's role and return None."""
        auth, host, path = self._auth, request.headers.get("host", ""), request.scope["path"]
        if host not in auth.hosts:
            return problem_response(403, f"Host is {host!r}; call the API as one of: {', '.join(sorted(auth.hosts))}")
        origin = request.headers.get("origin")
        if origin is not None and origin.partition("://")[2] not in auth.hosts:
            return problem_response(403, f"Origin is {origin!r}; only the API's own pages may call it")
        if path in OPEN_PATHS or path.startswith(STATIC):
            return None
        role = _authenticate(auth, request)
        if role is None and request.method == "GET" and "text/html" in request.headers.get("accept", ""):
            return RedirectResponse(
                f"/login?{urlencode({'to': _path_with_query(request)})}" if path != "/" else "/login", 303
            )
        if role is None and request.headers.get("authorization", "").lower().startswith("bearer "):
            return problem_response(401, "invalid token; send this service's user or operator token")
        if role is None:
            return problem_response(401, "send 'Authorization: Bearer TOKEN' with the user or operator token")
        if role is Role.READER and path != METRICS_PATH:
            return problem_response(
                403, f"the reader token is valid only for {METRICS_PATH}; send the user or operator token"
            )
        refused = check_request(request)
        if refused is not None:
            return problem_response(*refused)
        request.state.role = role
        return None


def _path_with_query(request: Request) -> str:
    return request.url.path + (f"?{request.url.query}" if request.url.query else "")


def _authenticate(auth: AuthConfig, request: Request) -> Role | None:
    header = request.headers.get("authorization")
    if header is not None:
        return auth.role_of(header)
    verified = auth.verify("session", request.cookies.get(session_cookie_name(request), ""))
    return None if verified is None else verified[0]


def session_cookie_name(request: Request) -> str:
    """Return the cookie name. It includes the port, because browsers share cookies across a host's ports."""
    return f"muster-{request.headers.get('host', '').rpartition(':')[2]}"


async def operators_only(request: Request) -> None:
    """Respond with 403 unless the caller is an operator."""
    if request.state.role is not Role.OPERATOR:
        text = "scaling, layout changes, drills, and rank or node maintenance require the operator role;"
        raise Problem(403, f"{text} send the token in operator.token instead of the user token")
