"""Tables of deleted jobs, retention rules, unused inputs and storage use."""

import sqlalchemy as sa
from sqlalchemy import CheckConstraint, Column, ForeignKeyConstraint, Index, Table

from service.store.tables.core import metadata
from service.store.utc import Utc

# A tombstone is committed with the deletion of a job's rows. Housekeeping then removes the job's files and metrics.
tombstones = Table(
    "tombstones",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("name", sa.String(63), nullable=False),
    Column("deleted", Utc, nullable=False),
    Column("idempotency_key", sa.String(255)),
    Column("hosts", sa.JSON, nullable=False),  # [number, node] pairs, for terminating orphaned hosts
    Column("is_visited", sa.Boolean, nullable=False, server_default=sa.false()),
)
Index("ix_tombstones_idempotency_key", tombstones.c.idempotency_key)

housekeeping = Table(
    "housekeeping",
    metadata,
    Column("id", sa.Integer, primary_key=True, autoincrement=False),
    Column("default_rule", sa.JSON(none_as_null=True)),
    Column("last_run", Utc),
    Column("gaps", sa.JSON, nullable=False, server_default="[]"),  # [start, end] pairs in ISO 8601
    CheckConstraint("id = 1", name="one_row"),
)

retention_rules = Table(
    "retention_rules",
    metadata,
    Column("team", sa.String(63), primary_key=True),
    Column("rule", sa.JSON, nullable=False),
    ForeignKeyConstraint(["team"], ["teams.name"], ondelete="CASCADE"),
)

pruned_jobs = Table(
    "pruned_jobs",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
)

# A row is the mark of an unused input, or the lease of its deletion. See service/store/inputs.py.
unused_inputs = Table(
    "unused_inputs",
    metadata,
    Column("digest", sa.String(64), primary_key=True),
    Column("since", Utc, nullable=False),
)

job_storage = Table(
    "job_storage",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("version", sa.String(80), nullable=False),
    Column("sizes", sa.JSON, nullable=False),
    ForeignKeyConstraint(["job"], ["jobs.id"]),
)

team_storage = Table(
    "team_storage",
    metadata,
    Column("team", sa.String(63), primary_key=True),
    Column("bytes", sa.BigInteger, nullable=False),
    ForeignKeyConstraint(["team"], ["teams.name"], ondelete="CASCADE"),
)
