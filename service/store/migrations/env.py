"""Alembic environment, which uses the connection supplied by `engine.migrate`."""

from alembic import context

from service.store.bulk_tables import bulk_metadata
from service.store.engine import VERSION_TABLES
from service.store.tables import metadata

given = context.config.attributes
is_bulk = given["schema"] == "bulk"
context.configure(
    connection=given["connection"],
    target_metadata=bulk_metadata if is_bulk else metadata,
    version_table=VERSION_TABLES[given["schema"]],
    render_as_batch=True,
)
with context.begin_transaction():
    context.run_migrations()
