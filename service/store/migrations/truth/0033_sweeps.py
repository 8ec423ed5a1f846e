"""Schema migration: add sweeps, their trials, and the rung at which a job waits."""

import sqlalchemy as sa
from alembic import op

from service.store.utc import Utc

revision = "0033"
down_revision = "0032"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply the migration."""
    op.create_table(
        "sweeps",
        sa.Column("id", sa.String(40), primary_key=True),
        sa.Column("name", sa.String(63), nullable=False),
        sa.Column("owner", sa.String(255), nullable=False),
        sa.Column("team", sa.String(63), nullable=False),
        sa.Column("created", Utc, nullable=False),
        sa.Column("options", sa.JSON, nullable=False),
        sa.Column("desired", sa.String(8), nullable=False),
        sa.Column("outcome", sa.String(12), nullable=False),
        sa.ForeignKeyConstraint(["team"], ["teams.name"], ondelete="CASCADE"),
    )
    op.create_table(
        "trials",
        sa.Column("job", sa.String(40), primary_key=True),
        sa.Column("sweep", sa.String(40), nullable=False),
        sa.Column("number", sa.Integer, nullable=False),
        sa.Column("repetition", sa.Integer, nullable=False),
        sa.Column("settings", sa.JSON, nullable=False),
        sa.Column("scores", sa.JSON, nullable=False),
        sa.Column("held_divisor", sa.Integer),
        sa.Column("held_step", sa.Integer),
        sa.ForeignKeyConstraint(["sweep"], ["sweeps.id"], ondelete="CASCADE"),
    )
    op.create_index("ix_trials_sweep", "trials", ["sweep"])
    op.add_column("jobs", sa.Column("desired_divisor", sa.Integer, nullable=False, server_default="1"))
