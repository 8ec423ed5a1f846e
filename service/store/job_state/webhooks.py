"""The repository of webhooks and the operator's URL allowlist. Deliveries are sent through webhook_outbox.py."""

import secrets
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection
from sqlalchemy.dialects import postgresql, sqlite

from service.errors import Conflict, NotFound
from service.store.engine import reading, writing
from service.store.job_state.webhook_outbox import IS_PENDING, build_delivery
from service.store.repository import Repository
from service.store.tables import teams
from service.store.tables.webhooks import allowlist, deliveries, webhooks
from workers.common.messages.reason import Json, Reason

MAX_WEBHOOKS_PER_TEAM = 20
INTERNAL_COLUMNS = ("number", "payload", "reason_parts")
DELIVERIES = sa.select(*(column for column in deliveries.c if column.name not in INTERNAL_COLUMNS))


@dataclass(frozen=True, slots=True)
class Webhook:
    """A team's subscription to the end of its jobs and sweeps."""

    id: str
    team: str
    ciphertext: bytes = field(repr=False)
    events: Sequence[str]
    created: datetime
    created_by: str
    format: str = "standard"
    language: str = "en"
    is_disabled: bool = False


class WebhookStore(Repository):
    """Reads and writes webhooks and the allowlist, and lists deliveries."""

    def allow(self, prefix: str, now: datetime) -> None:
        """Add a normalized URL prefix to the allowlist. Idempotent."""
        insert = sqlite.insert(allowlist) if self._engine.dialect.name == "sqlite" else postgresql.insert(allowlist)
        with writing(self._engine) as connection:
            connection.execute(insert.values(prefix=prefix, created=now).on_conflict_do_nothing())

    def disallow(self, prefix: str) -> None:
        """Remove a normalized URL prefix from the allowlist. Raises NotFound if it is not an entry."""
        with writing(self._engine) as connection:
            if not connection.execute(sa.delete(allowlist).where(allowlist.c.prefix == prefix)).rowcount:
                raise NotFound(Reason.of("webhook_prefix_not_found", value=prefix))

    def list_allowed(self) -> list[Json]:
        """Return the allowlist's entries, sorted by prefix."""
        return self._read_rows(allowlist.select().order_by(allowlist.c.prefix))

    def add(self, webhook: Webhook) -> None:
        """Store a webhook. Raises NotFound for an unknown team, and Conflict if the team has too many."""
        with writing(self._engine) as connection:
            _require_team(connection, webhook.team, lock=True)
            count = connection.scalar(sa.select(sa.func.count()).where(webhooks.c.team == webhook.team)) or 0
            if count >= MAX_WEBHOOKS_PER_TEAM:
                raise Conflict(Reason.of("webhook_limit", team=webhook.team, count=count))
            connection.execute(sa.insert(webhooks).values(asdict(webhook)))

    def list_webhooks(self, team: str) -> list[Webhook]:
        """Return a team's webhooks, oldest first. Raises NotFound for an unknown team."""
        wanted = sa.select(webhooks).where(webhooks.c.team == team).order_by(webhooks.c.created, webhooks.c.id)
        with reading(self._engine) as connection:
            _require_team(connection, team)
            return [Webhook(**row) for row in connection.execute(wanted).mappings()]

    def remove(self, team: str, webhook: str) -> None:
        """Delete a webhook and its deliveries. Raises NotFound if the team has no such webhook."""
        with writing(self._engine) as connection:
            _require_webhook(connection, team, webhook, lock=True)
            connection.execute(sa.delete(webhooks).where(webhooks.c.id == webhook))

    def enqueue_test(self, team: str, webhook: str, now: datetime) -> Json:
        """Queue a test event unless one is pending, and return its delivery."""
        pending = DELIVERIES.where(deliveries.c.webhook == webhook, deliveries.c.job.is_(None), IS_PENDING)
        with writing(self._engine) as connection:
            _require_webhook(connection, team, webhook, lock=True)
            if row := connection.execute(pending).mappings().first():
                return dict(row)
            values = build_delivery("webhook.test", {"webhook": webhook, "team": team}, now)
            insert = sa.insert(deliveries).values(id=f"msg_{secrets.token_hex(10)}", webhook=webhook, **values)
            connection.execute(insert)
            return dict(connection.execute(pending).mappings().one())

    def list_deliveries(self, team: str, webhook: str | None, limit: int) -> list[Json]:
        """Return the deliveries of a team or of one of its webhooks, newest first."""
        wanted = DELIVERIES.join(webhooks).where(webhooks.c.team == team)
        with reading(self._engine) as connection:
            _require_team(connection, team)
            if webhook is not None:
                _require_webhook(connection, team, webhook)
                wanted = wanted.where(deliveries.c.webhook == webhook)
            rows = connection.execute(wanted.order_by(deliveries.c.number.desc()).limit(limit))
            return [dict(row) for row in rows.mappings()]


def _require_team(connection: Connection, team: str, *, lock: bool = False) -> None:
    if not _exists(connection, sa.select(teams.c.name).where(teams.c.name == team), lock=lock):
        raise NotFound(
            Reason.of("team_not_found", team=team).with_text(
                f"team {team!r} does not exist; `muster team list` lists the teams"
            )
        )


def _require_webhook(connection: Connection, team: str, webhook: str, *, lock: bool = False) -> None:
    wanted = sa.select(webhooks.c.id).where(webhooks.c.team == team, webhooks.c.id == webhook)
    if not _exists(connection, wanted, lock=lock):
        raise NotFound(Reason.of("webhook_not_found", team=team, webhook=webhook))


def _exists(connection: Connection, wanted: sa.Select[Any], *, lock: bool) -> bool:
    """Return whether the query finds a row. The lock excludes other writers, but not foreign key checks."""
    return connection.scalar(wanted.with_for_update(key_share=True) if lock else wanted) is not None
