"""Schema migration: add the release that is installed on a node."""

import sqlalchemy as sa
from alembic import op

revision = "0043"
down_revision = "0042"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply the migration."""
    op.add_column("nodes", sa.Column("release", sa.String(64), nullable=False, server_default=""))
