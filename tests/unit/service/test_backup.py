"""Online backup and restore of the databases."""

import shutil
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from service.errors import NotFound, Unsupported
from service.settings import Settings
from service.store.backup import back_up, restore
from service.store.engine import writing
from service.store.queries import Queries
from service.store.requests import RequestStore
from tests.builders import NOW, spec
from tests.databases import Databases
from tests.postgres import Postgres


@pytest.fixture
def bench(tmp_path: Path, database: str | None) -> Iterator[Databases]:
    made = Databases(tmp_path, database)
    yield made
    made.close()


def test_restore_discards_only_later_changes(bench: Databases, tmp_path: Path, database: str | None) -> None:
    settings = Settings(home=tmp_path, database=database or "")
    settings.save()
    wishes = RequestStore(bench.engine)
    wishes.submit("before", spec(), NOW)
    with writing(bench.engine) as connection:  # as it was before a newer release
        connection.exec_driver_sql("DROP TABLE cordons")
    back_up(settings, tmp_path / "archive")
    wishes.submit("after", spec(), NOW)
    with writing(bench.engine) as connection:
        for table in ("cordons", "of_another_application"):
            connection.exec_driver_sql(f"CREATE TABLE {table} (id INTEGER)")
    bench.close()
    restore(settings, tmp_path / "archive")
    queries = Queries(bench.engine, bench.bulk_engine)
    assert queries.job("before")["phase"] == "WAITING"
    with pytest.raises(NotFound):
        queries.job("after")
    assert not sa.inspect(bench.engine).has_table("cordons"), "migrations make it again"
    assert sa.inspect(bench.engine).has_table("of_another_application") == (database is not None)
    if database is None:
        assert (tmp_path / "before-1" / "muster.db").exists(), "what was there is kept"


def test_repacked_archive_is_accepted(tmp_path: Path) -> None:
    databases, settings = Databases(tmp_path), Settings(home=tmp_path)
    settings.save()
    RequestStore(databases.engine).submit("before", spec(), NOW)
    back_up(settings, tmp_path / "archive")
    databases.close()
    with tarfile.open(tmp_path / "archive") as archive:
        archive.extractall(tmp_path / "unpacked")
    with tarfile.open(tmp_path / "again", "w:gz") as archive:
        archive.add(tmp_path / "unpacked", ".")  # as `tar -C unpacked -czf again .` does
    restore(settings, tmp_path / "again")
    assert Queries(databases.engine, databases.bulk_engine).job("before")["phase"] == "WAITING"


@pytest.mark.postgres
def test_nothing_is_restored_over_the_tables_of_a_newer_release(tmp_path: Path, postgres: Postgres) -> None:
    bench, archive = Databases(tmp_path, postgres.fresh()), tmp_path / "archive"
    settings = Settings(home=tmp_path, database=bench.engine.url.render_as_string(hide_password=False))
    settings.save()
    back_up(settings, archive)
    with writing(bench.engine) as connection:
        connection.exec_driver_sql("UPDATE alembic_version SET version_num = '9999'")
    with pytest.raises(Unsupported, match="a newer Muster migrated this database"):
        restore(settings, archive)
    bench.close()


def test_invalid_archive_changes_nothing(bench: Databases, tmp_path: Path) -> None:
    settings = Settings(home=tmp_path)
    RequestStore(bench.engine).submit("mine", spec(), NOW)
    bench.close()
    with tarfile.open(tmp_path / "other", "x:gz") as archive:
        archive.add(__file__, "something")
    with pytest.raises(Unsupported, match=r"has no muster\.db"):
        restore(settings, tmp_path / "other")
    assert Queries(bench.engine, bench.bulk_engine).job("mine")["phase"] == "WAITING"


def test_archive_is_never_overwritten(bench: Databases, tmp_path: Path) -> None:
    Settings(home=tmp_path).save()
    (tmp_path / "archive").write_text("mine")
    with pytest.raises(FileExistsError):
        back_up(Settings(home=tmp_path), tmp_path / "archive")
    assert (tmp_path / "archive").read_text() == "mine"


@pytest.mark.postgres
def test_failed_backup_reports_the_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = Settings(home=tmp_path, database="postgresql+psycopg://nobody@127.0.0.1:1/nothing")
    with pytest.raises(Unsupported, match="pg_dump failed"):
        back_up(settings, tmp_path / "archive")
    monkeypatch.setattr(shutil, "which", lambda name: None)
    with pytest.raises(Unsupported, match="postgresql-client"):
        back_up(settings, tmp_path / "other")
    assert not (tmp_path / "other").exists(), "no archive that looks like one"
