"""Tables of hyperparameter sweeps."""

import sqlalchemy as sa
from sqlalchemy import Column, ForeignKeyConstraint, Index, Table

from service.store.tables.core import metadata
from service.store.utc import Utc

sweeps = Table(
    "sweeps",
    metadata,
    Column("id", sa.String(40), primary_key=True),
    Column("name", sa.String(63), nullable=False),
    Column("owner", sa.String(255), nullable=False),
    Column("team", sa.String(63), nullable=False),
    Column("created", Utc, nullable=False),
    Column("options", sa.JSON, nullable=False),
    Column("desired", sa.String(8), nullable=False),
    Column("outcome", sa.String(12), nullable=False),  # empty until all of its jobs have ended
    ForeignKeyConstraint(["team"], ["teams.name"], ondelete="CASCADE"),
)

# A trial's scores outlive its job.
trials = Table(
    "trials",
    metadata,
    Column("job", sa.String(40), primary_key=True),
    Column("sweep", sa.String(40), nullable=False),
    Column("number", sa.Integer, nullable=False),
    Column("repetition", sa.Integer, nullable=False),
    Column("settings", sa.JSON, nullable=False),
    Column("scores", sa.JSON, nullable=False),
    Column("held_divisor", sa.Integer),  # the latest rung at which the job's ranks have waited
    Column("held_step", sa.Integer),
    Column("cause", sa.Text, nullable=False, server_default=""),  # why it has no score, or why the sweep stopped it
    Column("cause_parts", sa.JSON(none_as_null=True)),
    Column("has_fit", sa.Boolean),  # see service/control/trial_fit.py
    Column("fit_class", sa.String(64), nullable=False, server_default=""),
    ForeignKeyConstraint(["sweep"], ["sweeps.id"], ondelete="CASCADE"),
)
Index("ix_trials_sweep", trials.c.sweep)
