"""Schema migration: add a job's suspicions of nodes, and the fault and the jobs behind a quarantine."""

import sqlalchemy as sa
from alembic import op

revision = "0042"
down_revision = "0041"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply the migration."""
    op.add_column("jobs", sa.Column("suspicions", sa.JSON(), nullable=False, server_default="[]"))
    op.add_column("cordons", sa.Column("fault", sa.String(16), nullable=False, server_default=""))
    op.add_column("cordons", sa.Column("jobs", sa.JSON(), nullable=False, server_default="[]"))
    op.add_column("cordons", sa.Column("owner", sa.String(255), nullable=False, server_default=""))
