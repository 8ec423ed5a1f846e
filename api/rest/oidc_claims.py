"""Decisions on the verified claims of an OIDC account: its admission, its teams and its user name."""

import hashlib
from contextlib import suppress

from api.rest.oidc import Claims, OidcConfig, SignInRejected
from api.rest.user_names import check_unreserved
from service.store.access.tokens import TeamRole
from workers.common.spec.coercion import normalize_name

GOOGLE = "https://accounts.google.com"


class GroupsOmitted(SignInRejected):
    """The provider sent a reference in place of the groups, as Entra ID does for more than 200."""


def read_groups(config: OidcConfig, claims: Claims) -> list[str]:
    """Return the account's groups. Raises GroupsOmitted if they matter and are unknown, which differs from none."""
    claim = claims.get(config.groups_claim)
    references = claims.get("_claim_names")
    is_referenced = isinstance(references, dict) and config.groups_claim in references
    is_omitted = claim is None and is_referenced
    if config.uses_groups and is_omitted:
        raise GroupsOmitted(
            f"the provider omitted the claim {config.groups_claim!r} of subject {claims['sub']!r} (_claim_names); "
            "configure it to send only the groups that are assigned to the application"
        )
    values = claim if isinstance(claim, list) else [claim]
    return [group for group in values if isinstance(group, str)]


def _is_member(group: str, groups: list[str]) -> bool:
    # Keycloak sends paths. A subgroup's last segment must not match, because it is not unique.
    return group in groups or f"/{group}" in groups


def map_groups(config: OidcConfig, groups: list[str]) -> dict[str, TeamRole]:
    """Return the role in each team that the groups grant. Admin takes precedence over member."""
    granted = [mapping for mapping in config.groups if _is_member(mapping.group, groups)]
    return {mapping.team: mapping.role for mapping in sorted(granted, key=lambda mapping: mapping.role == "admin")}


def read_domain(issuer: str, claims: Claims) -> str | None:
    """Return the domain that the provider vouches for, or None.

    At Google, only `hd` counts: a personal account keeps its verified address after its owner has left the domain.
    """
    domain = claims.get("hd")
    email = claims.get("email")
    is_verified = str(claims.get("email_verified")).lower() == "true"  # some providers send a string
    uses_email = domain is None and is_verified and issuer.rstrip("/") != GOOGLE
    if uses_email and isinstance(email, str):
        domain = email.partition("@")[2]
    return domain.lower() if isinstance(domain, str) and domain.isascii() else None


def _is_admitted(config: OidcConfig, groups: list[str], domain: str | None) -> bool:
    is_in_group = any(_is_member(group, groups) for group in config.allowed_groups) or bool(map_groups(config, groups))
    return config.allow_everyone or is_in_group or domain in config.allowed_domains


def may_create_user(config: OidcConfig, groups: list[str], domain: str | None) -> bool:
    """Return whether an unknown account with these groups and this domain becomes a user."""
    return config.create_users and _is_admitted(config, groups, domain)


def may_sign_in(config: OidcConfig, groups: list[str], domain: str | None) -> bool:
    """Return whether an existing user may sign in. If access expires, leaving the allowlist must prevent a renewal."""
    has_allowlist = bool(config.allowed_groups or config.allowed_domains)
    checks_allowlist = has_allowlist and config.reauthenticate_after is not None
    return not checks_allowlist or _is_admitted(config, groups, domain)


def propose_names(issuer: str, claims: Claims) -> list[str]:
    """Return valid names for a new user, best first. The last depends only on the issuer and the subject."""
    suffix = hashlib.sha256(f"{issuer} {claims['sub']}".encode()).hexdigest()
    given = [claims[key] for key in ("preferred_username", "email") if isinstance(claims.get(key), str)]
    names = []
    for name in (*given, *(f"{name}-{suffix[:6]}" for name in given), f"oidc-{suffix[:16]}"):
        with suppress(ValueError):  # try the next name
            names.append(check_unreserved(normalize_name(name)))
    return names
