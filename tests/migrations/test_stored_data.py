"""The stored data of every release opens whole: each row, each resource of the API and each checkpoint."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import get_args

import pytest

from api.responses import Part
from service.store.engine import migrate, open_engine
from tests.migrations.kept import PAUSED, RELEASES, bring
from tests.support.api.bench import Bench
from tests.support.checkpoint_files import why_broken
from tests.support.databases import FILES
from tests.support.documented import find_undocumented
from tests.support.moved_rows import check_same_rows, move
from workers.common.storage.checkpoints.lineage import Broken, Checkpoint, read_lineage

pytestmark = [pytest.mark.release]
PARTS = {*get_args(Part), "replays", "drills", "profiles"} - {"layouts"}
"""A job's resources. No stored job has the cost profile that `layouts` needs."""


def count_rows(home: Path) -> dict[str, int]:
    """Return the number of rows of each table."""
    counts = {}
    for name in FILES.values():
        with closing(sqlite3.connect(home / name)) as database:
            for (table,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
                [(counts[f"{name} {table}"],)] = database.execute(f"SELECT count(*) FROM {table}")  # noqa: S608
    return counts


def migrate_files(home: Path) -> None:
    for schema, name in FILES.items():
        engine = open_engine(f"sqlite:///{home / name}", "OFF")
        migrate(engine, schema)
        engine.dispose()


def read(bench: Bench, path: str):
    response = bench.operator.get(path)
    assert response.status_code == 200, f"{path}: {response.text}"
    assert find_undocumented(response) == []
    return response.json()


each_installation = pytest.mark.parametrize(
    "stored", [*RELEASES, *PAUSED], ids=lambda path: str(path.relative_to(Path(__file__).parent))
)


@each_installation
def test_installation_opens_whole(stored, tmp_path):
    bring(stored, tmp_path)
    before = count_rows(tmp_path)
    migrate_files(tmp_path)
    after = count_rows(tmp_path)
    assert [table for table, count in before.items() if after.get(table, 0) < count] == []
    with closing(Bench(tmp_path)) as bench, bench.operator:  # otherwise each request starts an event loop
        jobs = [job["id"] for job in read(bench, "/v1/jobs")["jobs"]]
        assert len(jobs) == before["muster.db jobs"]
        for job in jobs:
            if not read(bench, f"/v1/jobs/{job}")["spec"].get("script"):
                read(bench, f"/v1/jobs/{job}/fingerprints")
            parts = {part: read(bench, f"/v1/jobs/{job}/{part}") for part in PARTS}
            assert parts["events"]["items"]
        sweeps = [read(bench, f"/v1/sweeps/{sweep['id']}") for sweep in read(bench, "/v1/sweeps")["items"]]
        assert [sweep["phase"] for sweep in sweeps] == ["PAUSED"] * before.get("muster.db sweeps", 0)
        entries = [entry for job in jobs for entry in read_lineage(bench.storage, job)]
        assert not any(isinstance(entry, Broken) for entry in entries)
        assert {why_broken(bench.storage, entry) for entry in entries if isinstance(entry, Checkpoint)} == {None}


@pytest.mark.postgres
@pytest.mark.sample(2)
@each_installation
def test_installation_moves_to_postgres_whole(stored, tmp_path, postgres):
    bring(stored, tmp_path)
    assert len(move(tmp_path, url := postgres.empty())) == 1, "no value has changed"
    assert check_same_rows(tmp_path, url) > 50
