"""Schema migration: store each host's node name, which outlives the cluster."""

import sqlalchemy as sa
from alembic import op

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("hosts", sa.Column("node_name", sa.String(120), nullable=True))
    op.execute("UPDATE hosts SET node_name = (SELECT name FROM nodes WHERE nodes.id = hosts.node)")
