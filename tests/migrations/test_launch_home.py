"""`muster launch` migrates the databases that an earlier release has saved, and refuses those of a later one.

This tree may have no migration since the latest release, so the tests add one to each schema.
"""

import json
import multiprocessing
import shutil
import signal
import sqlite3
import tempfile
from contextlib import closing

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from service import presence
from service.install import launch_home, lifetime
from service.install.allocation import Allocation
from service.install.local_folder import creating_local_folder
from service.settings import Settings
from service.store import engine
from service.store.archive import MAIN, METRICS
from service.store.ownership import MARKER
from tests.migrations.keep import KEPT, LAUNCHED
from tests.migrations.kept import bring_launch_home
from tests.migrations.releases import LATEST
from tests.support.messages import has_code

pytestmark = [pytest.mark.release]
NEXT = "9999"
TABLES = {"truth": (MAIN, "checkpoints"), "bulk": (METRICS, "fingerprints")}
"""Each schema's file, and the table that is missing until the added migration has run."""
MIGRATION = """
import os, signal
from alembic import op

revision = "{revision}"
down_revision = "{previous}"

def upgrade():
    op.rename_table("old_{table}", "{table}")
    if os.environ.get("KILLED_SCHEMA") == "{schema}":
        os.kill(os.getpid(), signal.SIGKILL)
"""


def execute(home, file, statement):
    with closing(sqlite3.connect(home / "databases" / file)) as database, database:
        return database.execute(statement).fetchall()


def read_versions(home):
    queries = {file: f"SELECT * FROM {engine.VERSION_TABLES[schema]}" for schema, (file, _) in TABLES.items()}  # noqa: S608
    return [execute(home, file, query)[0][0] for file, query in queries.items()]


def read_saved_files(home):
    return [
        path.read_bytes()
        for path in (home / "databases" / MAIN, home / "databases" / METRICS, home / "storage" / MARKER)
    ]


def open_and_save(home):
    """Begin an allocation, and return the home's only job."""
    with creating_local_folder() as local:
        settings, warnings = launch_home.open_home(Settings(home=home, local=local, is_launched=True), Allocation())
        assert warnings == []
        launch_home.save_home(settings)
        [job] = launch_home.load_jobs(settings).values()
    return job


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("MUSTER_HOME", str(home := tmp_path / "run"))
    monkeypatch.setattr(presence, "RENEWAL_SECONDS", 0.01)
    monkeypatch.chdir(KEPT)
    bring_launch_home(KEPT / LATEST / "launch", home)
    return home


@pytest.fixture
def outdated_home(home, tmp_path, monkeypatch):
    """The home, as a release sees it that cannot read it without one more migration."""
    migrations = shutil.copytree(engine.MIGRATIONS, tmp_path / "migrations")
    for schema, (file, table) in TABLES.items():
        with engine.disposing(engine.open_engine(f"sqlite:///{home / 'databases' / file}")) as saved:
            engine.migrate(saved, schema)
        execute(home, file, f"ALTER TABLE {table} RENAME TO old_{table}")
        text = MIGRATION.format(revision=NEXT, previous=engine.list_versions(schema)[-1], table=table, schema=schema)
        (migrations / schema / f"{NEXT}_next.py").write_text(text)
    monkeypatch.setattr(engine, "MIGRATIONS", migrations)
    return home


def test_the_released_home_opens_with_its_checkpoint(home):
    assert max(open_and_save(home).checkpoints.values()) >= 10
    assert read_versions(home) == [engine.list_versions(schema)[-1] for schema in TABLES]


def test_the_databases_are_migrated_before_they_are_read(outdated_home):
    job = open_and_save(outdated_home)
    assert max(job.checkpoints.values()) >= 10
    assert read_versions(outdated_home) == [NEXT, NEXT]
    assert open_and_save(outdated_home) == job


@pytest.mark.parametrize("schema", TABLES)
def test_a_kill_during_the_migration_changes_nothing(schema, outdated_home, monkeypatch):
    before = read_saved_files(outdated_home)
    with monkeypatch.context() as patch, tempfile.TemporaryDirectory(dir="/tmp") as disk:
        patch.setattr(tempfile, "tempdir", disk)  # the killed process leaves its local folder behind
        patch.setenv("KILLED_SCHEMA", schema)
        head = multiprocessing.get_context("fork").Process(target=open_and_save, args=[outdated_home])
        head.start()
        head.join()
    assert head.exitcode == -signal.SIGKILL
    assert read_saved_files(outdated_home) == before
    assert max(open_and_save(outdated_home).checkpoints.values()) >= 10


def test_a_kill_between_the_copies_of_the_migrated_databases_is_repaired(outdated_home):
    metrics = outdated_home / "databases" / METRICS
    unmigrated = metrics.read_bytes()
    open_and_save(outdated_home)
    metrics.write_bytes(unmigrated)
    open_and_save(outdated_home)
    assert read_versions(outdated_home) == [NEXT, NEXT]


@pytest.mark.parametrize("schema", TABLES)
def test_the_databases_of_a_later_release_are_refused_unchanged(schema, home):
    execute(home, TABLES[schema][0], f"UPDATE {engine.VERSION_TABLES[schema]} SET version_num = '{NEXT}'")  # noqa: S608
    before = read_saved_files(home)
    for words in (["launch", "--home", str(home), "--", *LAUNCHED], ["jobs"]):
        ended = CliRunner().invoke(app, words)
        assert (ended.exit_code, has_code(ended.output, "database_newer", version=NEXT)) == (3, True), ended.output
    assert read_saved_files(home) == before


def test_a_job_of_a_later_release_with_the_same_schema_is_refused(home, monkeypatch):
    """No host of this release may train it, so it would wait through every allocation."""
    monkeypatch.setattr(lifetime, "start_attached", lambda *_: pytest.fail("the service starts"))
    execute(home, MAIN, "UPDATE jobs SET rank_release = '99.0.0'")
    ended = CliRunner().invoke(app, ["launch", "--home", str(home), "--", *LAUNCHED])
    assert (ended.exit_code, has_code(ended.output, "launch_release_older", trained="99.0.0")) == (3, True)


def test_the_settings_of_a_later_release_are_refused(home):
    settings = home / "settings.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"later": 1}))
    ended = CliRunner().invoke(app, ["launch", "--home", str(home), "--", *LAUNCHED])
    assert (ended.exit_code, has_code(ended.output, "settings_unknown", names="later")) == (3, True), ended.output
