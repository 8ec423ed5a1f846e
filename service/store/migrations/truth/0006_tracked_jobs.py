"""Schema migration: add metrics export status, and an index for active jobs."""

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("jobs", sa.Column("is_tracked", sa.Boolean(), nullable=True))
    op.create_index("ix_jobs_is_tracked", "jobs", ["is_tracked"])
    op.create_index("ix_jobs_phase", "jobs", ["phase"])
