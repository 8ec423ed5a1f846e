"""Dumps of Muster's tables: pg_dump writes one, and the script of pg_restore loads it in the caller's transaction.

The dumps of release 0.4.0 and earlier hold the whole database, so loading selects from their table of contents.
"""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any

import psycopg
import sqlalchemy as sa
from sqlalchemy import Connection

from service.errors import Unsupported
from service.store.engine import VERSION_TABLES
from service.store.own_tables import TABLE_NAMES

COPY = re.compile(rb"COPY .* FROM stdin;\n")
END_OF_COPY = b"\\.\n"
SKIPPED = (b"\\restrict ", b"\\unrestrict ", b"SET transaction_timeout ")
"""Commands for psql, and a setting that servers before version 17 reject."""
SERVER_VERSION = re.compile(r"server version: (\d+).*pg_dump version: (\d+)", re.DOTALL)
ENTRY = re.compile(
    r"^(\d+); \d+ \d+ (TABLE DATA|TABLE|SEQUENCE OWNED BY|SEQUENCE SET|SEQUENCE|DEFAULT|INDEX|(?:FK )?CONSTRAINT) "
    r"(.*)\n(?:;\tdepends on:(.*))?",
    re.MULTILINE,
)
"""An entry of `pg_restore --list --verbose`, of the kinds that Muster's migrations create."""
NO_TABLES = "the backup's database has none of Muster's tables; use another backup"


@dataclass(frozen=True, slots=True)
class Entry:
    """An object in a dump. Its `label` is the schema, the name and the owner, separated by spaces and not quoted."""

    number: str
    kind: str
    label: str
    dependencies: frozenset[str]


def write_dump(url: str, target: Path) -> None:
    """Dump Muster's tables. Raises Unsupported. The password goes in the environment, because `ps` shows arguments."""
    place = sa.make_url(url)
    environment = os.environ | ({} if place.password is None else {"PGPASSWORD": str(place.password)})
    plain = sa.URL.create("postgresql", place.username, None, place.host, place.port, place.database, place.query)
    command = [_find_tool("pg_dump"), "--format=custom", f"--file={target}", f"--dbname={plain.render_as_string()}"]
    command += [f"--table={name}" for name in sorted(TABLE_NAMES)]  # these match only within the search path
    # The server's refusal has the encoding of its own locale.
    ended = subprocess.run(command, capture_output=True, errors="replace", check=False, env=_in_english(environment))
    if ended.returncode == 0:
        return
    if versions := SERVER_VERSION.search(ended.stderr):
        server, client = versions.groups()
        raise Unsupported(
            f"pg_dump has version {client}, which is older than the server's version {server}; "
            f"install postgresql-client-{server} or later, and put it first in PATH"
        )
    raise Unsupported(f"pg_dump failed: {ended.stderr.strip()[-500:]}")


def load_tables(connection: Connection, dump: Path, names: Collection[str]) -> None:
    """Create those of the named tables that a dump has, with their rows, in the connection's current schema.

    Owners and privileges are omitted, because a new server may not have the roles. Raises Unsupported, after which the
    caller must roll back.
    """
    if (target := connection.scalar(sa.select(sa.func.current_schema()))) is None:
        raise Unsupported("the database has no schema in its search path that the role may use; create the schema")
    entries = _list_entries(dump)
    tables = _locate_tables(entries, names, target)
    schemas = {target, *tables.values()}
    quoted = {name: str(connection.scalar(sa.select(sa.func.quote_ident(name)))) for name in schemas}
    sources = "|".join(re.escape(quoted[schema]) for schema in tables.values())
    qualifier = re.compile(rf"(?<=[ '(])(?:{sources})\.".encode())
    renamed = f"{quoted[target]}.".encode()
    with tempfile.NamedTemporaryFile("w") as selection:
        selection.writelines(f"{number};\n" for number in _select_entries(entries, tables))
        selection.flush()
        options = ("--no-owner", "--no-privileges", "--no-tablespaces", f"--use-list={selection.name}", "--file=-")
        with _run_pg_restore(*options, str(dump)) as lines:
            try:
                _run_script(connection.connection.cursor(), lines, partial(qualifier.sub, lambda _: renamed))
            except psycopg.Error as error:
                raise Unsupported(f"the database rejected the backup: {str(error).strip()[:500]}") from error


def _list_entries(dump: Path) -> list[Entry]:
    with _run_pg_restore("--list", "--verbose", str(dump)) as lines:
        listing = b"".join(lines).decode(errors="replace")
    return [
        Entry(number, kind, label, frozenset(after.split())) for number, kind, label, after in ENTRY.findall(listing)
    ]


def _locate_tables(entries: Sequence[Entry], names: Collection[str], current: str) -> dict[Entry, str]:
    """Return the named tables with their schemas. A dump may have several installations, or tables of equal names."""
    homes = _find_tables(entries, VERSION_TABLES["bulk"], ".*")
    if not homes:
        raise Unsupported(NO_TABLES)
    if len(homes) > 1 and current not in homes:
        raise Unsupported(
            f"the backup has installations in the schemas {', '.join(homes)}; "
            "select one with ?options=-csearch_path%3DSCHEMA in --database"
        )
    home = current if current in homes else next(iter(homes))
    owner = homes[home].label.removeprefix(f"{home} {VERSION_TABLES['bulk']} ")
    located = {}
    for name in names:
        found = _find_tables(entries, name, rf"{re.escape(owner)}|\S*")
        # A table is in another schema if the search path changed before the migration that added it.
        schema = home if home in found else min(found.keys() - homes.keys(), default=None)
        if schema is not None:
            located[found[schema]] = schema
    return located


def _find_tables(entries: Sequence[Entry], name: str, owners: str) -> dict[str, Entry]:
    """Return the tables of a name by schema. The pattern of the owners tells `jobs` from `jobs archive`."""
    pattern = re.compile(f"(.+) {name} (?:{owners})")
    return {match[1]: entry for entry in entries if entry.kind == "TABLE" and (match := pattern.fullmatch(entry.label))}


def _select_entries(entries: Sequence[Entry], tables: Collection[Entry]) -> list[str]:
    """Return the numbers of the tables, and of the rows, sequences, constraints and indexes that need no other."""
    numbers = {entry.number for entry in entries}
    selected: dict[str, None] = {}
    for entry in entries:  # an entry follows those that it depends on
        needed = entry.dependencies & numbers
        is_part = entry.kind != "TABLE" and bool(needed) and needed.issubset(selected)
        if is_part or entry in tables:
            selected[entry.number] = None
    return [*selected]


@contextmanager
def _run_pg_restore(*options: str) -> Iterator[Iterator[bytes]]:
    """Yield the lines of pg_restore's output. Raises Unsupported if it fails."""
    command = [_find_tool("pg_restore"), *options]
    environment = _in_english(dict(os.environ))
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=environment) as process:
            assert process.stdout is not None
            yield process.stdout
        if process.returncode != 0:
            log.seek(0)
            raise Unsupported(_explain_failure(log.read()))


def _run_script(cursor: Any, lines: Iterator[bytes], rename_schema: Callable[[bytes], bytes]) -> None:
    statements: list[bytes] = []
    for line in lines:
        if COPY.fullmatch(line):
            cursor.execute(b"".join(statements))
            statements.clear()
            with cursor.copy(rename_schema(line)) as copy:
                for row in takewhile(END_OF_COPY.__ne__, lines):
                    copy.write(row)
        elif not line.startswith(SKIPPED):
            statements.append(rename_schema(line))
    cursor.execute(b"".join([*statements, b"RESET ALL;"]))  # the script clears the search path


def _explain_failure(log: str) -> str:
    if "unsupported version" in log:
        return (
            "pg_restore is older than the pg_dump that wrote the backup; "
            "install the postgresql-client package of the server's version or later, and put it first in PATH"
        )
    return f"pg_restore failed: {log.strip()[-500:]}"


def _in_english(environment: dict[str, str]) -> dict[str, str]:
    """Turn off the translation of the messages that this module recognizes."""
    return environment | {"LC_ALL": "C"}


def _find_tool(name: str) -> str:
    if (path := shutil.which(name)) is None:
        raise Unsupported(f"{name} was not found; install the postgresql-client package")
    return path
