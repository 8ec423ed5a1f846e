"""A migration to PostgreSQL, and a comparison of its rows through the plain drivers, without Muster's conversions."""

import json
import sqlite3
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime

import psycopg

from service.install.database_migration import prepare_switch
from service.settings import Settings


def move(home, url, progress=lambda *_: None):
    """Do what `--database URL` does before it saves the settings, and return the report."""
    return prepare_switch(Settings(home=home), Settings(home=home, database=url), progress)


def connect(url):
    return psycopg.connect(url.replace("+psycopg", ""))


def ask(url, query):
    with connect(url) as connection:
        cursor = connection.execute(query)
        return cursor.fetchall() if cursor.description else None


def to_sqlite(value):
    if isinstance(value, datetime):
        return f"{value.astimezone(UTC):%Y-%m-%d %H:%M:%S.%f}"
    return int(value) if isinstance(value, bool) else value


def check_same_rows(home, url):
    """Assert that every table of both files has exactly the same rows in PostgreSQL. Return their number."""
    total = 0
    with connect(url) as target:
        target.adapters.register_loader("json", psycopg.types.string.TextLoader)
        for name in ("muster.db", "metrics.db"):
            with closing(sqlite3.connect(home / name)) as source:
                for (table,) in source.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
                    if table not in ("sqlite_sequence", "muster_installation"):
                        total += check_table(source, target, table)
    return total


def check_table(source, target, table):
    rows = source.execute(f"SELECT * FROM {table}")  # noqa: S608
    columns = ", ".join(json.dumps(column[0]) for column in rows.description)
    expected = Counter(map(repr, rows))
    copied = target.execute(f"SELECT {columns} FROM {table}")  # noqa: S608
    assert Counter(repr(tuple(map(to_sqlite, row))) for row in copied) == expected, table
    return expected.total()
