"""Schema migration: add regrouping: generations that continue from the ranks' memory, without a restart."""

import sqlalchemy as sa
from alembic import op

revision = "0002"
down_revision = "0001"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column(
        "generations", sa.Column("is_in_place", sa.Boolean(), server_default=sa.false(), nullable=False)
    )
    op.add_column("generations", sa.Column("leaving", sa.JSON(), server_default="[]", nullable=False))
    op.add_column("hosts", sa.Column("wanted_at", sa.DateTime(timezone=True), nullable=True))
    op.drop_index("ix_generations_one_open", table_name="generations")
    for state in ("PLANNED", "LIVE"):
        where = sa.text(f"state = '{state}'")
        op.create_index(
            f"ix_generations_one_{state.lower()}", "generations", ["job"], unique=True, sqlite_where=where,
            postgresql_where=where,
        )
