"""The rows of a main database that grant access, set limits or keep a job running, read for a comparison.

Tables are read one at a time, because the database that a restore replaces may be damaged or have another schema.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from operator import itemgetter
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from service.control.state.job import OVER
from service.errors import StoreUnavailable
from service.store.engine import open_engine, reading
from service.store.recovery.backup import find_damage
from service.store.tables import metadata

Row = Mapping[str, Any]
COLUMNS = {
    "jobs": "id name team phase desired_run desired_paused",
    "sweeps": "id name desired outcome",
    "tombstones": "job name deleted idempotency_key hosts",
    "teams": "name quota limits weight max_priority",
    "users": "name is_operator is_disabled issuer subject",
    "memberships": "user team role",
    "tokens": "id user name expires revoked",
    "join_tokens": "id name sha256 created_by created expires revoked",
    "links": "nonce used",
    "oidc": "id config",
    "secrets": "team name ciphertext updated_by updated",
    "webhooks": "id team",
    "webhook_allowlist": "prefix",
    "housekeeping": "id default_rule",
    "retention_rules": "team rule",
    "scheduler": "id policy min_runtime half_life",
    "autoscaling": "id min_workers max_workers",
    "cordons": "id name kind lifted",
    "audit": "id at user action target team status count",
}
"""The columns that are read, by table."""
ADDED_TABLES = ("sweeps",)
"""The tables that the baseline schema (backup.py) lacks."""


@dataclass(frozen=True, slots=True)
class Grants:
    """Rows by table and primary key. A key of several columns is a tuple."""

    tables: Mapping[str, Mapping[Any, Row]]
    problem: str = ""
    """Why rows may be missing."""

    def __getitem__(self, table: str) -> Mapping[Any, Row]:
        return self.tables.get(table, {})


def read_grants(connection: Connection) -> Grants:
    """Read an intact database."""
    return Grants({name: _read_table(connection, name) for name in COLUMNS})


def salvage_grants(url: str) -> Grants:
    """Read the tables of a database that can be read."""
    engine = open_engine(url)
    tables = {}
    errors = []
    if engine.dialect.name == "sqlite":
        if not (path := Path(engine.url.database or "")).exists():
            return Grants({}, "there was no database to compare the backup with")
        if damage := find_damage(path):
            errors.append(damage)
    for name in COLUMNS:
        try:
            with reading(engine) as connection:
                tables[name] = _read_table(connection, name)
        except (sa.exc.SQLAlchemyError, StoreUnavailable, ValueError, TypeError) as error:  # also for garbled values
            cause = error.__cause__ if isinstance(error, StoreUnavailable) else error
            errors.append(str(getattr(cause, "orig", cause)).strip().splitlines()[0])
            if isinstance(cause, sa.exc.OperationalError) and engine.dialect.name != "sqlite":
                break  # each further table would wait for the unreachable server
    engine.dispose()
    extent = "was only partly readable" if tables.keys() - ADDED_TABLES else "was empty or unreadable"
    return Grants(tables, f"the previous database {extent} ({errors[0]})" if errors else "")


def _read_table(connection: Connection, name: str) -> dict[Any, Row]:
    if name in ADDED_TABLES and not sa.inspect(connection).has_table(name):
        return {}
    table = metadata.tables[name]
    key = [column.name for column in table.primary_key]
    rows = connection.execute(sa.select(*(table.c[column] for column in COLUMNS[name].split()))).mappings()
    return {row[key[0]] if len(key) == 1 else tuple(row[column] for column in key): dict(row) for row in rows}


def _name_token(row: Row) -> str:
    return f"{row['id']} ({row['name']}, of {row.get('user') or row['created_by']})"


NAMES: Mapping[str, tuple[str, Callable[[Row], str]]] = {
    "jobs": ("jobs", "{id} ({name})".format_map),
    "sweeps": ("sweeps", "{id} ({name})".format_map),
    "teams": ("teams", itemgetter("name")),
    "users": ("users", itemgetter("name")),
    "memberships": ("memberships", "{user} ({role} of {team})".format_map),
    "tokens": ("tokens and sessions", _name_token),
    "join_tokens": ("join tokens", _name_token),
    "oidc": ("OIDC providers", "{config[issuer]}".format_map),
    "secrets": ("secrets", "{team}/{name}".format_map),
    "webhooks": ("webhooks", "{id} ({team})".format_map),
    "webhook_allowlist": ("allowed webhook URLs", itemgetter("prefix")),
}
"""What a table's rows are called, and the name of one."""


def name_row(table: str, row: Row) -> str:
    """Return a row's name for a report."""
    return NAMES[table][1](row)


def is_active(token: Row, now: datetime) -> bool:
    """Return whether a token is neither revoked nor expired."""
    return token["revoked"] is None and bool(token["expires"] > now)


def is_unfinished(job: Row) -> bool:
    """Return whether a job may train again."""
    return job["phase"] not in OVER and job["desired_run"] != "cancel"


def list_revivable(grants: Grants, now: datetime) -> dict[tuple[str, str], list[str]]:
    """Return the names of everything that may have been withdrawn, by kind and the command that withdraws it."""

    def list_names(table: str, is_wanted: Callable[[Row], bool] = lambda _: True) -> list[str]:
        return [name_row(table, row) for row in grants[table].values() if is_wanted(row)]

    users = [row for row in grants["users"].values() if not row["is_disabled"]]
    rules = [*(["the default"] if grants["housekeeping"][1]["default_rule"] else []), *grants["retention_rules"]]
    found = {
        ("tokens and sessions", "token revoke ID"): list_names("tokens", lambda row: is_active(row, now)),
        ("join tokens", "join-token revoke ID"): list_names("join_tokens", lambda row: is_active(row, now)),
        ("enabled users", "user disable NAME"): [row["name"] + " (operator)" * row["is_operator"] for row in users],
        ("memberships", "team remove-member TEAM USER"): list_names("memberships"),
        ("OIDC providers", "oidc off"): list_names("oidc"),
        ("secrets", "secret delete NAME"): list_names("secrets"),
        ("webhooks", "webhook remove ID"): list_names("webhooks"),
        ("allowed webhook URLs", "webhook disallow PREFIX"): list_names("webhook_allowlist"),
        ("retention rules", "retention clear"): rules,
        ("unfinished jobs", "cancel JOB"): list_names("jobs", is_unfinished),
    }
    return {kind: sorted(names) for kind, names in found.items() if names}
