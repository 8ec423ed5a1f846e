"""Schema migration: add the full layout that a degraded job returns to, and the layout of a generation's degraded replica."""

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("jobs", sa.Column("whole_layout", sa.JSON(none_as_null=True)))
    op.add_column("generations", sa.Column("smaller", sa.JSON(none_as_null=True)))
