"""Tables of the resource usage of past ranks.

They have no foreign keys, because usage outlives jobs, users and teams. Times are Unix seconds, so that both databases
clip and sum intervals with the same SQL.
"""

import sqlalchemy as sa
from sqlalchemy import Column, Index, Table

from service.store.tables.core import metadata

usage_records = Table(
    "usage_records",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("host", sa.Integer, primary_key=True, autoincrement=False),
    Column("resource", sa.Text, primary_key=True),  # Ray resource name
    Column("job_name", sa.String(63), nullable=False),
    Column("team", sa.String(63), nullable=False),
    Column("owner", sa.String(255), nullable=False),
    Column("amount", sa.Double, nullable=False),
    Column("started", sa.Double, nullable=False),
    Column("ended", sa.Double, nullable=False),
)
Index("ix_usage_records_ended", usage_records.c.ended)

# Running aggregates of usage_records, so that fair sharing and Prometheus do not scan the history.
usage_totals = Table(
    "usage_totals",
    metadata,
    Column("team", sa.String(63), primary_key=True),
    Column("owner", sa.String(255), primary_key=True),
    Column("resource", sa.Text, primary_key=True),
    Column("seconds", sa.Double, nullable=False),  # resource-seconds
    Column("mean", sa.Double, nullable=False),  # decayed with scheduler.half_life, as of mean_at
    Column("mean_at", sa.Double, nullable=False),
)

# What deleted jobs contributed to the Prometheus counters, which must not decrease.
deleted_job_totals = Table(
    "deleted_job_totals",
    metadata,
    Column("counter", sa.String(32), primary_key=True),
    Column("value", sa.Double, nullable=False),
)
