"""Schema migration: track acknowledged records per host, including hosts outside any generation."""

import sqlalchemy as sa
from alembic import op

revision = "0004"
down_revision = "0003"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("hosts", sa.Column("drained", sa.BigInteger(), server_default="0", nullable=False))
    op.execute(
        "UPDATE hosts SET drained = (SELECT ranks.drained FROM ranks WHERE ranks.job = hosts.job"
        " AND ranks.host = hosts.number) WHERE EXISTS (SELECT 1 FROM ranks WHERE ranks.job = hosts.job"
        " AND ranks.host = hosts.number)"
    )
    op.drop_column("ranks", "drained")
