"""Schema migration: add a job's requested, current and rejected layouts."""

import sqlalchemy as sa
from alembic import op

revision = "0015"
down_revision = "0014"
branch_labels = None
depends_on = None


def upgrade() -> None:
    for name in ("desired_layout", "layout", "refused_layout"):
        op.add_column("jobs", sa.Column(name, sa.JSON(none_as_null=True)))
    op.add_column("generations", sa.Column("layout", sa.JSON(none_as_null=True)))
