"""Schema of the metrics and logs ("bulk") database. It can grow large, and job state does not depend on it."""

import sqlalchemy as sa
from sqlalchemy import Column, Index, MetaData, Table

from service.store.utc import Utc

bulk_metadata = MetaData()

points = Table(
    "points",
    bulk_metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("name", sa.String(120), primary_key=True),
    Column("step", sa.Integer, primary_key=True, autoincrement=False),
    Column("value", sa.Double),  # NULL is NaN, which SQLite cannot hold
    Column("generation", sa.Integer, nullable=False),
    Column("at", Utc),  # when the point was stored; NULL for points of v0.1.0
)

blocks = Table(
    "blocks",
    bulk_metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("name", sa.String(120), primary_key=True),
    Column("number", sa.Integer, primary_key=True, autoincrement=False),  # step // BLOCK
    Column("first", sa.Integer, nullable=False),
    Column("last", sa.Integer, nullable=False),
    Column("least", sa.Double),
    Column("most", sa.Double),
    Column("total", sa.Double),
    Column("valued", sa.Integer, nullable=False),
    Column("count", sa.Integer, nullable=False),
    Column("at", Utc),  # of a packed block's last point
    Column("packed", sa.LargeBinary),  # the points (points.py); NULL while they are rows of `points`
)

fingerprints = Table(
    "fingerprints",
    bulk_metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("step", sa.Integer, primary_key=True, autoincrement=False),
    Column("generation", sa.Integer, nullable=False),
    Column("gradients", sa.BigInteger, nullable=False),
    Column("has_roster", sa.Boolean, nullable=False),
    Column("text", sa.Text, nullable=False),  # workers/common/wire/fingerprints.py
)

pending_fingerprints = Table(
    "pending_fingerprints",
    bulk_metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("step", sa.Integer, primary_key=True, autoincrement=False),
    Column("generation", sa.Integer, nullable=False),
    Column("text", sa.Text, nullable=False),  # with the details, until they are in the job's storage
)

lines = Table(
    "lines",
    bulk_metadata,
    Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True, autoincrement=True),
    Column("job", sa.String(40), nullable=False),
    Column("host", sa.Integer, nullable=False),
    Column("number", sa.BigInteger, nullable=False),  # the record's number on its host: a repeated line is stored once
    Column("generation", sa.Integer, nullable=False),
    Column("step", sa.Integer, nullable=False),
    Column("at", Utc, nullable=False),
    Column("text", sa.Text, nullable=False),
    sa.UniqueConstraint("job", "host", "number", name="uq_lines_number"),
    sqlite_autoincrement=True,  # never reuse an id: readers ask for the lines after the last id they have seen
)
Index("ix_lines_job", lines.c.job, lines.c.id)

capacity_changes = Table(
    "capacity_changes",
    bulk_metadata,
    Column("at", sa.Double, primary_key=True, autoincrement=False),  # Unix seconds, as in usage_records
    Column("total", sa.JSON, nullable=False),  # by Ray resource name
)

BULK_JOB_TABLES = tuple(table for table in bulk_metadata.sorted_tables if "job" in table.c)
