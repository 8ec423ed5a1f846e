"""Job deletion: what it removes, what it leaves, crashes, and concurrent users of the job."""

import os
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest
import sqlalchemy as sa

from api.rest.routes import export, stream
from service.control.state.job import Event
from service.controller.retention import Retention
from service.errors import JobKept
from service.housekeeping.tasks import clean_up, purge_deleted_jobs
from service.store import tables as t
from service.store.bulk_tables import bulk_metadata
from service.store.job_state import cleanup
from service.store.tracking import TrackStore
from tests.migrations.kept import RELEASES, bring
from tests.support.api.bench import SPEC, Bench
from tests.support.api.ended_jobs import SHARD, clean_up_after, end, execute, let_pass, list_ids, save, select, submit
from workers.common.errors import StorageError
from workers.common.jobfolder import bundle
from workers.common.messages.reason import Reason
from workers.common.storage import folder
from workers.common.storage.artifacts.uploads import data_key
from workers.common.storage.checkpoints.lineage import abandon, branch
from workers.common.storage.checkpoints.verifying import find
from workers.common.wire.fingerprints import Fingerprint
from workers.common.wire.reports import Record

OUTLIVE_THEIR_JOB = {"trials", "tombstones", "usage_records", "webhook_deliveries"}
DATA = b"rows" * 100
DIGEST = bundle.digest_of(DATA)
slow = pytest.mark.slow
BULK_TABLES = bulk_metadata.tables.keys() - {"capacity_changes"}


@pytest.fixture
def both(tmp_path, database):
    made = Bench(tmp_path, database)
    yield made
    made.close()


def fill(bench, **changes):
    """Create an ended job with a row in every table that is deleted with it, and files of every kind."""
    job = submit(bench, **changes)
    now = bench.now
    save(bench, job, 4)
    drill = bench.backend.drills.begin(job, ["kill"], 0, None, now)
    for table, values in {
        t.generations: {
            "number": 1,
            "state": "ENDED",
            "hosts": [1],
            "why": "",
            "planned_at": now,
            "secret": "",
            "addresses": [],
            "ended_at": now,
            "seconds": {},
        },
        t.hosts: {"number": 1, "generation": 1, "node": "a", "state": "GONE"},
        t.strikes: {"drill": drill, "number": 1, "fault": "kill", "host": 1, "generation": 1, "term": 1, "at": now},
        t.profiles: {"steps": 1, "created": now},
        t.ranks: {"host": 1, "generation": 1, "node": "a", "pid": 1, "state": "training"},
        t.queue: {"position": 1, "held_by": ""},
        t.cleanup.pruned_jobs: {},
        t.cleanup.job_storage: {"version": "", "sizes": {}},
    }.items():
        execute(bench, sa.insert(table).values(job=job, **values))
    records = [Record("metric", 1, step, "loss", 1.0) for step in range(600)]
    records += [Record("line", 1, 1, "hello", 0.0), Record("epoch", 1, 4, "ledger", 0.0)]
    records.append(Record("fingerprint", 1, 1, Fingerprint(0, bytes(400), b"", b"").to_text(), 0.0))
    bench.lead().bulk.take(job, 1, len(records), records, now)
    for name in ("result.json", "profiles/00000001/1.muster", "files/.cache/x", "saves/.a.staging"):
        bench.storage.put(f"jobs/{job}/{name}", b"{}")
    folder.FolderStorage(bench.backend.home).put(f"tensorboard/{changes.get('name', 'job')}-{job}/events", b"x")
    return end(bench, job)


def find_traces(bench, job):
    """Return the tables and the paths that mention a job."""
    tables = [(bench.engine, table) for table in cleanup.JOB_TABLES]
    tables += [(bench.bulk_engine, table) for table in bulk_metadata.sorted_tables if table.name in BULK_TABLES]
    found = {table.name for engine, table in tables if select(engine, sa.select(table).where(table.c.job == job))}
    return found | {path.parent.name for path in bench.backend.home.rglob(f"*{job}")}


def delete(bench, job):
    answer = bench.user.delete(f"/v1/jobs/{job}")
    assert answer.status_code == 202, answer.text
    purge_deleted_jobs(bench.backend)


def test_every_table_with_a_job_column_is_cleaned_or_exempt():
    def refers_to_jobs(table):
        return {"job", "job_id"} & {*table.c.keys()} or any(key.references(t.jobs) for key in table.foreign_keys)

    tables = {name: table for name, table in t.metadata.tables.items() if refers_to_jobs(table)}
    assert tables.keys() == {table.name for table in cleanup.JOB_TABLES} | OUTLIVE_THEIR_JOB
    assert not any(key.references(t.jobs) for name in OUTLIVE_THEIR_JOB for key in tables[name].foreign_keys)


@slow
def test_deletion_removes_all_rows_and_files_of_one_job(both, monkeypatch):
    monkeypatch.setattr(cleanup, "BATCH_ROWS", 250)
    monkeypatch.setattr(cleanup, "BATCH_PAUSE_SECONDS", 0)
    job = fill(both, name="训练 [a]*")
    other = fill(both)
    everything = {table.name for table in cleanup.JOB_TABLES} | {*BULK_TABLES, "jobs", "tensorboard"}
    assert find_traces(both, job) == everything
    assert both.user.delete(f"/v1/jobs/{job}").json() == {"id": job, "name": "训练 [a]*"}
    assert find_traces(both, job) == {*BULK_TABLES, "jobs", "tensorboard"}, "the request does no bulk work"
    assert both.user.get(f"/v1/jobs/{job}").status_code == both.user.delete(f"/v1/jobs/{job}").status_code == 404
    purge_deleted_jobs(both.backend)
    assert (find_traces(both, job), find_traces(both, other)) == (set(), everything)
    assert len(both.backend.cleanup.list_tombstones(is_visited=True)) == 1


@slow
def test_only_ended_jobs_are_deleted_and_not_by_readers(bench):
    job = submit(bench)
    answer = bench.user.delete(f"/v1/jobs/{job}")
    assert (answer.status_code, f"muster cancel {job}" in answer.json()["detail"]) == (409, True)
    assert bench.reader.delete(f"/v1/jobs/{end(bench, job)}").status_code == 403
    assert list_ids(bench) == [job]


@slow
def test_housekeeping_completes_a_failed_purge_and_removes_late_writes(bench, monkeypatch):
    job = fill(bench)
    with monkeypatch.context() as patch:
        patch.setattr(folder, "_remove_tree", Mock(side_effect=PermissionError))
        delete(bench, job)
        clean_up_after(bench, days=31)
    assert "jobs" in find_traces(bench, job)
    other = fill(bench)
    delete(bench, other)
    bench.storage.put(f"jobs/{other}/saves/late/piece", b"from an orphaned rank")
    clean_up(bench.backend)
    assert find_traces(bench, job) == find_traces(bench, other) == set()
    assert [item.job for item in bench.backend.cleanup.list_tombstones(is_visited=True)] == [other]


@slow
def test_several_processes_may_purge_at_once(both):
    job = fill(both)
    for number in range(50):
        both.storage.put(f"jobs/{job}/files/{number % 5}/{number}", b"")
    with ThreadPoolExecutor(3) as pool:
        statuses = pool.map(lambda _: both.user.delete(f"/v1/jobs/{job}").status_code, range(3))
        assert sorted(statuses) == [202, 404, 404]
        list(pool.map(lambda _: abandon(both.storage, job), range(3)))
        list(pool.map(lambda _: purge_deleted_jobs(both.backend), range(3)))
    assert find_traces(both, job) == set()


def test_removal_follows_no_symbolic_link_and_handles_read_only_folders(tmp_path):
    storage = folder.FolderStorage(tmp_path)
    for key in ("jobs/a/files/locked/x", "jobs/b/saves/piece"):
        storage.put(key, b"x")
    (tmp_path / "jobs/a/files/locked").chmod(0o500)
    for link in ("jobs/a/files/other", "jobs/a/saves"):
        (tmp_path / link).symlink_to(tmp_path / "jobs/b/saves")
    abandon(storage, "a")
    for prefix in ("", "jobs/", "jobs/..", "../x"):
        with pytest.raises(StorageError):
            storage.delete_tree(prefix)
    assert [item.key for item in storage.scan("jobs")] == ["jobs/b/saves/piece"]


@slow
def test_descendants_outlive_their_source(bench):
    source = fill(bench)
    bench.storage.put(f"jobs/{source}/revisions/model", b"commit")
    child = end(bench, submit(bench, start_from={"job": source}))
    delete(bench, source)
    grandchild = submit(bench, start_from={"job": child})
    assert bench.user.post(f"/v1/jobs/{child}/clone", json={}).status_code == 201
    delete(bench, child)
    clean_up(bench.backend)
    clean_up_after(bench, days=4)
    assert bench.storage.read(find(bench.storage, grandchild, 4).manifest["pieces"][0]["key"]) == SHARD
    assert bench.storage.read(f"jobs/{grandchild}/revisions/model") == b"commit"
    assert bench.user.get(f"/v1/jobs/{grandchild}").status_code == 200
    assert bench.user.post(f"/v1/jobs/{grandchild}/clone", json={}).status_code == 201


@slow
@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_checkpoints_of_earlier_releases_are_self_contained(release, tmp_path):
    bring(release, tmp_path)
    storage = folder.FolderStorage(tmp_path / "storage")
    sources = [path.name for path in (tmp_path / "storage/jobs").iterdir() if find(storage, path.name, None)]
    assert sources
    for source in sources:
        branch(storage, find(storage, source, None), f"child-{source}")
        abandon(storage, source)
        assert find(storage, f"child-{source}", None) is not None


@slow
@pytest.mark.parametrize("operation", ["list", "copy"])
def test_a_submission_that_races_with_the_deletion_of_its_source_creates_nothing(bench, monkeypatch, operation):
    source = fill(bench)
    original = getattr(bench.storage, operation)
    bench.storage.put(f"jobs/{source}/revisions/model", b"commit")

    def delete_first(key, *rest):
        if key.startswith(f"jobs/{source}/revisions") and source in list_ids(bench):
            delete(bench, source)
        return original(key, *rest)

    monkeypatch.setattr(bench.storage, operation, delete_first)
    assert bench.submit(start_from={"job": source}).status_code == 503
    assert (list_ids(bench), bench.storage.list("jobs")) == ([], [])
    assert bench.submit(start_from={"job": source}).status_code == 422


@slow
def test_a_late_retry_does_not_run_a_deleted_job_again(both):
    delete(both, end(both, submit(both, key="once")))
    assert both.submit(key="once").status_code == 409
    clean_up_after(both, days=30)
    assert both.submit(key="once").status_code == 201


@slow
def test_a_baseline_run_is_needed_until_the_drilled_job_ends(bench):
    job = submit(bench)
    baseline = end(bench, submit(bench, labels={"keep": ""}))
    bench.backend.drills.begin(job, ["kill"], 0, baseline, bench.now)
    with pytest.raises(JobKept):  # so that the deletion of its sweep continues
        bench.backend.cleanup.delete_job(baseline, bench.now, spares_kept=True)
    assert bench.user.delete(f"/v1/jobs/{baseline}").status_code == 409
    end(bench, job)
    delete(bench, baseline)
    [report] = bench.user.get(f"/v1/jobs/{job}/drills").json()["items"]
    assert (report["twin"], report["equals_twin"]) == (baseline, None)


@slow
def test_the_controller_and_the_tracker_survive_a_deletion(both):
    job = fill(both, checkpoint={"keep": 1})
    found = Future()
    save(both, job, 8)
    stores = both.lead()
    retention = Retention(stores, Mock(submit=lambda *_: found))
    retention.start_verification(stores.jobs.load(job).snapshot)
    delete(both, job)
    found.set_result((None, []))
    retention.prune(both.now)
    stores.jobs.add_events(job, 1, [Event("TROUBLE", Reason("late"))], both.now)
    TrackStore(both.engine, both.bulk_engine).add_event(job, "late", both.now)
    assert stores.jobs.gone_hosts([job]) == {(job, 1): "a"}
    assert find_traces(both, job) == set()


@slow
def test_a_stream_ends_when_its_job_is_deleted(bench, monkeypatch):
    job = end(bench, submit(bench))

    monkeypatch.setattr(stream, "_lines", lambda *_: bench.backend.cleanup.delete_job(job, bench.now) and [])
    text = bench.user.get(f"/v1/jobs/{job}/stream", params={"lines": True}).text
    assert (list_ids(bench), "event: job" in text) == ([], False)


@slow
def test_an_export_of_a_job_that_is_being_deleted_is_not_sent(bench, monkeypatch):
    job = end(bench, submit(bench))
    monkeypatch.setattr(
        export, "_find_output_files", lambda *_: bench.backend.cleanup.delete_job(job, bench.now) and []
    )
    assert bench.user.get(f"/v1/jobs/{job}/export").status_code == 404


def leave_inputs_unused(bench):
    """Delete the only job that uses the bundle and the data, and let housekeeping notice it."""
    bench.backend.uploads.append(DIGEST, len(DATA), 0, DATA)
    job = end(bench, submit(bench, data={"rows": DIGEST}))
    os.utime(bench.storage.place(data_key(DIGEST)), (0, (bench.now - timedelta(days=9)).timestamp()))
    clean_up(bench.backend)
    clean_up_after(bench, days=9)
    delete(bench, job)
    clean_up(bench.backend)


def list_inputs(bench):
    return [key.partition("/")[0] for prefix in ("bundles", "data", "uploads") for key in bench.storage.list(prefix)]


@slow
def test_unused_inputs_are_collected_after_the_grace_period(both):
    leave_inputs_unused(both)
    clean_up_after(both, days=2, hours=23)
    assert list_inputs(both) == ["bundles", "data"]
    clean_up_after(both, hours=1)
    assert (list_inputs(both), both.backend.requests.has_bundle(both.digest)) == ([], False)
    assert both.submit().status_code == 201, "the bundle can be uploaded again"


@slow
@pytest.mark.parametrize("moment", ["after the upload", "before the insert", "after the mark was read"])
def test_an_input_that_is_about_to_be_used_is_not_collected(bench, monkeypatch, moment):
    leave_inputs_unused(bench)
    let_pass(bench, days=5)

    def upload():
        bench.upload()
        assert bench.user.get(f"/v1/data/{DIGEST}").json()["is_complete"]

    def run_first(owner, name, action):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, **named: (action(), original(*given, **named))[1])

    if moment == "before the insert":
        run_first(bench.backend.requests, "submit", lambda: clean_up(bench.backend))
    elif moment == "after the upload":
        upload()
        clean_up(bench.backend)
    else:
        run_first(bench.backend.cleanup.inputs, "collect", upload)
        clean_up(bench.backend)
    assert (
        bench.user.post("/v1/jobs", json=SPEC | {"bundle": bench.digest, "data": {"rows": DIGEST}}).status_code == 201
    )
    assert list_inputs(bench) == ["bundles", "data"]
