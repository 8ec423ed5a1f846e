"""Schema migration: add each host's rank index within its replica. Existing jobs have one rank per replica."""

import sqlalchemy as sa
from alembic import op

revision = "0013"
down_revision = "0012"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("hosts", sa.Column("seat", sa.Integer(), nullable=False, server_default="0"))
