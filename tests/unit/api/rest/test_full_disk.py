"""The API and its databases on a full or read-only disk."""

import os
import subprocess
import sys

import pytest
from msgspec.structs import replace

from service.control.state.job import Snapshot
from service.control.state.observation import Reporting, Seen
from service.controller.status import StatusWriter
from service.errors import StoreUnwritable, Unsupported
from service.housekeeping.tasks import purge_deleted_jobs, watch_disks
from service.install.home import make_writable
from service.store.engine import disposing, open_databases, open_engine, wait_for_database, writing
from service.store.lease import new_term
from service.store.reserve import fill_reserve, measure_reserve, spend_reserve
from tests.support.api.bench import Bench
from tests.support.api.ended_jobs import end, submit, write_lines
from tests.support.builders import NOW, capacity, report
from tests.support.builders import job as build_job
from tests.support.databases import put_files
from tests.support.disks import fill, full, needs_mounts, read_only, small_disk
from workers.common.storage.disks import measure_disk
from workers.common.wire.reports import Usage

pytestmark = needs_mounts
MIB = 1 << 20
CRASH_WITH_OPEN_DATABASES = """
import os, sqlite3, sys
cursors = [sqlite3.connect(path).execute("PRAGMA schema_version") for path in sys.argv[1:]]
os._exit(0)
"""


@pytest.fixture
def disk():
    with small_disk(48) as folder:
        yield folder


@pytest.fixture
def bench(disk):
    made = Bench(disk)
    made.bulk_engine.connect().close()  # as at the API's startup
    watch_disks(made.backend)
    yield made
    made.close()


def open_home(disk):
    return open_databases(f"sqlite:///{disk}/muster.db", f"sqlite:///{disk}/metrics.db")


def test_the_status_names_the_folder_without_a_write(bench, disk):
    waiting = submit(bench)
    ended = end(bench, submit(bench))
    before = bench.user.get(f"/v1/jobs/{waiting}")
    with full(disk):
        watch_disks(bench.backend)
        status = bench.user.get(f"/v1/jobs/{waiting}", headers={"If-None-Match": before.headers["etag"]}).json()
        assert status["reason"] == f"the disk of {disk} is full; free space on it (last status: submitted)"
        listed = {job["id"]: job["reason"] for job in bench.user.get("/v1/jobs").json()["jobs"]}
        assert listed == {waiting: status["reason"], ended: "submitted"}
        refused = bench.user.post(f"/v1/jobs/{waiting}/pause")
        assert (refused.status_code, refused.json()["detail_parts"]["kind"]) == (503, "database_unwritable")
        assert f"the disk of {disk} is full" in refused.json()["detail"]
    watch_disks(bench.backend)
    assert bench.user.get(f"/v1/jobs/{waiting}").json() == before.json()


@pytest.mark.slow
def test_every_read_request_works_on_a_full_disk(bench, disk):
    job = end(bench, submit(bench))
    bench.now = bench.now.replace(year=bench.now.year + 1)  # the job's sizes would be cached
    member = bench.member("ann", "default")
    paths = [path.replace("{job}", job) for path, methods in bench.app.openapi()["paths"].items() if "get" in methods]
    paths = [path for path in paths if "{" not in path]
    with full(disk):
        answers = [client.get(path).status_code for path in paths for client in (member, bench.operator)]
    assert len(paths) > 30
    assert answers == [client.get(path).status_code for path in paths for client in (member, bench.operator)]


def test_jobs_are_cancelled_and_deleted_on_a_full_disk_and_audited_later(bench, disk):
    waiting = submit(bench)
    first = end(bench, submit(bench))
    second = end(bench, submit(bench))
    bench.storage.put(f"jobs/{second}/saves/one/piece", bytes(8 * MIB))
    link = bench.user.post("/v1/links").json()["path"]
    for method, path in (
        ("POST", f"/v1/jobs/{waiting}/cancel"),
        *(("DELETE", f"/v1/jobs/{j}") for j in (first, second)),
    ):
        fill(disk)  # other writers take what the reserve has released
        assert bench.user.request(method, path).status_code == 202
    fill(disk)
    assert bench.client(None).get(link).status_code == 200
    fill(disk)
    assert measure_reserve(disk) < 3 * MIB
    for _ in range(2):  # the first job frees nothing, so its purge is recorded only after the second one's
        purge_deleted_jobs(bench.backend)
    watch_disks(bench.backend)
    assert (measure_disk(disk)[1] > 4 * MIB, measure_reserve(disk)) == (True, 3 * MIB)
    assert bench.backend.cleanup.list_tombstones(is_visited=False) == []
    entries = bench.operator.get("/v1/audit", params={"action": "DELETE"}).json()["items"]
    assert sorted(entry["target"] for entry in entries) == [first, second]


@pytest.mark.slow
def test_a_deleted_log_returns_its_space(bench, disk):
    job = end(bench, submit(bench))
    write_lines(bench, job, *["x" * 1000] * 5000)
    assert (disk / "metrics.db").stat().st_size > 5 * MIB
    with full(disk):
        bench.user.delete(f"/v1/jobs/{job}")
        purge_deleted_jobs(bench.backend)
        assert (disk / "metrics.db").stat().st_size < MIB


def test_background_work_leaves_a_part_of_the_reserve(disk):
    def write():
        raise StoreUnwritable("full", disk)

    fill_reserve(disk)
    for share, left in ((0.25, 768 << 10), (0.25, 768 << 10), (0, 0)):
        with pytest.raises(StoreUnwritable):
            spend_reserve(write, share)
        assert measure_reserve(disk) == left


@pytest.mark.postgres
def test_a_full_postgresql_disk_is_named(postgres):
    engine = open_engine(postgres.fresh())
    with (
        pytest.raises(StoreUnwritable, match="PostgreSQL server is full"),
        disposing(engine),
        writing(engine) as writer,
    ):
        writer.exec_driver_sql("DO $$ BEGIN RAISE disk_full; END $$")


def test_deletion_is_refused_on_a_read_only_disk(bench, disk):
    job = end(bench, submit(bench))
    for folder in (disk, disk / "storage"):
        with read_only(folder):
            refused = bench.user.delete(f"/v1/jobs/{job}")
        assert (refused.status_code, refused.json()["detail_parts"]["kind"]) == (503, "deletion_refused")
        assert f"{folder} is on a read-only file system" in refused.json()["detail"]
    assert bench.user.delete(f"/v1/jobs/{job}").status_code == 202


def test_a_purge_waits_for_a_read_only_storage(bench, disk):
    job = end(bench, submit(bench))
    bench.save(job)
    bench.user.delete(f"/v1/jobs/{job}")
    with read_only(disk / "storage"):
        purge_deleted_jobs(bench.backend)
    purge_deleted_jobs(bench.backend)
    assert bench.storage.list("jobs") == []


@pytest.mark.slow
def test_a_database_that_was_opened_read_only_accepts_writes_later(disk):
    put_files(disk)
    subprocess.run([sys.executable, "-c", CRASH_WITH_OPEN_DATABASES, *disk.glob("*.db")], check=True)
    subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
    engine, bulk = open_home(disk)
    with pytest.raises(StoreUnwritable, match="read-only file system"):
        new_term(engine, "test", NOW)
    subprocess.run(["mount", "-o", "remount,rw", disk], check=True)
    assert wait_for_database(lambda: new_term(engine, "test", NOW)) == 1
    engine.dispose()
    bulk.dispose()


@pytest.mark.slow
def test_a_component_opens_its_databases_on_a_full_disk(disk):
    put_files(disk)
    fill_reserve(disk)
    with full(disk):
        for engine in open_home(disk):
            with writing(engine):
                pass
            engine.dispose()


def test_muster_up_uses_the_reserve_or_names_the_cause(disk):
    fill_reserve(disk)
    with full(disk):
        assert make_writable(disk).parts == {"kind": "disk_full", "values": {"folder": str(disk)}}
        fill(disk)
        with pytest.raises(Unsupported, match=f"the disk of {disk} is full"):
            make_writable(disk)
    with read_only(disk), pytest.raises(Unsupported, match="read-only file system"):
        make_writable(disk / "new")


@pytest.mark.slow
def test_the_cli_needs_no_temporary_directory():
    code = "import tempfile; tempfile._candidate_tempdir_list = list; from api.cli.__main__ import main; main()"
    ended = subprocess.run([sys.executable, "-c", code, "delete", "--help"], capture_output=True, check=False)
    assert ended.returncode == 0, ended.stderr


def test_free_space_is_listed_and_exported(bench, disk):
    status = StatusWriter(bench.lead().jobs)
    seen = replace(report(1).report, node="a", usage=Usage(1, 1, 9 * MIB, 4096))
    status.show_ranks(Snapshot(build_job(id=submit(bench)), None, ()), Seen({1: Reporting(seen)}))
    status.show_nodes(capacity(a=4), NOW)
    watch_disks(bench.backend)
    free = os.statvfs(disk).f_bavail * os.statvfs(disk).f_frsize
    disks = bench.user.get("/v1/disks").json()["items"]
    assert [(each["purpose"], each["folder"] or each["node"], each["size"], each["free"]) for each in disks] == [
        ("home", str(disk), 48 * MIB, free),
        ("storage", f"{disk}/storage", 48 * MIB, free),
        ("scratch", "node-a", 9 * MIB, 4096),
    ]
    assert [bool(each["problem"]) for each in disks] == [False, False, True]
    with full(disk):
        watch_disks(bench.backend)
        metrics = bench.reader.get("/metrics").text
    for name in ("muster_disk_free_bytes", "muster_disk_writable"):
        assert f'{name}{{folder="{disk}",node="",purpose="home"}} 0.0' in metrics
