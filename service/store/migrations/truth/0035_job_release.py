"""Schema migration: add the release of a job's ranks."""

import sqlalchemy as sa
from alembic import op

revision = "0035"
down_revision = "0034"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply the migration."""
    op.add_column("jobs", sa.Column("rank_release", sa.String(64), nullable=False, server_default=""))
