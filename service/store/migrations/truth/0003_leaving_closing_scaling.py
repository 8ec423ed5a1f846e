"""Schema migration: add host eviction, generations that only save and stop, autoscaling and load balancing."""

import sqlalchemy as sa
from alembic import op

revision = "0003"
down_revision = "0002"
branch_labels = None
depends_on = None


def upgrade() -> None:
    op.add_column("jobs", sa.Column("desired_leaving", sa.JSON(), server_default="[]", nullable=False))
    op.add_column("hosts", sa.Column("leaves", sa.Text(), server_default="", nullable=False))
    op.add_column("generations", sa.Column("parked_at", sa.DateTime(timezone=True), nullable=True))
    op.add_column("jobs", sa.Column("aim", sa.Integer(), nullable=True))
    op.add_column("jobs", sa.Column("room_since", sa.DateTime(timezone=True), nullable=True))
    op.add_column("jobs", sa.Column("scaling", sa.String(16), server_default="", nullable=False))
    op.add_column("generations", sa.Column("shares", sa.JSON(), server_default="[]", nullable=False))
    # A generation that was stopping for a rescale continues. The request stays in the job's row and is applied in
    # place.
    op.execute("UPDATE generations SET is_stopping = (1 = 0) WHERE state <> 'ENDED'")
    op.alter_column("generations", "is_stopping", new_column_name="is_closing")
    op.drop_column("generations", "stopping_since")
