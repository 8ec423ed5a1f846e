"""A PostgreSQL server on a private socket, with a freshly migrated database for each test."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import sqlalchemy as sa

from service.store.engine import migrate, open_engine
from tests.support.eventually import eventually

USER = "postgres"
"""Created by Debian's package. PostgreSQL refuses to run as root."""
TEMPLATE = "empty"


def tool(name: str) -> str:
    """Return the path of a tool of the newest installed PostgreSQL."""
    found = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    assert found, f"{name} is not there; `make system` installs deploy/apt.txt"
    return str(found[-1])


class Postgres:
    """A running server; it can be stopped and started."""

    def __init__(self, folder: Path, address: str = "") -> None:
        self.folder = folder
        self.address = address
        self.numbers = count()
        self.environment: dict[str, str] = {}
        self.user = USER if os.geteuid() == 0 else None
        if self.user is not None:
            shutil.chown(folder, self.user)

    def create(self) -> None:
        """Create an empty data directory."""
        self.run(tool("initdb"), "-D", "data", "-U", "muster", "-A", "trust", "-E", "UTF8", "--locale=C", "--no-sync")
        if self.address:
            (self.folder / "data" / "pg_hba.conf").write_text(
                "local all all trust\nhost all all samenet scram-sha-256\n"
            )

    def run(self, *argv: str) -> None:
        environment = os.environ | self.environment
        subprocess.run(argv, cwd=self.folder, user=self.user, env=environment, check=True, capture_output=True)

    def start(self) -> None:
        """Start the server; return when it answers."""
        options = f"-c listen_addresses={self.address} -c fsync=off -c max_connections=200 -k {self.folder}"
        self.run(tool("pg_ctl"), "-D", "data", "-l", "log", "-w", "-o", options, "start")

    def stop(self, mode: str = "immediate") -> None:
        """Stop the server, and break its connections."""
        self.run(tool("pg_ctl"), "-D", "data", "-w", "-m", mode, "stop")

    def follow(self, primary: "Postgres") -> None:
        """Replace this stopped server's data with a copy of another's, and start as its asynchronous standby."""
        shutil.rmtree(self.folder / "data", ignore_errors=True)
        options = ("--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--no-manifest")
        self.run(tool("pg_basebackup"), "-D", "data", "-h", str(primary.folder), "-U", "muster", *options)
        self.start()

    def promote(self) -> None:
        self.run(tool("pg_ctl"), "-D", "data", "-w", "promote")

    def url(self, database: str) -> str:
        return f"postgresql+psycopg://muster@/{database}?host={self.folder}"

    def remote(self, password: str) -> str:
        """Return the TCP URL of a new migrated database, which requires this password."""
        self.execute(f"ALTER ROLE muster PASSWORD '{password}'")
        return f"postgresql://muster:{password}@{self.address}:5432/{sa.make_url(self.fresh()).database}"

    def make_template(self) -> None:
        """Migrate a template database, which the tests copy."""
        self.execute(f"CREATE DATABASE {TEMPLATE}")
        engine = open_engine(self.url(TEMPLATE))
        migrate(engine, "truth")
        migrate(engine, "bulk")
        engine.dispose()

    def empty(self) -> str:
        """A new database without tables."""
        name = f"t{next(self.numbers)}"
        self.execute(f"CREATE DATABASE {name}")
        return self.url(name)

    def fresh(self, template: str = TEMPLATE) -> str:
        """A new copy of a database, by default of the migrated and empty one."""
        name = f"t{next(self.numbers)}"
        self.execute(f"CREATE DATABASE {name} TEMPLATE {template}")
        return self.url(name)

    def execute(self, text: str) -> None:
        engine = sa.create_engine(self.url("postgres"), isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            connection.exec_driver_sql(text)
        engine.dispose()


@contextmanager
def running(address: str = "") -> Iterator[Postgres]:
    """Run a server for the duration of the block. With `address`, it also listens on TCP port 5432 there."""
    with _stopping(address) as server:
        server.create()
        server.start()
        server.make_template()
        yield server


@contextmanager
def translated(locale: str) -> Iterator[Postgres]:
    """Run a server whose messages have the language and the encoding of a locale, without a template."""
    with _stopping() as server:
        server.create()
        # The name selects the messages, so the smallest definition serves. Its missing categories give exit code 1.
        command = ["localedef", "--force", "-i", "POSIX", "-f", locale.partition(".")[2], server.folder / locale]
        assert subprocess.run(command, check=False, capture_output=True).returncode <= 1
        server.environment = {"LOCPATH": str(server.folder), "LC_ALL": "", "LC_CTYPE": locale, "LANGUAGE": ""}
        (server.folder / "data" / "postgresql.auto.conf").write_text(f"lc_messages = '{locale}'\n")
        (server.folder / "data" / "pg_hba.conf").write_text(
            "local all guarded scram-sha-256\nlocal all rejected reject\nlocal all all trust\n"
        )
        server.start()
        yield server


@contextmanager
def replicated() -> Iterator[tuple[Postgres, Postgres]]:
    """Run a primary and a streaming standby, without a template."""
    with _stopping() as primary, _stopping() as standby:
        primary.create()
        primary.start()
        standby.follow(primary)
        yield primary, standby


@contextmanager
def _stopping(address: str = "") -> Iterator[Postgres]:
    folder = Path(tempfile.mkdtemp(prefix="muster-pg-"))
    server = Postgres(folder, address)
    try:
        yield server
    finally:
        if (folder / "data" / "postmaster.pid").exists():
            server.stop()
        eventually(lambda: not (folder / "data" / "postmaster.pid").exists())
        shutil.rmtree(folder)
