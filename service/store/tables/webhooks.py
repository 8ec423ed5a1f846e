"""Tables of webhooks, the operator's URL allowlist and the delivery outbox."""

import sqlalchemy as sa
from sqlalchemy import CheckConstraint, Column, ForeignKeyConstraint, Index, Table

from service.store.tables.core import metadata
from service.store.utc import Utc

allowlist = Table(
    "webhook_allowlist",
    metadata,
    Column("prefix", sa.String(2000), primary_key=True),
    Column("created", Utc, nullable=False),
)

webhooks = Table(
    "webhooks",
    metadata,
    Column("id", sa.String(40), primary_key=True),
    Column("team", sa.String(63), nullable=False),
    Column("ciphertext", sa.LargeBinary, nullable=False),  # the signing secret, and the URL, which may contain a token
    Column("events", sa.JSON, nullable=False),
    Column("created", Utc, nullable=False),
    Column("created_by", sa.String(255), nullable=False),
    Column("format", sa.String(16), nullable=False, server_default="standard"),
    Column("language", sa.String(8), nullable=False, server_default="en"),
    Column("is_disabled", sa.Boolean, nullable=False, server_default=sa.false()),  # by an HTTP 410
    ForeignKeyConstraint(["team"], ["teams.name"], ondelete="CASCADE"),
)
Index("ix_webhooks_team", webhooks.c.team)

deliveries = Table(
    "webhook_deliveries",
    metadata,
    Column("number", sa.Integer, primary_key=True, autoincrement=True),  # orders rows independently of clocks
    Column("id", sa.String(40), nullable=False),
    Column("webhook", sa.String(40), nullable=False),
    Column("job", sa.String(40)),  # or a sweep; NULL for a test; no foreign key, since a delivery outlives both
    Column("type", sa.String(32), nullable=False),
    Column("payload", sa.Text, nullable=False),
    Column("created", Utc, nullable=False),
    Column("state", sa.String(10), nullable=False, server_default="pending"),
    Column("attempts", sa.Integer, nullable=False, server_default="0"),
    Column("last_attempt", Utc),
    Column("next_attempt", Utc),  # NULL while pending: due immediately
    Column("outcome", sa.Text, nullable=False, server_default=""),
    Column("outcome_parts", sa.JSON(none_as_null=True)),
    Column("reason_parts", sa.JSON(none_as_null=True)),  # the code of the job's status message, for translation
    ForeignKeyConstraint(["webhook"], ["webhooks.id"], ondelete="CASCADE"),
    CheckConstraint("state IN ('pending', 'delivered', 'failed')", name="state_known"),
)
Index("ix_webhook_deliveries_id", deliveries.c.id, unique=True)
Index("ix_webhook_deliveries_state", deliveries.c.state)
Index("ix_webhook_deliveries_webhook", deliveries.c.webhook, deliveries.c.state)
