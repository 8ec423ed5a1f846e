"""Schema migration: add fault injection drills."""

import sqlalchemy as sa
from alembic import op

revision = "0008"
down_revision = "0007"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.create_table(
        "drills",
        sa.Column("id", sa.Integer(), primary_key=True, autoincrement=True),
        sa.Column("job", sa.String(40), nullable=False),
        sa.Column("faults", sa.JSON(), nullable=False),
        sa.Column("seed", sa.Integer(), nullable=False),
        sa.Column("twin", sa.String(40)),
        sa.Column("created", sa.DateTime(timezone=True), nullable=False),
        sa.Column("ended", sa.DateTime(timezone=True)),
        sa.ForeignKeyConstraint(["job"], ["jobs.id"]),
    )
    op.create_index("ix_drills_job", "drills", ["job"])
    op.create_table(
        "strikes",
        sa.Column("drill", sa.Integer(), primary_key=True, autoincrement=False),
        sa.Column("number", sa.Integer(), primary_key=True, autoincrement=False),
        sa.Column("job", sa.String(40), nullable=False),
        sa.Column("fault", sa.String(12), nullable=False),
        sa.Column("host", sa.Integer(), nullable=False),
        sa.Column("generation", sa.Integer(), nullable=False),
        sa.Column("term", sa.Integer(), nullable=False),
        sa.Column("at", sa.DateTime(timezone=True), nullable=False),
        sa.Column("said", sa.Text(), nullable=False, server_default=""),
        sa.Column("noticed", sa.DateTime(timezone=True)),
        sa.ForeignKeyConstraint(["drill"], ["drills.id"]),
    )
    op.create_index("ix_strikes_job", "strikes", ["job"])
