"""Generator of a release's migration fixtures: `python -m tests.migrations.keep v0.1.0`.

A real service runs jobs that succeed, lose a rank, fail and are cancelled. Its databases are stored without
machine-specific names, with the checkpoints and program of a running job, and a `muster backup` archive if the release
supports it. Copy this package into that release's tree and run it there.
"""

import os
import shutil
import signal
import sqlite3
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from api.client import Client
from service.settings import ROOT, Settings
from tests.eventually import eventually
from tests.service_fixture import DIGITS, Muster, cli

KEPT = Path(__file__).parent
FILES = ("muster.db", "metrics.db")


def kill_one(muster: Muster, job: str) -> None:
    """SIGKILL the job's last rank once it has trained a while."""
    eventually(lambda: muster.client.job(job)["step"] > 50, 120)
    os.kill(muster.client.rows(job, "ranks")[-1]["pid"], signal.SIGKILL)


def live(muster: Muster) -> str:
    """Run a job to each terminal phase and leave two running. Return the one that the tests will finish."""
    trained = muster.submit(DIGITS, name="trained", checkpoint={"every_steps": 20})
    kill_one(muster, trained)
    failed = muster.submit(name="failed", params={"fault": "nan"})
    cancelled = muster.submit(name="cancelled", epochs=100_000)
    eventually(lambda: muster.client.job(cancelled)["phase"] == "RUNNING", 120)
    muster.client.cancel(cancelled)
    for job in (trained, failed, cancelled):
        muster.client.wait(job)
    running = muster.submit(name="running", epochs=100_000)
    goes_on = muster.submit(DIGITS, name="goes-on", pace_ms=20)
    for job, step in ((running, 20), (goes_on, 90)):
        eventually(lambda job=job, step=step: muster.client.job(job)["step"] > step, 120)  # type: ignore[misc]
    return goes_on


def keep(home: Path, folder: Path, job: str) -> None:
    """Copy the databases, without this machine's names, and the stored files of one job."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name in FILES:
        with closing(sqlite3.connect(home / name)) as source:
            source.execute("VACUUM INTO ?", (str(folder / name),))
        forget_names(folder / name, {str(ROOT): "/opt/muster", str(home): "/srv/muster"})
    with tarfile.open(folder / "storage.tar.gz", "w:gz") as archive:
        archive.add(home / "storage", "storage", filter=lambda item: _nameless(item, job))


def forget_names(path: Path, folders: dict[str, str]) -> None:
    """Remove this machine's host names and paths from a database."""
    with closing(sqlite3.connect(path, isolation_level=None)) as kept:
        columns = kept.execute(
            "SELECT m.name, c.name FROM sqlite_master m, pragma_table_info(m.name) c "
            "WHERE m.type = 'table' AND c.type IN ('TEXT', 'JSON')"
        )
        for table, column in columns.fetchall():
            for folder, name in folders.items():
                kept.execute(f"UPDATE {table} SET {column} = replace({column}, ?, ?)", (folder, name))  # noqa: S608
        if path.name == "muster.db":
            kept.execute("UPDATE nodes SET name = 'node-a'")
            kept.execute("UPDATE lease SET holder = 'controller-a'")
        kept.execute("VACUUM")  # otherwise the old names stay readable in free pages


def _nameless(item: tarfile.TarInfo, job: str) -> tarfile.TarInfo | None:
    parts = Path(item.name).parts
    if parts[1:2] == ("jobs",) and parts[2:3] not in ((), (job,)):
        return None
    item.uname = item.gname = ""
    return item


def archive(folder: Path) -> None:
    """Put an archive of the release's own `muster backup` in place of the databases."""
    from service.store.backup import back_up

    (folder / "settings.json").write_text('{"home": "/srv/muster"}')
    back_up(Settings(home=folder), folder / "backup.tar.gz")
    for name in (*FILES, "settings.json"):
        (folder / name).unlink()


def main() -> None:
    """Run the command line."""
    with tempfile.TemporaryDirectory(prefix="muster-keep-") as name:
        home = Path(name)
        cli(home, "up", "--cpus", "8")
        try:
            with Client.of_home(home) as client:
                job = live(Muster(home, client))
            keep(home, KEPT / sys.argv[1], job)
        finally:
            cli(home, "down")
    if (ROOT / "service" / "store" / "backup.py").exists():
        archive(KEPT / sys.argv[1])


if __name__ == "__main__":
    main()
