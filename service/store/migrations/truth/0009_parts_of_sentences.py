"""Schema migration: add message arguments for translation. Existing messages keep only their text."""

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"
branch_labels = None
depends_on = None

SENTENCES = (
    ("jobs", "reason"), ("events", "text"), ("generations", "why"), ("generations", "cause"), ("hosts", "leaves"),
    ("nodes", "closed"), ("cordons", "why"),
)  # fmt: skip


def upgrade() -> None:
    for table, text in SENTENCES:
        op.add_column(table, sa.Column(f"{text}_parts", sa.JSON(), nullable=True))
