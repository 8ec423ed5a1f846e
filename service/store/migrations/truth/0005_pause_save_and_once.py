"""Schema migration: add pause, on-demand checkpoints, idempotency keys and web UI sign-in links."""

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("jobs", sa.Column("desired_paused", sa.Boolean(), server_default=sa.false(), nullable=False))
    op.add_column("jobs", sa.Column("desired_save", sa.Integer(), nullable=True))
    op.add_column("jobs", sa.Column("idempotency_key", sa.String(length=255), nullable=True))
    op.create_index("ix_jobs_idempotency_key", "jobs", ["idempotency_key"], unique=True)
    op.add_column("ranks", sa.Column("shard_seconds", sa.Double(), server_default="0", nullable=False))
    op.create_table(
        "links",
        sa.Column("nonce", sa.String(length=32), nullable=False),
        sa.Column("used", sa.DateTime(timezone=True), nullable=False),
        sa.PrimaryKeyConstraint("nonce"),
    )
    op.add_column("lease", sa.Column("until", sa.DateTime(timezone=True), nullable=True))
