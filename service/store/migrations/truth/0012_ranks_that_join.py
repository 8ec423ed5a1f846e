"""Schema migration: allow status rows for joining ranks, which have no rank number or micro-batches yet."""

import sqlalchemy as sa
from alembic import op

revision = "0012"
down_revision = "0011"
branch_labels = None
depends_on = None


def upgrade() -> None:
    with op.batch_alter_table("ranks") as table:
        for name in ("rank", "first_shard", "end_shard"):
            table.alter_column(name, existing_type=sa.Integer(), nullable=True)
