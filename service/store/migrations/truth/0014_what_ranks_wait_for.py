"""Schema migration: add all-reduce time, pipeline bubble and memory use to the rank status."""

import sqlalchemy as sa
from alembic import op

revision = "0014"
down_revision = "0013"
branch_labels = None
depends_on = None


def upgrade() -> None:
    for name in ("reduce_share", "bubble_share"):
        op.add_column("ranks", sa.Column(name, sa.Double(), nullable=False, server_default="0"))
    op.add_column("ranks", sa.Column("memory", sa.BigInteger(), nullable=False, server_default="0"))
