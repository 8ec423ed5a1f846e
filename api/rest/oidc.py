"""OpenID Connect client: the authorization code flow with PKCE, through Authlib."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated, Any
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field

from api.rest.schemas import RequestBody
from service.proxies import DIRECT, is_local_url
from service.store.access.tokens import TeamRole
from service.trust import explain_tls_error, find_tls_error, parse_certificates, trust_ca
from workers.common.messages.reason import Reason
from workers.common.spec.coercion import UNSET_DIFFERS, Name, Timeout

TIMEOUT_SECONDS = 10
DEFAULT_SCOPE = "openid profile email"
MIN_SIGN_IN_MINUTES = 10
"""A shorter period is probably a number of days without its unit, and would lock all users out."""
Claims = Mapping[str, Any]
Line = Annotated[str, Field(min_length=1, max_length=255, pattern=r"^[^\x00-\x1f]+$")]


class SignInRejected(Exception):
    """The provider refused the sign-in, or its response failed verification."""


class ProviderUnavailable(Exception):
    """The provider is unreachable, or its metadata is invalid."""


def _check_url(url: str) -> str:
    if not re.fullmatch(r"https?://[^\s/@?#]+(/[^\s?#]*)?", url) or urlsplit(url).port == 0:
        raise ValueError(Reason.of("oidc_issuer_invalid"))
    return url


def _check_issuer(url: str) -> str:
    if not url.startswith("https://") and urlsplit(url).hostname not in DIRECT:
        raise ValueError(Reason.of("oidc_issuer_insecure"))
    return url


def _check_scope(scope: str) -> str:
    if "openid" not in scope.split():
        raise ValueError(Reason.of("oidc_scope_missing"))
    return scope


def _check_period(seconds: float) -> float:
    if seconds < 60 * MIN_SIGN_IN_MINUTES:
        raise ValueError(Reason.of("oidc_period_short", least=MIN_SIGN_IN_MINUTES))
    return seconds


def _normalize_domain(domain: str) -> str:
    if not re.fullmatch(r"@?[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)*", domain):
        raise ValueError(Reason.of("oidc_domain_invalid"))
    return domain.removeprefix("@").lower()


def _normalize_ca(text: str) -> str:
    if not (certificates := parse_certificates(text.encode(errors="replace"))):
        raise ValueError(Reason.of("oidc_certificate_invalid"))
    return "".join(certificates)


Url = Annotated[Line, AfterValidator(_check_url)]


class GroupMapping(RequestBody):
    """The members of `group` get `role` in `team`."""

    group: Line
    team: Name
    role: TeamRole = "member"


class OidcConfig(RequestBody):
    """The OIDC provider and how its accounts become users.

    `create_users` admits the accounts in `groups`, `allowed_groups` or `allowed_domains`, or all with `allow_everyone`.
    A null `scope` requests `openid profile email`, and `groups` if groups are configured and the provider offers it.
    `base_url` overrides the service's public URL in the redirect URI. `ca` is the provider's private CA, as PEM.
    `reauthenticate_after`, in seconds or as a duration such as 7d, ends an OIDC user's access that long after the last
    sign-in, also with personal tokens. With it, `allowed_groups` and `allowed_domains` apply to existing users too.
    """

    issuer: Annotated[Url, AfterValidator(_check_issuer)]
    client_id: Line
    scope: Annotated[Line, AfterValidator(_check_scope)] | None = None
    create_users: bool = False
    allowed_groups: Annotated[list[Line], Field(max_length=1000)] = []
    allowed_domains: Annotated[list[Annotated[Line, AfterValidator(_normalize_domain)]], Field(max_length=1000)] = []
    allow_everyone: Annotated[bool, UNSET_DIFFERS] = False
    groups_claim: Line = "groups"
    groups: Annotated[list[GroupMapping], Field(max_length=1000)] = []
    base_url: Url | None = None
    ca: Annotated[str, Field(max_length=65536), AfterValidator(_normalize_ca)] | None = None
    reauthenticate_after: Annotated[Timeout, AfterValidator(_check_period)] | None = None

    @property
    def uses_groups(self) -> bool:
        """Whether an account's groups affect its admission or its teams."""
        return bool(self.groups or self.allowed_groups)


class Provider:
    """One sign-in's connection to the provider. Methods raise SignInRejected or ProviderUnavailable."""

    def __init__(self, config: OidcConfig, secret: str | None) -> None:
        from authlib.integrations.starlette_client import OAuth  # noqa: PLC0415 - slow to import, and off by default

        self._config = config
        options = {
            "code_challenge_method": "S256",
            "timeout": TIMEOUT_SECONDS,
            "verify": True if config.ca is None else trust_ca(config.ca),
        }
        self._client: Any = OAuth().register(
            "oidc",
            client_id=config.client_id,
            client_secret=secret,
            issuer=config.issuer,
            server_metadata_url=f"{config.issuer.rstrip('/')}/.well-known/openid-configuration",
            client_kwargs=options | {"trust_env": not is_local_url(config.issuer)},
        )

    async def begin(self, redirect_uri: str) -> tuple[str, dict[str, str]]:
        """Return the provider's login URL, and the state, nonce and PKCE verifier that `finish` needs."""
        with _translate_errors():
            offered = (await self._client.load_server_metadata()).get("scopes_supported")
            flow = await self._client.create_authorization_url(redirect_uri, scope=choose_scope(self._config, offered))
        return flow.pop("url"), flow | {"redirect_uri": redirect_uri}

    async def finish(self, code: str, flow: Mapping[str, str]) -> Claims:
        """Redeem an authorization code, and return the verified claims."""
        config = self._config
        required = {
            "iss": {"essential": True, "value": config.issuer},
            "sub": {"essential": True},
            "aud": {"essential": True, "value": config.client_id},
        }
        with _translate_errors():
            token = await self._client.fetch_access_token(
                flow["redirect_uri"], code=code, code_verifier=flow["code_verifier"]
            )
            claims = await self._client.parse_id_token(token, flow["nonce"], required)
            if claims is None or not _is_valid_subject(claims["sub"]):
                raise SignInRejected("the response has no ID token with a valid subject")
            if "userinfo_endpoint" in self._client.server_metadata and _lacks_claims(config, claims):
                userinfo = await self._client.userinfo(token=token | {"userinfo": claims})
                # An address and its verification must come from the same source.
                email = {name: userinfo.get(name) for name in ("email", "email_verified")}
                uses_email = "email_verified" not in claims and email["email"]
                return {**userinfo, **claims, **(email if uses_email else {})}
        return dict(claims)


def _is_valid_subject(subject: object) -> bool:
    return isinstance(subject, str) and re.fullmatch(r"[ -~]{1,255}", subject) is not None


def choose_scope(config: OidcConfig, offered: object) -> str:
    """Return the scopes to request. Dex sends groups only with the scope `groups`, which other providers reject."""
    if config.scope:
        return config.scope
    offers_groups = isinstance(offered, list) and "groups" in offered
    return f"{DEFAULT_SCOPE} groups" if config.uses_groups and offers_groups else DEFAULT_SCOPE


def _lacks_claims(config: OidcConfig, claims: Claims) -> bool:
    """Return whether the ID token lacks a claim that the UserInfo endpoint may have."""
    lacks_domain = bool(config.allowed_domains) and not claims.keys() & {"hd", "email_verified"}
    lacks_groups = config.uses_groups and config.groups_claim not in claims
    return lacks_domain or lacks_groups


@contextmanager
def _translate_errors() -> Iterator[None]:
    import httpx2  # noqa: PLC0415 - Authlib's HTTP library, loaded with it
    from authlib.common.errors import AuthlibBaseError  # noqa: PLC0415
    from authlib.integrations.base_client.errors import MismatchingIssuerError  # noqa: PLC0415

    try:
        yield
    except (MismatchingIssuerError, httpx2.HTTPError, httpx2.InvalidURL, ValueError, RuntimeError) as error:
        remedy = "for a private CA, run `muster oidc set` again with --ca FILE"
        tls = find_tls_error(error)
        raise ProviderUnavailable(repr(error) if tls is None else explain_tls_error(tls, remedy)) from error
    except AuthlibBaseError as error:
        raise SignInRejected(repr(error)) from error
