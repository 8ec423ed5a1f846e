"""Schema migration: add profiling requests."""

import sqlalchemy as sa
from alembic import op

revision = "0019"
down_revision = "0018"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_table(
        "profiles",
        sa.Column("id", sa.Integer(), primary_key=True, autoincrement=True),
        sa.Column("job", sa.String(40), nullable=False),
        sa.Column("steps", sa.Integer(), nullable=False),
        sa.Column("created", sa.DateTime(timezone=True), nullable=False),
        sa.Column("ended", sa.DateTime(timezone=True)),
        sa.Column("said", sa.Text(), nullable=False, server_default=""),
        sa.Column("said_parts", sa.JSON(none_as_null=True)),
        sa.ForeignKeyConstraint(["job"], ["jobs.id"]),
    )
    op.create_index("ix_profiles_job", "profiles", ["job"])
