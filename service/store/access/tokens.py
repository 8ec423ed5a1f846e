"""The repository of personal tokens and OIDC sessions.

A token is `mst_ID_SECRET`. Only its SHA-256 is stored; a 256-bit random secret needs no slow password hash.
"""

import hashlib
import hmac
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal

import sqlalchemy as sa
from sqlalchemy import Connection

from service.errors import Conflict, NotFound
from service.store.engine import autocommit, writing_in_turn
from service.store.repository import Repository
from service.store.tables.identity import memberships, oidc, tokens, users
from workers.common.messages.reason import Reason

TeamRole = Literal["member", "admin"]
TOKEN_ID = "[0-9a-f]{12}"  # noqa: S105 - a pattern
TOKEN = re.compile(rf"mst_(?P<id>{TOKEN_ID})_[0-9a-f]{{64}}")
MAX_ACTIVE_TOKENS = 100
"""Per user."""
ENDED_RETENTION = timedelta(days=30)
"""How long expired and revoked tokens stay listed."""
LISTED = [column for column in tokens.c if column.name != "sha256"]
SIGN_IN_PERIOD = sa.select(oidc.c.config["reauthenticate_after"].as_float()).scalar_subquery().label("period")
"""For how many seconds an OIDC sign-in grants access. NULL if there is no limit."""
GRANTS = (
    sa.select(tokens.c.id, tokens.c.user, tokens.c.sha256, tokens.c.expires, users.c.is_operator)
    .add_columns(memberships.c.team, memberships.c.role, users.c.subject, users.c.signed_in, SIGN_IN_PERIOD)
    .select_from(tokens.join(users).outerjoin(memberships))
    .where(tokens.c.id.in_(sa.bindparam("ids", expanding=True)), tokens.c.revoked.is_(None), ~users.c.is_disabled)
)


@dataclass(frozen=True, slots=True)
class LastSignIn:
    """A user's last OIDC sign-in, and for how many seconds it grants access."""

    subject: str | None
    at: datetime | None
    period: float | None

    def is_expired(self, now: datetime) -> bool:
        """Return whether the user has no access until the next sign-in. Users without an OIDC identity need none."""
        if self.subject is None or self.period is None:
            return False
        return self.at is None or (now - self.at).total_seconds() >= self.period


@dataclass(frozen=True, slots=True)
class TokenGrant:
    """The access that a token gives until it expires."""

    user: str
    is_operator: bool
    teams: dict[str, TeamRole]
    expires: datetime
    sha256: str | None
    last_sign_in: LastSignIn

    def matches(self, token: str) -> bool:
        """Return whether this grant was issued for the token."""
        return self.sha256 is not None and hmac.compare_digest(self.sha256, hash_token(token))


class TokenStore(Repository):
    """Issues, looks up and revokes tokens."""

    def create(self, user: str, name: str, now: datetime, lifetime: timedelta) -> dict[str, Any]:
        """Create a token and return its row with the `token` itself. Raises NotFound or Conflict."""
        token_id = secrets.token_hex(6)
        token = f"mst_{token_id}_{secrets.token_hex(32)}"
        row = {"id": token_id, "user": user, "name": name, "created": now, "expires": now + lifetime, "revoked": None}
        with writing_in_turn(self._engine) as connection:
            _check_token_limit(connection, user, now)
            _insert_token(connection, row | {"sha256": hash_token(token)})
        return row | {"token": token}

    def create_session(self, user: str, now: datetime, lifetime: timedelta) -> str:
        """Record an OIDC sign-in, and return the id of its session."""
        token_id = secrets.token_hex(6)
        row = {"id": token_id, "user": user, "name": "OIDC session", "created": now, "expires": now + lifetime}
        with writing_in_turn(self._engine) as connection:
            connection.execute(sa.update(users).where(users.c.name == user).values(signed_in=now))
            _insert_token(connection, row)
        return token_id

    def end_session(self, token_id: str) -> None:
        """Delete an OIDC session. A personal token is left unchanged."""
        with writing_in_turn(self._engine) as connection:
            connection.execute(sa.delete(tokens).where(tokens.c.id == token_id, tokens.c.sha256.is_(None)))

    def find_grants(self, ids: Sequence[str]) -> dict[str, TokenGrant]:
        """Return the grants by token id, except those of revoked tokens and disabled users."""
        grants: dict[str, TokenGrant] = {}
        with autocommit(self._engine) as connection:
            for row in connection.execute(GRANTS, {"ids": ids}):
                if row.id not in grants:
                    sign_in = LastSignIn(row.subject, row.signed_in, row.period)
                    grants[row.id] = TokenGrant(row.user, row.is_operator, {}, row.expires, row.sha256, sign_in)
                if row.team is not None:
                    grants[row.id].teams[row.team] = row.role
        return grants

    def list_tokens(self, user: str | None) -> list[dict[str, Any]]:
        """Return the tokens of one user, or of all users, oldest first."""
        return self._read_rows(sa.select(*LISTED).where(_belongs_to(user)).order_by(tokens.c.created, tokens.c.id))

    def revoke(self, token_id: str, user: str | None, now: datetime) -> dict[str, Any]:
        """Revoke a token of one user, or of any user (idempotent). Raises NotFound."""
        revoked = sa.func.coalesce(tokens.c.revoked, sa.literal(now, tokens.c.revoked.type))
        update = sa.update(tokens).where(tokens.c.id == token_id, _belongs_to(user)).values(revoked=revoked)
        with writing_in_turn(self._engine) as connection:
            row = connection.execute(update.returning(*LISTED)).mappings().one_or_none()
        if row is None:
            raise NotFound(Reason.of("token_not_found"))
        return dict(row)


def lock_user(connection: Connection, name: str) -> None:
    """Lock a user's row until the transaction ends. Raises NotFound."""
    if connection.scalar(sa.select(users.c.name).where(users.c.name == name).with_for_update()) is None:
        raise NotFound(Reason.of("user_not_found", user=name))


def hash_token(token: str) -> str:
    """Return the form in which a token is stored."""
    return hashlib.sha256(token.encode()).hexdigest()


def _belongs_to(user: str | None) -> sa.ColumnElement[bool]:
    return sa.true() if user is None else tokens.c.user == user


def _check_token_limit(connection: Connection, user: str, now: datetime) -> None:
    lock_user(connection, user)  # serializes a user's concurrent requests
    is_active = tokens.c.revoked.is_(None) & tokens.c.sha256.is_not(None) & (tokens.c.expires > now)
    count = connection.execute(sa.select(sa.func.count()).where(tokens.c.user == user, is_active)).scalar_one()
    if count >= MAX_ACTIVE_TOKENS:
        raise Conflict(Reason.of("token_limit", user=user, most=MAX_ACTIVE_TOKENS))


def _insert_token(connection: Connection, row: dict[str, Any]) -> None:
    """Insert a token, and delete the user's expired sessions and long-ended tokens."""
    is_old = sa.func.coalesce(tokens.c.revoked, tokens.c.expires) < row["created"] - ENDED_RETENTION
    is_expired_session = tokens.c.sha256.is_(None) & (tokens.c.expires <= row["created"])
    connection.execute(sa.delete(tokens).where(tokens.c.user == row["user"], is_old | is_expired_session))
    connection.execute(sa.insert(tokens).values(row))
