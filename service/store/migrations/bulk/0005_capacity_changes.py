"""Schema migration: add the history of the cluster's capacity."""

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_table(
        "capacity_changes",
        sa.Column("at", sa.Double(), autoincrement=False, nullable=False),
        sa.Column("total", sa.JSON(), nullable=False),
        sa.PrimaryKeyConstraint("at"),
    )
