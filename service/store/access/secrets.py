"""The repository of team secrets. Values are encrypted at rest, and only `attach` returns them."""

from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import msgspec
import sqlalchemy as sa
from sqlalchemy import Connection, Engine, Row

from service.control.state.job import Job
from service.errors import Conflict, NotFound, ServiceError, Unsupported
from service.store.access.secret_key import SecretKey, ensure_key, load_key
from service.store.engine import reading, writing
from service.store.resources.teams import TEAM_NAMES, require_team
from service.store.tables.identity import team_secrets
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Work

MAX_TEAM_SECRETS = 200


class NotSecretOwner(ServiceError):
    """Another user set the secret, and the caller is no admin."""


@dataclass(frozen=True, slots=True)
class SecretInfo:
    """A secret without its value. `is_usable` is False if the installation's key does not decrypt it."""

    team: str
    name: str
    updated_by: str
    updated: datetime
    is_usable: bool


class SecretStore:
    """Secrets by team and name."""

    def __init__(self, engine: Engine, home: Path) -> None:
        self._engine = engine
        self._home = home

    def put(self, team: str, name: str, value: str, user: str, now: datetime, *, is_admin: bool) -> SecretInfo:
        """Create or replace a secret. Raises NotFound, NotSecretOwner, or Conflict if the team is at its limit."""
        ciphertext = ensure_key(self._home).encrypt(value, label_secret(team, name))
        with writing(self._engine) as connection:
            _remove(connection, team, name, user, is_admin=is_admin)
            count = connection.execute(sa.select(sa.func.count()).where(team_secrets.c.team == team)).scalar_one()
            if count >= MAX_TEAM_SECRETS:
                raise Conflict(Reason.of("secret_limit", team=team, count=count))
            row = {"team": team, "name": name, "ciphertext": ciphertext, "updated_by": user, "updated": now}
            connection.execute(team_secrets.insert().values(row))
        return SecretInfo(team, name, user, now, is_usable=True)

    def delete(self, team: str, name: str, user: str, *, is_admin: bool) -> None:
        """Delete a secret. Raises NotFound or NotSecretOwner."""
        with writing(self._engine) as connection:
            if not _remove(connection, team, name, user, is_admin=is_admin):
                raise NotFound(Reason.of("secret_not_found", team=team, name=name))

    def describe(self, team: str) -> list[SecretInfo]:
        """Return a team's secrets, ordered by name. Raises NotFound."""
        with reading(self._engine) as connection:
            require_team(connection, team)
            rows = _select_rows(connection, team)
        key = load_key(self._home)
        return [
            SecretInfo(team, name, row.updated_by, row.updated, _decrypt(key, row) is not None)
            for name, row in sorted(rows.items())
        ]

    def attach(self, work: Work, job: Job) -> Work:
        """Return a new host's configuration with the values of the job's secrets.

        The host reports an unavailable secret as its rank's failure. Raising here would only repeat the launch.
        """
        names = job.spec.secrets
        if not names:
            return work
        with reading(self._engine) as connection:
            rows = _select_rows(connection, job.team)
        try:
            key = load_key(self._home)
        except Unsupported:
            return msgspec.structs.replace(work, secret_errors=dict.fromkeys(names, Code.SECRET_KEY_UNREADABLE.value))
        values = {name: value for name in names if name in rows and (value := _decrypt(key, rows[name])) is not None}
        unavailable = [name for name in names if name not in values]
        errors = {name: "secret_undecryptable" if name in rows else "secret_missing" for name in unavailable}
        return msgspec.structs.replace(work, secrets={} if errors else values, secret_errors=errors)


def label_secret(team: str, name: str) -> str:
    """Return the label to which the ciphertext of a secret is bound."""
    return f"{team}\0{name}"


def _decrypt(key: SecretKey | None, row: Row[Any]) -> str | None:
    return None if key is None else key.decrypt(row.ciphertext, label_secret(row.team, row.name))


def _select_rows(connection: Connection, team: str) -> dict[str, Row[Any]]:
    return {row.name: row for row in connection.execute(sa.select(team_secrets).where(team_secrets.c.team == team))}


def _remove(connection: Connection, team: str, name: str, user: str, *, is_admin: bool) -> bool:
    """Delete a secret and return whether it existed. The lock on the team's row serializes its writers."""
    require_team(connection, team, TEAM_NAMES.with_for_update())
    is_match = (team_secrets.c.team == team) & (team_secrets.c.name == name)
    owner = connection.scalar(sa.select(team_secrets.c.updated_by).where(is_match))
    if owner not in (None, user) and not is_admin:
        raise NotSecretOwner(Reason.of("secret_owner_required", user=owner, name=name))
    connection.execute(team_secrets.delete().where(is_match))
    return owner is not None
