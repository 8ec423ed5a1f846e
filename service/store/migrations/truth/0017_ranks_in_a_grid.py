"""Schema migration: record whether a generation uses hierarchical all-reduce."""

import sqlalchemy as sa
from alembic import op

revision = "0017"
down_revision = "0016"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("generations", sa.Column("is_grid", sa.Boolean, nullable=False, server_default=sa.false()))
