"""Schema migration: mark the checkpoints that failed verification, and the jobs that wait for missing ones."""

import sqlalchemy as sa
from alembic import op

revision = "0041"
down_revision = "0040"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply the migration."""
    op.add_column("checkpoints", sa.Column("is_damaged", sa.Boolean, nullable=False, server_default=sa.false()))
    op.add_column("jobs", sa.Column("lacks_files", sa.Boolean, nullable=False, server_default=sa.false()))
