"""Schema migration: add standby ranks for layout changes."""

import sqlalchemy as sa
from alembic import op

revision = "0016"
down_revision = "0015"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("hosts", sa.Column("next_layout", sa.JSON(none_as_null=True)))
    op.add_column("hosts", sa.Column("next_seat", sa.Integer))
    op.add_column("hosts", sa.Column("next_since", sa.DateTime(timezone=True)))
    op.add_column("hosts", sa.Column("is_ahead", sa.Boolean, nullable=False, server_default=sa.false()))
