"""Schema migration: add node cordons, eviction deadlines and host failure kinds."""

import sqlalchemy as sa
from alembic import op

revision = "0007"
down_revision = "0006"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("hosts", sa.Column("leaves_by", sa.DateTime(timezone=True)))
    op.add_column("hosts", sa.Column("leaves_from", sa.Integer()))
    op.add_column("hosts", sa.Column("fault", sa.String(16), nullable=False, server_default=""))
    op.add_column("hosts", sa.Column("lost_at", sa.DateTime(timezone=True)))
    op.add_column("jobs", sa.Column("trouble", sa.Text(), nullable=False, server_default=""))
    op.create_index("ix_hosts_lost_at", "hosts", ["lost_at"])
    op.add_column("nodes", sa.Column("closed", sa.Text(), nullable=False, server_default=""))
    op.add_column("nodes", sa.Column("leaves_by", sa.DateTime(timezone=True)))
    op.create_table(
        "cordons",
        sa.Column("id", sa.Integer(), primary_key=True, autoincrement=True),
        sa.Column("node", sa.String(64), nullable=False),
        sa.Column("name", sa.String(120), nullable=False),
        sa.Column("kind", sa.String(10), nullable=False),
        sa.Column("why", sa.Text(), nullable=False),
        sa.Column("at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("by", sa.DateTime(timezone=True)),
        sa.Column("lifted", sa.DateTime(timezone=True)),
        sa.CheckConstraint("kind IN ('cordon', 'drain', 'quarantine')", name="kind_known"),
    )
    op.create_index("ix_cordons_lifted", "cordons", ["lifted"])
