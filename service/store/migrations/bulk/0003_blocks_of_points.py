"""Schema migration: add block aggregates and timestamps for metric points."""

import sqlalchemy as sa
from alembic import op

revision = "0003"
down_revision = "0002"
branch_labels = None
depends_on = None

BLOCK = 256


def upgrade() -> None:
    op.add_column("points", sa.Column("at", sa.DateTime(timezone=True), nullable=True))
    op.create_table(
        "blocks",
        sa.Column("job", sa.String(length=40), nullable=False),
        sa.Column("name", sa.String(length=120), nullable=False),
        sa.Column("number", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("first", sa.Integer(), nullable=False),
        sa.Column("last", sa.Integer(), nullable=False),
        sa.Column("least", sa.Double(), nullable=True),
        sa.Column("most", sa.Double(), nullable=True),
        sa.Column("total", sa.Double(), nullable=True),
        sa.Column("valued", sa.Integer(), nullable=False),
        sa.Column("count", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("job", "name", "number"),
    )
    op.execute(
        f"""INSERT INTO blocks (job, name, number, first, last, least, most, total, valued, count)
        SELECT job, name, step / {BLOCK}, min(step), max(step), min(value), max(value), sum(value), count(value), count(*)
        FROM points GROUP BY job, name, step / {BLOCK}"""
    )
