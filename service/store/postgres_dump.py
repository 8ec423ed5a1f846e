"""PostgreSQL dumps: pg_dump writes one, and the script of pg_restore loads it in the caller's transaction."""

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any

import psycopg
import sqlalchemy as sa
from sqlalchemy import Connection

from service.errors import Unsupported

COPY = re.compile(rb"COPY .* FROM stdin;\n")
END_OF_COPY = b"\\.\n"
SKIPPED = (b"\\restrict ", b"\\unrestrict ", b"SET transaction_timeout ")
"""Commands for psql, and a setting that servers before version 17 reject."""
SERVER_VERSION = re.compile(r"server version: (\d+).*pg_dump version: (\d+)", re.DOTALL)


def write_dump(url: str, target: Path) -> None:
    """Dump a database. Raises Unsupported. The password goes in the environment, because `ps` shows arguments."""
    place = sa.make_url(url)
    environment = os.environ | ({} if place.password is None else {"PGPASSWORD": str(place.password)})
    plain = sa.URL.create("postgresql", place.username, None, place.host, place.port, place.database, place.query)
    command = [_find_tool("pg_dump"), "--format=custom", f"--file={target}", f"--dbname={plain.render_as_string()}"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env=_in_english(environment))
    if ended.returncode == 0:
        return
    if versions := SERVER_VERSION.search(ended.stderr):
        server, client = versions.groups()
        raise Unsupported(
            f"pg_dump has version {client}, which is older than the server's version {server}; "
            f"install postgresql-client-{server} or later, and put it first in PATH"
        )
    raise Unsupported(f"pg_dump failed: {ended.stderr.strip()[-500:]}")


def load_dump(connection: Connection, dump: Path) -> None:
    """Replace the objects that a dump contains. Raises Unsupported, after which the caller must roll back.

    Owners and privileges are omitted, because a new server may not have the roles.
    """
    options = ("--clean", "--if-exists", "--no-owner", "--no-privileges", "--file=-", str(dump))
    command = [_find_tool("pg_restore"), *options]
    environment = _in_english(dict(os.environ))
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=environment) as process:
            assert process.stdout is not None
            try:
                _run_script(connection.connection.cursor(), process.stdout)
            except psycopg.Error as error:
                raise Unsupported(f"the database rejected the backup: {str(error).strip()[:500]}") from error
        if process.returncode != 0:
            log.seek(0)
            raise Unsupported(_explain_failure(log.read()))


def _run_script(cursor: Any, lines: Iterator[bytes]) -> None:
    statements: list[bytes] = []
    for line in lines:
        if COPY.fullmatch(line):
            cursor.execute(b"".join(statements))
            statements.clear()
            with cursor.copy(line) as copy:
                for row in takewhile(END_OF_COPY.__ne__, lines):
                    copy.write(row)
        elif not line.startswith(SKIPPED):
            statements.append(line)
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
