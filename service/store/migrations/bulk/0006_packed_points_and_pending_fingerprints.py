"""Schema migration: add packed metric points, and the fingerprints that wait to be moved to the storage."""

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Change the schema. No stored row is rewritten."""
    op.add_column("blocks", sa.Column("at", sa.DateTime(timezone=True), nullable=True))
    op.add_column("blocks", sa.Column("packed", sa.LargeBinary(), nullable=True))
    op.create_table(
        "pending_fingerprints",
        sa.Column("job", sa.String(length=40), nullable=False),
        sa.Column("step", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("generation", sa.Integer(), nullable=False),
        sa.Column("text", sa.Text(), nullable=False),
        sa.PrimaryKeyConstraint("job", "step"),
    )
