"""Diagnosis of a PostgreSQL database's set-up, which separates mistakes from outages that may pass."""

from collections.abc import Mapping
from typing import Any

import sqlalchemy as sa

from service.errors import StoreUnavailable, Unsupported
from service.store.postgres import choose_options, create_postgres_engine
from service.store.postgres_refusals import MISTAKES, diagnose_refusal
from workers.common.messages.codes import Code
from workers.common.messages.reason import NOTHING, Reason

SETUP = sa.text("""
    SELECT current_database() AS database, current_user AS role, current_setting('server_encoding') AS encoding,
        coalesce(current_schema(), 'public') AS schema,
        coalesce(has_schema_privilege(current_schema(), 'CREATE'), false) AS may_create,
        to_regclass('lease') IS NOT NULL AS is_installed,
        has_table_privilege(to_regclass('lease'), 'UPDATE') AS may_update,
        current_setting('transaction_read_only') = 'on' AS is_read_only
""")


def check_url(url: str) -> Reason:
    """Connect once, and return a warning, if any. Raises Unsupported for a mistake, or StoreUnavailable."""
    try:
        engine = create_postgres_engine(url, None, client_encoding="utf8")  # the driver cannot decode SQL_ASCII
    except (sa.exc.ArgumentError, ValueError, ImportError) as error:  # its message may have a part of the password
        raise Unsupported(Reason.of(Code.DATABASE_URL_INVALID, why=type(error).__name__)) from None
    try:
        with engine.connect() as connection:
            return _check_setup(connection.execute(SETUP).one())
    except sa.exc.DBAPIError as error:
        _, options = engine.dialect.create_connect_args(engine.url)
        raise explain_refusal(str(error.orig), {**choose_options(engine.url), **options}) from error
    finally:
        engine.dispose()


def explain_refusal(message: str, options: Mapping[str, Any]) -> Unsupported | StoreUnavailable:
    """Return the error for libpq's message about a failed connection with these options."""
    code, why = diagnose_refusal(message, options)
    reason = Reason.of(code) if code == Code.DATABASE_READ_ONLY else Reason.of(code, why=why)
    return Unsupported(reason) if code in MISTAKES else StoreUnavailable(reason)


def _check_setup(setup: sa.Row[Any]) -> Reason:
    """Return a warning, if any. Raises Unsupported."""
    names = {"role": setup.role, "schema": setup.schema, "database": setup.database}
    if not (setup.may_update if setup.is_installed else setup.may_create):
        raise Unsupported(
            Reason.of("database_tables_denied" if setup.is_installed else "database_create_denied", **names)
        )
    if setup.encoding != "UTF8":
        why = Reason.of("database_encoding", database=setup.database, encoding=setup.encoding)
        if setup.encoding == "SQL_ASCII" or not setup.is_installed:
            raise Unsupported(why)
        return why  # an existing installation must still start after an upgrade
    return Reason.of(Code.DATABASE_READ_ONLY) if setup.is_read_only else NOTHING
