"""Backup archives, and the atomic replacement of the databases."""

import gzip
import io
import os
import shutil
import sqlite3
import subprocess
import tarfile
import zipfile
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

import api.cli.__main__  # noqa: F401 - its commands belong to the app
from api.cli.shell import app
from service.errors import NotFound, Unsupported
from service.install.restore import RestoreOptions, restore_backup
from service.settings import Settings, load_settings
from service.store.archive import extract_archive, write_archive
from service.store.engine import migrate, open_databases, open_engine, writing
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.lease import ClockLease
from service.store.recovery import withdrawals
from service.store.recovery.backup import back_up
from service.store.recovery.references import ReferenceStore
from tests.migrations.kept import RELEASES, extract_storage
from tests.support.builders import NOW, spec
from tests.support.databases import Databases
from tests.support.moved_rows import ask

slow = pytest.mark.slow
postgres_only = pytest.mark.postgres


class Installation(Databases):
    """Two jobs, of which the backup has only the first."""

    def __init__(self, home, database=None):
        super().__init__(home, database)
        self.settings = Settings(home=home, database=database or "")
        self.archive = home / "archive"
        self.settings.save()
        RequestStore(self.engine).submit("before", spec(), NOW)
        back_up(self.settings, self.archive)
        RequestStore(self.engine).submit("after", spec(), NOW)
        self.close()

    def restore(self, source=None, home=None, **options):
        self.close()
        return restore_backup(home or self.settings.home, source or self.archive, RestoreOptions(**options), NOW)

    def execute(self, statement):
        with writing(self.engine) as connection:
            connection.exec_driver_sql(statement)

    def list_jobs(self):
        return sorted(ReferenceStore(self.engine).load().jobs)


@pytest.fixture
def site(tmp_path, database):
    yield (made := Installation(tmp_path, database))
    made.close()


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """An installation that no test changes."""
    yield (made := Installation(tmp_path_factory.mktemp("home")))
    made.close()


@slow
def test_restore_discards_later_jobs_and_can_be_undone(site, tmp_path, database):
    site.execute("CREATE TABLE of_another_application (id INTEGER)")
    site.restore()
    assert site.list_jobs() == ["before"]
    with pytest.raises(NotFound):
        Queries(site.engine, site.bulk_engine).job("after")
    assert sa.inspect(site.engine).has_table("of_another_application") == (database is not None)
    site.restore(tmp_path / "before-1")
    assert site.list_jobs() == ["after", "before"]


@slow
def test_a_failure_midway_changes_nothing(site, monkeypatch, tmp_path):
    def fail(*_):
        raise OSError("no space left")

    monkeypatch.setattr(withdrawals, "hold_inputs", fail)
    with pytest.raises(OSError, match="no space"):
        site.restore()
    assert site.list_jobs() == ["after", "before"]
    assert not [*tmp_path.glob("before-*"), *tmp_path.glob("muster-restore-*")]


@slow
def test_a_failure_of_the_last_rename_is_rolled_back(tmp_path, monkeypatch):
    site = Installation(tmp_path)
    replace = Path.replace
    metrics = (tmp_path / "metrics.db").stat().st_ino

    def fail(source, target):
        if target == tmp_path / "muster.db":
            raise OSError("input/output error")
        return replace(source, target)

    monkeypatch.setattr(Path, "replace", fail)
    with pytest.raises(OSError, match="input/output"):
        site.restore()
    assert (site.list_jobs(), (tmp_path / "metrics.db").stat().st_ino) == (["after", "before"], metrics)


def pack(files):
    memory = io.BytesIO()
    with tarfile.open(fileobj=memory, mode="w:gz") as archive:
        for name, data in files.items():
            item = tarfile.TarInfo(name)
            item.size = len(data)
            archive.addfile(item, io.BytesIO(data))
    return memory.getvalue()


def zipped(data):
    with zipfile.ZipFile(memory := io.BytesIO(), "w") as archive:
        archive.writestr("backup.tar.gz", data)
    return memory.getvalue()


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda data: b"", "is empty"),
        (lambda data: data[:5], "is truncated"),
        (lambda data: data[: len(data) // 2], "is truncated"),
        (lambda data: data[:-4], "is truncated"),
        (lambda data: gzip.decompress(data)[:20_000], "is truncated"),
        (lambda data: data[:-8] + bytes(8), "is corrupt"),
        (lambda data: b"<html>404</html>", "is not a tar archive"),
        (lambda data: gzip.compress(b"select 1;" * 100), "is not a tar archive"),
        (zipped, "is a ZIP file"),
        (lambda data: b"SQLite format 3\0" + bytes(range(256)) * 4, "is an SQLite database"),
        (lambda data: pack({"my/before-1/muster.db": b"", "my/muster.db": b""}), "in the directory my;"),
        (lambda data: pack({"something": b""}), "has no muster.db"),
        (lambda data: pack({"muster.db": b"x" * 200, "metrics.db": b""}), "muster.db is damaged"),
        (lambda data: pack({"muster.db": b"", "metrics.db": b""}), "none of Muster's tables"),
        (lambda data: pack({"muster.dump": b""}), "is a PostgreSQL backup"),
    ],
)
def test_an_unusable_archive_is_refused_with_its_cause(shared, tmp_path, change, cause):
    (tmp_path / "bad").write_bytes(change(shared.archive.read_bytes()))
    with pytest.raises(Unsupported, match=cause):
        shared.restore(tmp_path / "bad")
    assert shared.list_jobs() == ["after", "before"]


@slow
def test_commands_name_the_cause_instead_of_aborting(shared, tmp_path, monkeypatch):
    def end_input(*_):
        raise EOFError

    (tmp_path / "cut").write_bytes(shared.archive.read_bytes()[:2000])
    monkeypatch.setenv("MUSTER_HOME", str(tmp_path / "new"))
    ended = CliRunner().invoke(app, ["restore", str(tmp_path / "cut")])
    assert (ended.exit_code, "is truncated" in ended.output) == (3, True)
    assert not [*(tmp_path / "new").iterdir()]
    monkeypatch.setattr("api.cli.login.read_secret", end_input)  # as after Ctrl-D at the prompt
    ended = CliRunner().invoke(app, ["login", "http://127.0.0.1:1"])
    assert (ended.exit_code, "the input ended unexpectedly" in ended.output) == (3, True)


@pytest.mark.parametrize("mode", ["w", "w:gz", "w:xz"])
def test_a_repacked_archive_is_accepted(shared, tmp_path, mode):
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    extract_archive(shared.archive, tmp_path / "first")
    with tarfile.open(tmp_path / "again", mode) as archive:
        archive.add(tmp_path / "first", ".")  # as `tar -C first -cf again .` does
    extract_archive(tmp_path / "again", tmp_path / "second")
    assert (tmp_path / "second/muster.db").read_bytes() == (tmp_path / "first/muster.db").read_bytes()


@slow
@pytest.mark.parametrize(
    "release", [path for path in RELEASES if (path / "backup.tar.gz").exists()], ids=lambda path: path.name
)
def test_backups_of_earlier_releases_restore_into_an_empty_home(release, tmp_path, monkeypatch):
    monkeypatch.setenv("MUSTER_HOME", str(home := tmp_path / "new"))
    ended = CliRunner().invoke(app, ["restore", str(release / "backup.tar.gz")])
    assert ended.exit_code == 0, ended.output
    assert "unfinished jobs (2)" in ended.output
    assert (load_settings(home).home, (home / "operator.token").exists()) == (home, True)
    with closing(sqlite3.connect(home / "muster.db")) as database:
        [(schema,)] = database.execute("SELECT * FROM alembic_version")
    schemas = {"3af83c1d": "0033", "7d753934": "0034", "8a857128": "0040", "4db9560f": "0043"}
    assert schema == schemas.get(release.name, "0028"), "its release, or 0.2.0, can open it"
    extract_storage(release, home)
    ended = CliRunner().invoke(app, ["storage", "reconcile"])
    assert (ended.exit_code, "goes-on" in ended.output) == (0, False), ended.output
    engines = open_databases(load_settings(home).database_url, load_settings(home).metrics_url)
    assert len(ReferenceStore(engines[0]).load().jobs) == 5
    for engine in engines:
        engine.dispose()


@slow
def test_a_home_directory_may_have_url_syntax_in_its_name(shared, tmp_path, monkeypatch):
    shared.restore(home=(home := tmp_path / "训练 a%20b?c#d"))
    monkeypatch.setenv("MUSTER_HOME", str(home))
    assert CliRunner().invoke(app, ["backup", str(tmp_path)]).exit_code == 0
    (archive,) = set(tmp_path.iterdir()) - {home}
    assert archive.match("muster-*.tar.gz")
    assert "give another name" in CliRunner().invoke(app, ["backup", str(archive)]).output


@slow
def test_paths_of_the_old_home_are_moved(tmp_path):
    (old := tmp_path / "old").mkdir()
    site = Installation(old)
    settings = Settings(home=old, names=("muster.example",), autoscaler=old / "nodes.yaml", local=Path("/no/disk"))
    settings.save()
    back_up(settings, tmp_path / "archive")
    report = site.restore(tmp_path / "archive", new := tmp_path / "new")
    found = load_settings(new)
    assert (found.home, found.names, found.autoscaler) == (new, settings.names, new / "nodes.yaml")
    assert report[1].listings[1].names == ["/no/disk (local)", f"{new}/nodes.yaml (autoscaler)"]
    site.restore(home=(copy := shutil.copytree(old, tmp_path / "copy")))
    assert (load_settings(copy).home, site.list_jobs()) == (copy, ["after", "before"])


@postgres_only
def test_an_empty_home_needs_an_explicit_database(tmp_path, postgres):
    site = Installation(tmp_path, postgres.fresh())
    home = tmp_path / "new"
    with pytest.raises(Unsupported, match="--database URL"):
        site.restore(home=home)
    postgres.execute("CREATE ROLE newcomer LOGIN")
    postgres.execute("CREATE DATABASE moved OWNER newcomer")
    site.restore(home=home, database=(url := postgres.url("moved").replace("muster@", "newcomer@")))
    moved = Databases(home, load_settings(home).database)
    assert (load_settings(home).database, [*ReferenceStore(moved.engine).load().jobs]) == (url, ["before"])
    assert site.list_jobs() == ["after", "before"]
    moved.close()
    site.close()


@postgres_only
def test_an_old_dump_replaces_newer_tables_that_refer_to_its_own(tmp_path, postgres):
    old = open_engine(url := postgres.empty())
    migrate(old, "truth", "0020")
    migrate(old, "bulk", "0003")
    old.dispose()
    site = Installation(tmp_path, postgres.fresh())
    ask(url, f"{OTHERS}; CREATE TABLE trials (id int)")
    site.restore(dump_as_released(url, tmp_path / "old"))
    migrate(site.engine, "truth")
    assert site.list_jobs() == []
    assert ask(site.settings.database, "SELECT to_regclass('results'), to_regnamespace('lab')") == [(None, None)]
    site.close()


OTHERS = """
    CREATE TABLE results (id serial PRIMARY KEY); CREATE INDEX ON results (id); INSERT INTO results DEFAULT VALUES;
    CREATE TABLE "jobs archive" (id int); CREATE VIEW recent AS SELECT * FROM results;
    CREATE SCHEMA lab; CREATE TABLE lab.jobs (id serial PRIMARY KEY); INSERT INTO lab.jobs DEFAULT VALUES;
    CREATE TABLE lab.sweeps (id int); CREATE TABLE lab.alembic_version (version_num text)
"""


def dump_as_released(url, folder):
    """Write a backup of the whole database, as release 0.4.0 does, and return its directory."""
    folder.mkdir()
    command = ["pg_dump", "--format=custom", f"--file={folder / 'muster.dump'}", url.replace("+psycopg", "")]
    subprocess.run(command, check=True)
    return folder


def describe_schema(url):
    """Return the definitions of everything in a database."""
    command = ["pg_dump", "--schema-only", "--no-owner", url.replace("+psycopg", "")]
    lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    # PostgreSQL rewrites the casts in the expression of a check constraint.
    return [line.partition(" CHECK ")[0] for line in lines if not line.startswith(("--", "\\"))]


@postgres_only
def test_backup_and_restore_touch_only_musters_tables(tmp_path, postgres):
    ask(url := postgres.fresh(), OTHERS)
    site = Installation(tmp_path, url)
    (parts := tmp_path / "parts").mkdir()
    extract_archive(site.archive, parts)
    assert b"results" not in (parts / "muster.dump").read_bytes()
    released = dump_as_released(url, tmp_path / "released")
    schema = describe_schema(url)
    for count, (source, jobs) in enumerate([(released, ["after", "before"]), (site.archive, ["before"])], 2):
        ask(url, "INSERT INTO results DEFAULT VALUES; INSERT INTO lab.jobs DEFAULT VALUES")
        site.restore(source)
        assert site.list_jobs() == jobs
        for table in ("recent", "lab.jobs"):
            assert ask(url, f"SELECT count(*), max(id) FROM {table}") == [(count, count)]  # noqa: S608
        assert describe_schema(url) == schema
    RequestStore(site.engine).submit("later", spec(), NOW)  # its event needs the restored sequence
    ask(url, "CREATE VIEW lab.report AS SELECT id FROM jobs")
    with pytest.raises(Unsupported, match=r"lab\.report depends on"):
        site.restore()
    assert site.list_jobs() == ["before", "later"]
    site.close()


@postgres_only
def test_a_dump_is_restored_into_the_schema_of_the_url(tmp_path, postgres):
    site = Installation(tmp_path, url := postgres.fresh())
    ask(url, 'CREATE SCHEMA "Second"')
    site.restore(home=tmp_path / "new", database=(second := f"{url}&options=-csearch_path%3D%22Second%22"))
    counts = 'SELECT (SELECT count(*) FROM public.jobs), (SELECT count(*) FROM "Second".jobs)'
    assert ask(url, counts) == [(2, 1)]
    both = dump_as_released(url, tmp_path / "both")
    ask(second, "UPDATE jobs SET name = 'changed'; UPDATE public.jobs SET name = 'changed'")
    site.restore(both, home=tmp_path / "new")
    assert ask(url, counts) == [(2, 1)]
    assert [ask(each, "SELECT min(name) = 'changed' FROM jobs") for each in (url, second)] == [
        [(True,)],
        [(False,)],
    ]
    site.close()


@postgres_only
def test_tables_of_another_application_with_musters_names_are_never_dropped(tmp_path, postgres):
    site = Installation(tmp_path, postgres.fresh())
    ask(unrelated := postgres.empty(), "CREATE TABLE users (id int); CREATE TABLE alembic_version (version_num text)")
    old = open_engine(outdated := postgres.empty())
    migrate(old, "truth", "0028")
    old.dispose()
    ask(outdated, "CREATE TABLE sweeps (id int)")  # Muster's came later
    for url, names in ((unrelated, "alembic_version, users;"), (outdated, "sweeps;")):
        with pytest.raises(Unsupported, match=f"Muster needs: {names}"):
            site.restore(home=tmp_path / "new", database=url)


@postgres_only
def test_postgres_refusals_change_nothing(tmp_path, postgres):
    site = Installation(tmp_path, postgres.fresh())
    (parts := tmp_path / "parts").mkdir()
    extract_archive(site.archive, parts)
    dump = (parts / "muster.dump").read_bytes()
    for data, cause in ((dump[:6] + b"\x63" + dump[7:], "pg_restore is older"), (dump[:-300], "pg_restore failed")):
        (parts / "muster.dump").write_bytes(data)
        with pytest.raises(Unsupported, match=cause):
            site.restore(parts)
    site.execute("UPDATE alembic_version SET version_num = '9999'")
    with pytest.raises(Unsupported, match="a newer Muster migrated this database"):
        site.restore()
    assert ClockLease(site.engine, "controller").is_held()
    with pytest.raises(Unsupported, match="a controller is active"):
        site.restore()
    assert site.list_jobs() == ["after", "before"]
    site.close()


@slow
def test_a_backup_of_a_newer_release_is_refused(tmp_path):
    site = Installation(tmp_path)
    site.execute("UPDATE alembic_version SET version_num = '9999'")
    back_up(site.settings, tmp_path / "newer")
    with pytest.raises(Unsupported, match="a newer Muster wrote this backup"):
        site.restore(tmp_path / "newer")


def test_a_failed_backup_leaves_no_archive_and_overwrites_none(shared, tmp_path):
    (tmp_path / "archive").write_text("mine")
    with pytest.raises(Unsupported, match="exists"):
        back_up(shared.settings, tmp_path / "archive")
    assert (tmp_path / "archive").read_text() == "mine"
    with pytest.raises(Unsupported, match=r"muster\.db does not exist"):
        back_up(Settings(home=tmp_path), tmp_path / "other")
    with pytest.raises(FileNotFoundError):
        write_archive(tmp_path / "gone", tmp_path / "other")
    assert not (tmp_path / "other").exists()


@postgres_only
def test_a_failed_dump_reports_the_cause(tmp_path, monkeypatch):
    settings = Settings(home=tmp_path, database=f"postgresql+psycopg://nobody@/nothing?host={tmp_path}")
    with pytest.raises(Unsupported, match="pg_dump failed"):
        back_up(settings, tmp_path / "archive")
    monkeypatch.setitem(os.environ, "PATH", str(tmp_path))
    with pytest.raises(Unsupported, match="postgresql-client"):
        back_up(settings, tmp_path / "archive")
    (tmp_path / "pg_dump").write_text(
        "#!/bin/sh\necho 'pg_dump: detail: server version: 17.2; pg_dump version: 15.10 (Debian)' >&2; exit 1"
    )
    (tmp_path / "pg_dump").chmod(0o700)
    with pytest.raises(Unsupported, match=r"version 15, which is older .* install postgresql-client-17"):
        back_up(settings, tmp_path / "archive")
