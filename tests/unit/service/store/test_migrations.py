"""Databases of every release migrate to the current schema without data loss."""

import shutil
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from service.control.effects import work_of
from service.control.state.job import Phase
from service.store.access.identity import IdentityStore
from service.store.engine import Schema, disposing, migrate, open_engine, reading, writing
from service.store.job_state.jobs import JobStore
from service.store.job_state.listing import Listing
from service.store.job_state.queries import Queries
from service.store.job_state.requests import RequestStore
from service.store.tables.identity import audit_log, users
from service.store.telemetry.metrics import Series
from tests.migrations.kept import RELEASES, bring
from tests.support.builders import NOW
from tests.support.databases import Databases
from workers.common.storage.checkpoints.lineage import read_lineage
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.folder import FolderStorage

SCHEMAS: dict[str, Schema] = {"muster.db": "truth", "metrics.db": "bulk"}


@pytest.fixture(scope="module", params=RELEASES, ids=lambda path: path.name)
def files(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copies of a release's files, which the tests only read."""
    folder = tmp_path_factory.mktemp("release")
    bring(request.param, folder)
    return folder


@pytest.fixture(scope="module")
def migrated(files: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A release's SQLite files in the current schema, which the tests copy."""
    folder = tmp_path_factory.mktemp("migrated")
    for path in files.glob("*.db*"):
        shutil.copy(path, folder)
    renew(folder)
    return folder


@pytest.fixture(scope="module")
def templates() -> dict[str, str]:
    """The PostgreSQL database with each release's migrated rows, which the tests copy."""
    return {}


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.postgres)])
def kept(request: pytest.FixtureRequest, files: Path, templates: dict[str, str], tmp_path: Path) -> Iterator[Databases]:
    """Provide a release's rows, migrated to the current schema, in SQLite or PostgreSQL."""
    url = None
    if request.param == "postgres":
        postgres = request.getfixturevalue("postgres")
        release = request.node.callspec.params["files"].name
        if release not in templates:
            template = postgres.empty()
            move(files, template)
            templates[release] = sa.make_url(template).database
        url = postgres.fresh(templates[release])
    else:
        shutil.copytree(request.getfixturevalue("migrated"), tmp_path, dirs_exist_ok=True)
    databases = Databases(tmp_path, url)
    yield databases
    databases.close()


def renew(files: Path) -> None:
    """Migrate a release's SQLite files to the current schema."""
    for name, schema in SCHEMAS.items():
        engine = open_engine(f"sqlite:///{files / name}")
        migrate(engine, schema)
        engine.dispose()


def move(files: Path, url: str) -> None:
    """Copy a release's rows into PostgreSQL with that release's schema, and migrate them."""
    target = open_engine(url)
    for name, schema in SCHEMAS.items():
        source = sa.create_engine(f"sqlite:///{files / name}")
        tables = sa.MetaData()
        with source.connect() as old, target.connect() as new:
            tables.reflect(old)
            history = "alembic_version" if schema == "truth" else "alembic_version_bulk"
            version = old.scalar(sa.select(tables.tables[history].c.version_num))
            migrate(target, schema, str(version))
            for table in tables.sorted_tables:
                rows = [dict(row) for row in old.execute(sa.select(table)).mappings()]
                if rows and not table.name.startswith("alembic"):
                    copy = sa.Table(table.name, sa.MetaData(), autoload_with=new)
                    new.execute(sa.delete(copy))  # a migration may have inserted a default row
                    new.execute(sa.insert(copy), _utc(rows))
            if schema == "truth":
                new.exec_driver_sql("SELECT setval(pg_get_serial_sequence('events', 'id'), max(id)) FROM events")
            new.commit()
        migrate(target, schema)
        source.dispose()
    target.dispose()


def _utc(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """SQLite has no zones."""
    return [
        {key: value.replace(tzinfo=UTC) if isinstance(value, datetime) else value for key, value in row.items()}
        for row in rows
    ]


def named(queries: Queries, name: str) -> str:
    (job,) = (row["id"] for row in queries.jobs(Listing())[0] if row["name"] == name)
    return str(job)


def test_release_fixtures_exist() -> None:
    expected = ["3af83c1d", "4db9560f", "6bc8056", "7d753934", "8a857128", "bac0e278", "f36d8d5", "v0.1.0"]
    assert [path.name for path in RELEASES] == expected


def test_jobs_keep_their_outcomes(kept: Databases) -> None:
    queries = Queries(kept.engine, kept.bulk_engine)
    assert {row["name"]: row["phase"] for row in queries.jobs(Listing())[0]} == {
        "trained": "SUCCEEDED",
        "failed": "FAILED",
        "cancelled": "CANCELLED",
        "running": "RUNNING",
        "goes-on": "RUNNING",
    }
    failure = queries.job(named(queries, "failed"))["failure"]
    assert " 3 is nan" in failure["traceback"] or "is nan (micro-batch 3," in failure["text"]


def test_job_that_lost_a_rank_keeps_its_history(kept: Databases) -> None:
    queries = Queries(kept.engine, kept.bulk_engine)
    job = named(queries, "trained")
    result = queries.job(job)["result"]
    assert result["evaluation"]["eval_accuracy"] >= 0.97
    outcomes = [row["outcome"] for row in queries.generations(job)]
    assert (outcomes[0], outcomes[-1]) == ("RANK_CRASH", "FINISHED")
    assert len(queries.epochs(job)) == 20
    assert [row["step"] for row in queries.metrics(job, Series("loss"))] == list(range(1, result["steps"] + 1))


def test_running_job_is_loaded_by_the_current_controller(kept: Databases, files: Path) -> None:
    queries = Queries(kept.engine, kept.bulk_engine)
    jobs = JobStore(kept.engine, term=1)
    snapshot = jobs.load(named(queries, "running")).snapshot
    assert snapshot.job.phase is Phase.RUNNING
    assert snapshot.generation is not None
    assert {host.number for host in snapshot.hosts} >= set(snapshot.generation.hosts)
    has_check = any(files.glob("storage/jobs/*/conformance"))  # from release 0.3.0 on
    assert work_of(snapshot.job, 9, "").conformance == ("auto" if has_check else "off")
    assert ("conformance_off" in str(queries.job(snapshot.job.id)["conformance_parts"])) != has_check


def test_checkpoints_are_readable(kept: Databases, files: Path) -> None:
    job = named(Queries(kept.engine, kept.bulk_engine), "goes-on")
    storage = FolderStorage(files / "storage")
    loaded = load_newest(storage, job, below=read_lineage(storage, job)[-1].number + 1)
    assert (loaded.step, loaded.skipped) == (80, ())
    assert loaded.tensors


def test_a_migrated_database_takes_new_events(kept: Databases) -> None:
    queries = Queries(kept.engine, kept.bulk_engine)
    wishes = RequestStore(kept.engine)
    job = named(queries, "running")
    wishes.cancel(job, NOW)
    assert queries.events(job, 0, 1000)[-1]["kind"] == "CANCEL"


@pytest.mark.slow
def test_the_last_sign_in_comes_from_the_audit_log(tmp_path: Path) -> None:
    sign_in = {"user": "ann", "action": "sign in with OIDC", "target": "", "team": "", "status": 200}
    entries = [sign_in, sign_in, sign_in | {"status": 403}, sign_in | {"action": "sign in with token"}]
    with disposing(open_engine(f"sqlite:///{tmp_path / 'muster.db'}")) as engine:
        migrate(engine, "truth", "0035")
        with writing(engine) as connection:
            connection.execute(sa.insert(users), [{"name": name, "subject": name} for name in ("ann", "bob")])
            rows = [entry | {"at": NOW + timedelta(days=day)} for day, entry in enumerate(entries)]
            connection.execute(sa.insert(audit_log), rows)
        migrate(engine, "truth")
        assert [user["signed_in"] for user in IdentityStore(engine).list_users()] == [NOW + timedelta(1), None, None]


def test_old_metric_points_are_aggregated(kept: Databases) -> None:
    queries = Queries(kept.engine, kept.bulk_engine)
    job = named(queries, "trained")
    (row,) = queries.metrics(job, Series("loss", buckets=1))
    assert row["count"] == len(queries.metrics(job, Series("loss", limit=100_000)))


@pytest.mark.parametrize("kept", ["sqlite"], indirect=True)
def test_no_reference_dangles(kept: Databases) -> None:
    for engine in (kept.engine, kept.bulk_engine):
        with reading(engine) as connection:
            assert connection.execute(sa.text("PRAGMA foreign_key_check")).all() == []
