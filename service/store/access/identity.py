"""The repository of users, team memberships and the OIDC configuration."""

from collections.abc import Iterable, Mapping
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection, Engine

from service.errors import Conflict, NotFound
from service.store.access.join_tokens import JoinTokenStore
from service.store.access.tokens import SIGN_IN_PERIOD, TeamRole, TokenStore, lock_user
from service.store.engine import autocommit, reading, reporting_conflict, writing_in_turn
from service.store.resources.teams import TEAM_NAMES, require_team
from service.store.tables import teams
from service.store.tables.identity import memberships, oidc, users
from workers.common.messages.reason import Json, Reason

# The user names of the shared tokens.
SHARED_USER = "user"
SHARED_OPERATOR = "operator"


class IdentityStore:
    """Reads and writes users and team memberships. Users are never deleted, so that a name keeps one meaning."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.tokens = TokenStore(engine)
        self.join_tokens = JoinTokenStore(engine)

    def add_user(self, name: str, **fields: Any) -> Json:
        """Create a user. Raises Conflict if the name or the OIDC subject is taken."""
        with reporting_conflict(Reason.of("user_name_or_subject_taken")), writing_in_turn(self._engine) as connection:
            if _has_user(connection, name):
                raise Conflict(Reason.of("user_exists", user=name))
            connection.execute(sa.insert(users).values(name=name, **fields))
            return _load_users(connection, users.c.name == name)[0]

    def update_user(self, name: str, **fields: Any) -> Json:
        """Change a user's fields. Raises NotFound, or Conflict if the OIDC subject is taken."""
        with reporting_conflict(Reason.of("user_subject_taken")), writing_in_turn(self._engine) as connection:
            lock_user(connection, name)
            (user,) = _load_users(connection, users.c.name == name)
            if any(fields.get(column, user[column]) != user[column] for column in ("issuer", "subject")):
                fields["signed_in"] = None  # that was another account's sign-in
            if fields:
                connection.execute(sa.update(users).where(users.c.name == name).values(**fields))
            return _load_users(connection, users.c.name == name)[0]

    def list_users(self) -> list[Json]:
        """Return all users with their teams, by name."""
        with reading(self._engine) as connection:
            return _load_users(connection, sa.true())

    def is_disabled(self, name: str) -> bool:
        """Return whether a user is disabled."""
        with autocommit(self._engine) as connection:
            return bool(connection.scalar(sa.select(users.c.is_disabled).where(users.c.name == name)))

    def has_team(self, team: str) -> bool:
        """Return whether a team exists."""
        with autocommit(self._engine) as connection:
            return connection.scalar(sa.select(teams.c.name).where(teams.c.name == team)) is not None

    def list_members(self, team: str) -> list[Json]:
        """Return a team's members, by name. Raises NotFound for an unknown team."""
        query = sa.select(memberships).where(memberships.c.team == team).order_by(memberships.c.user)
        with reading(self._engine) as connection:
            require_team(connection, team)
            return [dict(row) for row in connection.execute(query).mappings()]

    def set_member(self, team: str, user: str, role: TeamRole) -> Json:
        """Add a member or change the role. Raises NotFound for an unknown team or user."""
        row = {"team": team, "user": user, "role": role, "is_from_oidc": False}
        with writing_in_turn(self._engine) as connection:
            require_team(connection, team, TEAM_NAMES.with_for_update(read=True))
            lock_user(connection, user)
            connection.execute(sa.delete(memberships).where(memberships.c.team == team, memberships.c.user == user))
            connection.execute(sa.insert(memberships).values(row))
        return row

    def change_role(self, team: str, user: str, role: TeamRole) -> Json:
        """Change a member's role. A membership from OIDC still follows the user's groups. Raises NotFound."""
        update = sa.update(memberships).where(memberships.c.team == team, memberships.c.user == user).values(role=role)
        with writing_in_turn(self._engine) as connection:
            row = connection.execute(update.returning(memberships)).mappings().one_or_none()
        if row is None:
            raise NotFound(Reason.of("team_member_not_found", team=team, user=user))
        return dict(row)

    def remove_member(self, team: str, user: str) -> Json:
        """Remove a member and return the former membership. Raises NotFound if there is none."""
        delete = sa.delete(memberships).where(memberships.c.team == team, memberships.c.user == user)
        with writing_in_turn(self._engine) as connection:
            row = connection.execute(delete.returning(memberships)).mappings().one_or_none()
        if row is None:
            raise NotFound(Reason.of("team_member_not_found", team=team, user=user))
        return dict(row)

    def sign_in_subject(
        self, issuer: str, subject: str, names: Iterable[str], roles: Mapping[str, TeamRole]
    ) -> Json | None:
        """Return the user with this OIDC identity, after replacing the memberships that came from OIDC with `roles`.

        An unknown identity becomes a user with the first free name in `names`. Returns None if there is none.
        """
        is_subject = (users.c.issuer == issuer) & (users.c.subject == subject)
        with reporting_conflict(Reason.of("user_changed")), writing_in_turn(self._engine) as connection:
            name = connection.scalar(sa.select(users.c.name).where(is_subject).with_for_update())
            if name is None:
                name = next((name for name in names if not _has_user(connection, name)), None)
                if name is None:
                    return None
                connection.execute(sa.insert(users).values(name=name, issuer=issuer, subject=subject))
            _sync_memberships(connection, name, roles)
            return _load_users(connection, is_subject)[0]

    def load_oidc(self) -> Json | None:
        """Return the OIDC configuration, or None if OIDC is off."""
        with autocommit(self._engine) as connection:
            config: Json | None = connection.scalar(sa.select(oidc.c.config))
        return config

    def save_oidc(self, config: Json | None) -> None:
        """Replace the OIDC configuration. None turns OIDC off."""
        with writing_in_turn(self._engine) as connection:
            connection.execute(sa.delete(oidc))
            if config is not None:
                connection.execute(sa.insert(oidc).values(id=1, config=config))


def is_oidc_open(config: Json | None) -> bool:
    """Return whether a stored OIDC configuration creates a user for every account of the provider.

    A configuration from a release without `allow_everyone` counts as allowing everyone.
    """
    return config is not None and bool(config.get("create_users") and config.get("allow_everyone", True))


def describe_open_oidc(config: Json | None) -> str | None:
    """Return a warning if the configuration from `IdentityStore.load_oidc` admits everyone, or else None."""
    if config is None or not is_oidc_open(config):
        return None
    return (
        f"every account of {config['issuer']} can sign in and becomes a user; to restrict this, "
        "run `muster oidc set` again with --allow-group or --allow-domain"
    )


def describe_unlimited_oidc(config: Json | None) -> str | None:
    """Return a warning if the configuration from `IdentityStore.load_oidc` requires no new sign-in, or else None."""
    if config is None or config.get("reauthenticate_after") is not None:
        return None
    return (
        f"users whom {config['issuer']} has removed keep their access until their tokens expire; to limit this, "
        "run `muster oidc set` again with --reauthenticate-after"
    )


def _has_user(connection: Connection, name: str) -> bool:
    return connection.scalar(sa.select(users.c.name).where(users.c.name == name)) is not None


def _load_users(connection: Connection, where: sa.ColumnElement[bool]) -> list[Json]:
    rows = connection.execute(sa.select(users, SIGN_IN_PERIOD).where(where).order_by(users.c.name)).mappings()
    by_name: dict[str, Json] = {row["name"]: dict(row, teams={}) for row in rows}
    for row in connection.execute(sa.select(memberships).join(users).where(where).order_by(memberships.c.team)):
        if row.user in by_name:
            by_name[row.user]["teams"][row.team] = row.role
    return list(by_name.values())


def _sync_memberships(connection: Connection, user: str, roles: Mapping[str, TeamRole]) -> None:
    """Replace the memberships that came from OIDC. Those that an admin set take precedence."""
    connection.execute(sa.delete(memberships).where(memberships.c.user == user, memberships.c.is_from_oidc))
    manual = sa.select(memberships.c.team).where(memberships.c.user == user)
    wanted = sa.select(teams.c.name).where(teams.c.name.in_(list(roles)), teams.c.name.not_in(manual))
    for team in connection.scalars(wanted).all():
        connection.execute(sa.insert(memberships).values(user=user, team=team, role=roles[team], is_from_oidc=True))
