"""Authentication: shared tokens, personal tokens and web sessions.

Bearer tokens are required even on loopback. Browsers exchange a token or a single-use link for a signed session cookie.
The cookie refers to its token, which is looked up for every request, so revoking a token also ends its sessions.
The same lookup finds the user's last OIDC sign-in, whose expiry suspends all of the user's tokens and sessions.
"""

import hmac
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Annotated

from fastapi import Depends, Request
from itsdangerous import Signer, base64_encode
from starlette.concurrency import run_in_threadpool

from api.rest.access import Principal, guard_job
from api.rest.batching import BatchedLookup
from api.rest.problems import Problem
from api.rest.public_url import get_root, strip_port
from service.control.state.teams import DEFAULT_TEAM
from service.store.access.identity import IdentityStore
from service.store.access.tokens import TOKEN, TOKEN_ID
from workers.common.messages.reason import Reason

OIDC_PATH = "/login/oidc"
OIDC_CALLBACK_PATH = "/login/oidc/callback"
JOIN_PATH = "/v1/join"
"""Its route checks a join token, which is valid nowhere else."""
SHARED_USER_CACHE_SECONDS = 1.0
"""How long another API replica may take to notice that the shared user token was disabled."""
LINK_LIFETIME = timedelta(minutes=2)
SESSION_LIFETIME = timedelta(hours=12)


class Role(StrEnum):
    """The shared tokens, in order of increasing privilege."""

    READER = "reader"
    USER = "user"
    OPERATOR = "operator"


CREDENTIAL = re.compile(
    rf"(?a)(?P<body>(?P<subject>{'|'.join(Role)}|{TOKEN_ID})\.(?P<expiry>\d+)\.(?P<nonce>\w*))"
    r"\.((?P<base64>[\w-]{43})|(?P<hex>[0-9a-f]{64}))"  # version 0.1.0 wrote the same signature in hex
)


@dataclass(frozen=True, slots=True)
class AuthConfig:
    """The token of each role, the allowed Host headers, the clock, the public URL and the API's host names."""

    tokens: Mapping[Role, str]
    hosts: frozenset[str]
    now: Callable[[], datetime]
    public_url: str = ""
    names: tuple[str, ...] = ()

    def role_of_token(self, token: str) -> Role | None:
        """Return the role for a token, or None."""
        # Every token is compared, in constant time.
        matches = [role for role, known in self.tokens.items() if hmac.compare_digest(known.encode(), token.encode())]
        return matches[0] if matches else None

    def sign(self, purpose: str, caller: Principal, lifetime: timedelta, nonce: str = "") -> str:
        """Return an expiring credential for one caller and purpose. Rotating the signing token revokes it."""
        subject = caller.token_id or caller.name
        body = f"{subject}.{int((self.now() + lifetime).timestamp())}.{nonce}"
        return self._signer(subject).sign(f"{purpose}|{body}").decode().removeprefix(f"{purpose}|")

    def verify(self, purpose: str, text: str) -> tuple[str, str] | None:
        """Return a credential's subject (a role or a token id) and nonce, or None if it is invalid or expired."""
        if (parts := CREDENTIAL.fullmatch(text)) is None:
            return None
        subject = parts["subject"]
        signature = parts["base64"] or base64_encode(bytes.fromhex(parts["hex"]))
        is_authentic = self._signer(subject).verify_signature(f"{purpose}|{parts['body']}", signature)
        if not is_authentic or int(parts["expiry"]) <= self.now().timestamp():
            return None
        return subject, parts["nonce"]

    def _signer(self, subject: str) -> Signer:
        # The operator token signs personal sessions: all API replicas have it, and no backup does.
        role = Role(subject) if subject in list(Role) else Role.OPERATOR
        return Signer(self.tokens[role], key_derivation="none", digest_method="sha256")


class SignInExpired(Exception):
    """A credential is valid, but its user must first sign in with OIDC again."""

    def __init__(self, user: str) -> None:
        super().__init__(user)
        self.user = user


class Authenticator:
    """Maps credentials to callers.

    Its methods return None for an invalid credential, and raise SignInExpired or StoreUnavailable.
    """

    def __init__(self, config: AuthConfig, identity: IdentityStore) -> None:
        self.config = config
        self._identity = identity
        self._grants = BatchedLookup(identity.tokens.find_grants)
        self._shared_user_enabled_until = 0.0

    async def identify(self, request: Request) -> Principal | None:
        """Return the caller for a request's bearer token, or else for its session cookie."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "bearer":  # any other scheme belongs to a proxy's sign-in
            return await self.identify_token(token.strip())
        verified = self.config.verify("session", request.cookies.get(session_cookie_name(request), ""))
        return None if verified is None else await self.identify_subject(verified[0])

    async def identify_token(self, token: str) -> Principal | None:
        """Return the caller for a shared or personal token."""
        if (role := self.config.role_of_token(token)) is not None:
            return await self._identify_role(role)
        parts = TOKEN.fullmatch(token)
        return None if parts is None else await self._identify_user(parts["id"], token)

    async def identify_subject(self, subject: str) -> Principal | None:
        """Return the caller for the subject of a verified link or cookie."""
        if subject in list(Role):
            return await self._identify_role(Role(subject))
        return await self._identify_user(subject)

    async def ask_for_sign_in(self, request: Request, user: str) -> Problem:
        """Return the error that tells a user where to renew an expired sign-in."""
        config = await run_in_threadpool(self._identity.load_oidc) or {}
        url = find_browser_url(request, config.get("base_url")) + OIDC_PATH
        return Problem(401, Reason.of("oidc_sign_in_expired", user=user, url=url))

    def clear_cache(self) -> None:
        """Make the next request check whether the shared user token is disabled."""
        self._shared_user_enabled_until = 0.0

    async def _identify_role(self, role: Role) -> Principal | None:
        now = time.monotonic()
        if role is Role.USER and now >= self._shared_user_enabled_until:
            if await run_in_threadpool(self._identity.is_disabled, role.value):
                return None
            self._shared_user_enabled_until = now + SHARED_USER_CACHE_SECONDS
        if role is Role.READER:
            return Principal(role.value, {})
        return Principal(role.value, {DEFAULT_TEAM: "admin"}, is_operator=role is Role.OPERATOR)

    async def _identify_user(self, token_id: str, token: str | None = None) -> Principal | None:
        grant = await self._grants.get(token_id)
        if grant is None or grant.expires <= self.config.now():
            return None
        if token is not None and not grant.matches(token):
            return None
        if grant.last_sign_in.is_expired(self.config.now()):
            raise SignInExpired(grant.user)
        return Principal(grant.user, grant.teams, grant.is_operator, token_id)


async def get_authenticator(request: Request) -> Authenticator:
    """Return the application's authenticator."""
    authenticator: Authenticator = request.app.state.authenticator
    return authenticator


Auth = Annotated[Authenticator, Depends(get_authenticator)]


async def reauthorize(request: Request) -> None:
    """Repeat the access checks of a long-running request. Raises Problem or NotFound if it has lost access."""
    authenticator = await get_authenticator(request)
    try:
        caller = await authenticator.identify(request)
    except SignInExpired as error:
        raise await authenticator.ask_for_sign_in(request, error.user) from error
    if caller is None:
        raise Problem(401, Reason.of("session_expired"))
    if caller != request.state.caller:
        request.state.caller = caller
        await guard_job(request)


def find_browser_url(request: Request, base_url: str | None) -> str:
    """Return the URL at which users open the web UI. The request may come from the CLI on the head, over loopback."""
    config: AuthConfig = request.app.state.authenticator.config
    if url := base_url or config.public_url:
        return url.rstrip("/")
    host = request.headers["host"]
    if config.names and strip_port(host) not in map(strip_port, config.names):
        name = config.names[0]
        port = host.removeprefix(strip_port(host))
        host = name + port if name == strip_port(name) else name
    return f"{request.url.scheme}://{host}"


def session_cookie_name(request: Request) -> str:
    """Return the cookie name. It includes the port and the sub-path, because a host's services share its cookies."""
    port = request.headers.get("host", "").rpartition(":")[2]
    root = get_root(request).replace("/", "-").replace("@", "%40")  # a cookie's name cannot contain either
    return f"muster-{port}{root}"


async def _require_operator(request: Request) -> None:
    """Respond with 403 unless the caller is an operator."""
    if not request.state.caller.is_operator:
        raise Problem(403, Reason.of("operator_required"))


OPERATORS = [Depends(_require_operator)]
