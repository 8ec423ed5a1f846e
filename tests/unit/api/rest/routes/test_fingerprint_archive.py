"""Long fingerprints move from the database to the job's storage, and diffs and replays find them there."""

import io
import zipfile
from contextlib import closing
from dataclasses import replace

import pytest

from service.control.decide import Decision
from service.control.state.job import Phase
from service.housekeeping import fingerprints as archiving
from service.housekeeping.tasks import archive_fingerprints
from service.store.engine import disposing, migrate, open_engine, writing
from service.store.job_state.cleanup import CleanupStore
from service.store.recovery.backup import BASELINE
from service.store.telemetry.fingerprints import MAX_INLINE_CHARACTERS
from tests.support.api.bench import Bench
from tests.support.api.ended_jobs import end
from tests.support.builders import NOW, host, live
from workers.common.errors import StorageError
from workers.common.storage.artifacts.fingerprints import fingerprints_folder, load_details
from workers.common.storage.artifacts.replays import read_request, request_key
from workers.common.storage.artifacts.rollouts import locate_rewards
from workers.common.wire.fingerprints import Fingerprint, FingerprintSchema, RankAssignment, pack_digests
from workers.common.wire.reports import Record

pytestmark = pytest.mark.slow
STEPS = 300


def create_fingerprint(step, generation=1, is_wrong=False):
    """A wrong one deviates in micro-batch 99 and block `head`."""
    ranks = (RankAssignment(generation, 0, 100, 0),)
    schema = FingerprintSchema(generation, ("body", "head"), ranks, (b"names",), 7) if step == 1 else None
    losses = pack_digests([*[step] * 99, is_wrong])
    return Fingerprint(2 * step + is_wrong, losses, pack_digests([0, is_wrong]), pack_digests([generation]), schema)


def report(stores, job, steps, generation=1, wrong=9999):
    texts = {step: create_fingerprint(step, generation, step >= wrong).to_text() for step in steps}
    records = [Record("fingerprint", generation, step, text, 0.0) for step, text in texts.items()]
    return [event.kind for event in stores.bulk.keep(job, records, NOW)]


def train(bench, wrong=9999):
    """Store a running job."""
    job = bench.submit().json()["id"]
    stores = bench.lead()
    known = stores.jobs.load(job)
    running = replace(known.snapshot.job, phase=Phase.RUNNING, step=STEPS, steps_total=STEPS, generation=1)
    stores.jobs.commit(known, Decision(running, live(from_step=0), (host(1), host(2))), NOW)
    assert report(stores, job, range(1, STEPS + 1), wrong=wrong) == []
    return job


def list_long_steps(bench, job):
    texts = bench.backend.fingerprints.list_texts(job, 0, STEPS)
    return [step for step, text in texts.items() if len(text) > MAX_INLINE_CHARACTERS]


def load(bench, job, step):
    return bench.backend.fingerprints.load(bench.storage, job, step)


def diff(bench, job, other):
    found = bench.user.get(f"/v1/jobs/{job}/diff?other={other}").json()
    return found["step"], found["micro_batches"], found["blocks"]


def test_archiving_changes_no_answer(tmp_path, database):
    with closing(Bench(tmp_path, database)) as bench:
        job = train(bench)
        other = train(bench, wrong=7)
        listed = bench.user.get(f"/v1/jobs/{job}/fingerprints").json()
        archive_fingerprints(bench.backend)
        assert list_long_steps(bench, job) == [*range(256, STEPS + 1)], "the newest block waits"
        end(bench, job)
        archive_fingerprints(bench.backend)
        assert list_long_steps(bench, job) == []
        assert bench.user.get(f"/v1/jobs/{job}/fingerprints").json() == listed
        assert diff(bench, job, other) == (7, [99], ["head"])
        stores = bench.lead()
        assert report(stores, job, [5]) == []
        assert report(stores, job, [5], wrong=5) == ["DIVERGENCE"]


def test_the_latest_generation_wins_even_during_the_archiving(bench, monkeypatch):
    job = train(bench)
    stores = bench.lead()
    put_details = archiving.put_details
    with monkeypatch.context() as patch:
        patch.setattr(archiving, "put_details", lambda *given: (report(stores, job, [9], 2), put_details(*given)))
        archive_fingerprints(bench.backend)
    assert load(bench, job, 9) == create_fingerprint(9, 2)
    archive_fingerprints(bench.backend)
    assert 9 not in list_long_steps(bench, job)
    assert [load(bench, job, step) for step in (8, 9)] == [create_fingerprint(8), create_fingerprint(9, 2)]
    stores.bulk.rewind(job, 8)
    assert (load(bench, job, 9), bench.backend.fingerprints.list_pending_blocks()) == (None, {})


def test_a_failed_write_loses_nothing_and_a_damaged_file_only_its_details(bench, monkeypatch):
    def refuse(*_):
        raise StorageError("refused")

    job = train(bench)
    other = train(bench, wrong=7)
    with monkeypatch.context() as patch:
        patch.setattr(archiving, "put_details", refuse)
        archive_fingerprints(bench.backend)
    assert len(list_long_steps(bench, job)) == STEPS
    archive_fingerprints(bench.backend)
    [key] = bench.storage.list(fingerprints_folder(job))
    bench.storage.replace(key, [bench.storage.read(key)[:-1]])
    assert diff(bench, job, other) == (7, [], [])


def test_an_orphan_is_purged_from_a_restored_database_that_lacks_newer_tables(tmp_path):
    with disposing(open_engine(f"sqlite:///{tmp_path}/metrics.db", "OFF")) as old:
        migrate(old, "bulk", BASELINE["bulk"])
        with writing(old) as connection:
            connection.exec_driver_sql("INSERT INTO points (job, name, step, generation) VALUES ('j', 'loss', 1, 1)")
        CleanupStore((old, old)).purge_records("j")
        with writing(old) as connection:
            assert connection.exec_driver_sql("SELECT count(*) FROM points").scalar() == 0


def test_a_replay_gets_the_digests_and_finds_the_details(tmp_path, database):
    with closing(Bench(tmp_path, database)) as bench:
        job = train(bench)
        archive_fingerprints(bench.backend)
        replay = bench.user.post(f"/v1/jobs/{job}/replay", json={"step": 290}).json()["id"]
        texts = read_request(bench.storage, replay).fingerprints
        assert [step for step, text in texts.items() if Fingerprint.from_text(text).has_details] == [*range(256, 291)]
        assert load_details(bench.storage, job, texts) == {step: create_fingerprint(step) for step in range(1, 291)}
        rewards = [locate_rewards(job, step, "train") for step in (0, 1, 2, 291)]
        for key in rewards:
            bench.storage.put(key, b"{}")
        archive = zipfile.ZipFile(io.BytesIO(bench.user.get(f"/v1/jobs/{job}/replay/inputs?step=290").content))
        assert set(bench.storage.list(fingerprints_folder(job))) <= set(archive.namelist())
        assert [key for key in rewards if key in archive.namelist()] == rewards[1:3]
        assert archive.read(request_key("local")) == bench.storage.read(request_key(replay))
