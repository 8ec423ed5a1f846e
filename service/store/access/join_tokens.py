"""The repository of join tokens, with which nodes fetch their configuration.

A token is `msj_ID_SECRET`, and only its SHA-256 is stored. It admits any number of nodes until it expires.
"""

import hmac
import re
import secrets
from datetime import datetime, timedelta
from typing import Any

import sqlalchemy as sa

from service.errors import NotFound
from service.store.access.tokens import ENDED_RETENTION, TOKEN_ID, hash_token
from service.store.engine import autocommit, writing_in_turn
from service.store.repository import Repository
from service.store.tables.identity import join_tokens
from workers.common.messages.reason import Reason

JOIN_TOKEN = re.compile(rf"msj_(?P<id>{TOKEN_ID})_[0-9a-f]{{64}}")
LISTED = [column for column in join_tokens.c if column.name != "sha256"]


class JoinTokenStore(Repository):
    """Issues, looks up and revokes join tokens."""

    def create(self, name: str, user: str, now: datetime, lifetime: timedelta) -> dict[str, Any]:
        """Create a token and return its row with the `token` itself. Tokens that ended long ago are deleted."""
        token_id = secrets.token_hex(6)
        token = f"msj_{token_id}_{secrets.token_hex(32)}"
        row = {"id": token_id, "name": name, "created_by": user, "created": now, "expires": now + lifetime}
        is_old = sa.func.coalesce(join_tokens.c.revoked, join_tokens.c.expires) < now - ENDED_RETENTION
        with writing_in_turn(self._engine) as connection:
            connection.execute(sa.delete(join_tokens).where(is_old))
            connection.execute(sa.insert(join_tokens).values(row | {"sha256": hash_token(token)}))
        return row | {"revoked": None, "token": token}

    def find(self, token: str) -> dict[str, Any] | None:
        """Return the row of a token, even if it has expired or was revoked, or None if the token is unknown."""
        if (parts := JOIN_TOKEN.fullmatch(token)) is None:
            return None
        with autocommit(self._engine) as connection:
            row = connection.execute(sa.select(join_tokens).where(join_tokens.c.id == parts["id"])).mappings().first()
        if row is None or not hmac.compare_digest(row["sha256"], hash_token(token)):
            return None
        return {column.name: row[column.name] for column in LISTED}

    def list_tokens(self) -> list[dict[str, Any]]:
        """Return all tokens, oldest first."""
        return self._read_rows(sa.select(*LISTED).order_by(join_tokens.c.created, join_tokens.c.id))

    def revoke(self, token_id: str, now: datetime) -> dict[str, Any]:
        """Revoke a token (idempotent). Raises NotFound."""
        revoked = sa.func.coalesce(join_tokens.c.revoked, sa.literal(now, join_tokens.c.revoked.type))
        update = sa.update(join_tokens).where(join_tokens.c.id == token_id).values(revoked=revoked)
        with writing_in_turn(self._engine) as connection:
            row = connection.execute(update.returning(*LISTED)).mappings().one_or_none()
        if row is None:
            raise NotFound(Reason.of("join_token_not_found"))
        return dict(row)
