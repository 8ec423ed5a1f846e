"""The migration from SQLite to PostgreSQL keeps every row, and exactly one database owns the storage at any time."""

import math
import os
import signal
import sqlite3
import sys
from contextlib import closing

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from service.errors import StorageMismatch, Unsupported
from service.install.ownership import tie_at_startup
from service.install.restore import RestoreOptions, restore_backup
from service.settings import Settings, load_settings
from service.store.access.secrets import SecretStore
from service.store.engine import open_databases, reading
from service.store.job_state.requests import RequestStore
from service.store.recovery import moving, transfer
from service.store.recovery.backup import back_up
from tests.support.builders import NOW, spec
from tests.support.databases import Databases
from tests.support.moved_rows import ask, check_same_rows, move
from workers.common.storage.folder import FolderStorage

pytestmark = pytest.mark.postgres
TIME = "'2026-01-02 03:04:05.000006'"


@pytest.fixture
def home(tmp_path, monkeypatch):
    """An SQLite installation that has never been tied, with a job."""
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path))
    Settings(home=tmp_path).save()
    submit(tmp_path, "first")
    FolderStorage(tmp_path / "storage").put("jobs/first/lineage", b"")
    return tmp_path


def submit(home, job, url=None):
    with closing(Databases(home, url)) as databases:
        RequestStore(databases.engine).submit(job, spec(), NOW)


def execute(path, statement, *rows):
    with closing(sqlite3.connect(path)) as database, database:
        database.executemany(statement, rows or [()])


def configure(url, *options):
    return CliRunner().invoke(app, ["configure", "--ray", "127.0.0.1:1", "--database", url, *options])


def can_start(home, url=""):
    settings = Settings(home=home, database=url)
    engines = open_databases(settings.database_url, settings.metrics_url)
    try:
        return tie_at_startup(engines, home)
    finally:
        for engine in engines:
            engine.dispose()


def test_the_option_migrates_and_the_files_left_behind_cannot_be_used_by_accident(home, postgres):
    with closing(Databases(home)) as databases:
        SecretStore(databases.engine, home).put("default", "KEY", "hidden", "user", NOW, is_admin=True)
    floats = [math.inf, -math.inf, 5e-324, sys.float_info.max, 0.1 + 0.2, 1e22, 3.0, None]
    execute(home / "metrics.db", f"INSERT INTO points VALUES ('first', 'x', ?, ?, 1, {TIME})", *enumerate(floats))  # noqa: S608
    add_line = (
        f"INSERT INTO lines (job, host, number, generation, step, at, text) VALUES ('first', 1, ?, 1, 1, {TIME}, ?)"  # noqa: S608
    )
    execute(home / "metrics.db", add_line, *enumerate(["\\.\n\t\\N\r训练😀", "", "x" * (3 << 20), "deleted"]))
    execute(home / "metrics.db", "DELETE FROM lines WHERE text = 'deleted'")
    execute(home / "muster.db", "UPDATE users SET is_disabled = 1")
    execute(home / "muster.db", "UPDATE jobs SET metrics = ?", ['{"NaN":  "\\ud83d\\ude00 \\\\u0000"}'])
    url = postgres.empty()
    assert configure(url).exit_code == 0
    check_same_rows(home, url)
    assert (load_settings(home).database, can_start(home, url), can_start(home)) == (url, True, False)
    assert ask(url, add_line.replace("?", "9") + " RETURNING id") == [(5,)], "readers have seen the id 4"
    submit(home, "second", url)
    for other in ("", postgres.empty()):
        refused = configure(other)
        assert (refused.exit_code, load_settings(home).database) == (3, url)
        assert "muster restore" in " ".join(refused.output.split())
    ask(url, "UPDATE jobs SET desired_run = 'cancel'")
    restore_backup(home, home, RestoreOptions(database=""), NOW)  # the way back
    assert (can_start(home), can_start(home, url)) == (True, False)
    with closing(Databases(home)) as databases, reading(databases.engine) as connection:
        assert connection.exec_driver_sql("SELECT id, desired_run FROM jobs").all() == [("first", "cancel")]
    with pytest.raises(Unsupported, match="holds an installation"):
        move(home, url)


def test_values_that_postgres_refuses_are_converted_and_reported(home, postgres):
    execute(home / "muster.db", "UPDATE jobs SET note = ?, metrics = ?", ["a\0b", '{"a\\u0000": [NaN, "\\udc80"]}'])
    execute(home / "muster.db", "UPDATE jobs SET trouble = CAST(x'61ff' AS TEXT), step = 1 << 40, probe = '7'")
    execute(home / "muster.db", "UPDATE events SET id = 1 << 33")
    names = [["\0" + "n" * 200 + ending] for ending in "ab"]
    execute(home / "metrics.db", "INSERT INTO points VALUES ('first', ?, 1, 1, 1, NULL)", *names)
    report = move(home, url := postgres.empty())
    changed = {"jobs.note", "jobs.metrics", "jobs.trouble", "jobs.step", "events.id", "points.name"}
    assert {line.split()[0].rstrip(":") for line in report[:-1]} == changed
    found = ask(url, "SELECT note, metrics -> 'a\ufffd', trouble, step, probe FROM jobs")
    assert found == [("a\ufffdb", [None, "\ufffd"], "a\ufffd", 1 << 40, 7)]
    assert ask(url, "SELECT length(name) FROM points") == [(120,), (120,)]
    assert ask(url, "SELECT nextval('events_id_seq')") == [((1 << 33) + 1,)]


def kill_at(owner, name, act):
    """Run a function in a child process, which SIGKILL ends at the first call of an attribute."""
    if (pid := os.fork()) == 0:
        try:
            setattr(owner, name, lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL))
            act()
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_killed_migration_is_repeated_with_the_rows_that_were_added_since(home, postgres):
    url = postgres.empty()
    phases = [
        (FolderStorage, "put"),  # the source's first marker
        (transfer.TableCopy, "verify"),
        (moving, "save_tie"),  # before the commit
        (moving, "write_marker"),  # after the commit
        (moving, "drop_tables"),  # of the committed copy
        (moving, "write_marker"),
    ]
    for number, (owner, name) in enumerate(phases):
        kill_at(owner, name, lambda: configure(url))
        assert (load_settings(home).database, can_start(home)) == ("", True)
        submit(home, f"after-{number}")
    assert not can_start(home, url)
    kill_at(Settings, "save", lambda: configure(url))
    assert (load_settings(home).database, can_start(home)) == ("", False)
    assert configure(url).exit_code == 0
    check_same_rows(home, url)
    assert (load_settings(home).database, can_start(home, url)) == (url, True)
    assert ask(url, "SELECT count(*), min(copied_from) FROM jobs, muster_installation") == [(7, "")]


def test_refusals_leave_the_source_in_use_and_the_target_unchanged(home, postgres, monkeypatch):
    def check_refused(url, cause):
        tables = ask(url, listing := "SELECT oid FROM pg_class ORDER BY oid")
        refused = configure(url, "--force")
        assert (refused.exit_code, cause in " ".join(refused.output.split())) == (3, True), refused.output
        assert (load_settings(home).database, ask(url, listing)) == ("", tables)

    submit(home, "theirs", used := postgres.fresh())
    check_refused(used, "holds an installation")
    ask(shared := postgres.empty(), "CREATE TABLE events (id int)")
    check_refused(shared, "another application")
    url = postgres.fresh()  # a refused start has created the tables
    with closing(Databases(home)) as idle_api, reading(idle_api.bulk_engine) as connection:
        connection.exec_driver_sql("SELECT count(*) FROM points").all()
        connection.rollback()
        check_refused(url, "stop every `muster serve`")
    execute(home / "muster.db", "UPDATE events SET generation = 'x'")
    check_refused(url, "cannot copy the table events")
    execute(home / "muster.db", "UPDATE events SET generation = 0")
    verify = transfer.TableCopy.verify
    with monkeypatch.context() as patch:
        change = "UPDATE teams SET weight = 1.0000000000000002"
        patch.setattr(transfer.TableCopy, "verify", lambda copy: copy._target.execute(change) and verify(copy))
        check_refused(url, "teams differs from its source")
    (home / "storage").rename(home / "unmounted")
    with pytest.raises(StorageMismatch, match="Mount the storage"):
        move(home, url)
    (home / "unmounted").rename(home / "storage")
    assert can_start(home)


def test_an_sqlite_backup_restores_into_postgres(home, postgres):
    with closing(Databases(home)) as databases:
        SecretStore(databases.engine, home).put("default", "KEY", "hidden", "user", NOW, is_admin=True)
    assert can_start(home)
    execute(home / "muster.db", "UPDATE jobs SET note = char(0)")
    back_up(load_settings(home), home / "archive")
    report = restore_backup(home, home / "archive", RestoreOptions(url := postgres.empty()), NOW)
    assert report[1].heading.startswith("jobs.note: changed 1 ")
    assert not any("key of the secrets" in section.heading for section in report)
    assert ask(url, "SELECT jobs.id, secrets.name FROM jobs, secrets") == [("first", "KEY")]
    assert (load_settings(home).database, can_start(home, url), can_start(home)) == (url, True, False)
