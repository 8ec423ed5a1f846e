"""The bytes that the controller and the API read in order to verify, delete and branch checkpoints."""

import json
from dataclasses import asdict, replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import sqlalchemy as sa

from service.controller.retention import Retention
from service.controller.storage_tasks import InlineExecutor
from service.store import tables as t
from tests.support.api.bench import SPEC
from tests.support.api.ended_jobs import clean_up_after, end, execute, submit
from tests.support.messages import pattern
from tests.support.servers.s3_server import FaultProxy, run_moto
from tests.unit.api.rest.test_object_storage import use_bucket
from tests.unit.workers.common.storage.test_streaming import flip_last_bit
from workers.common.errors import StorageError, StorageUnavailable
from workers.common.storage.artifacts.workspace import StoredWorkspace
from workers.common.storage.artifacts.workspace_versions import VersionWriter, has_version
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints import lineage
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.deferred import complete_copies
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.host.gateway import Gateway
from workers.numerics.sampling import Sampling

STATE = {name: np.full(1 << 16, ord(name), np.float32) for name in "abc"}
STATE_BYTES = sum(array.nbytes for array in STATE.values())
MAX_METADATA_BYTES = STATE_BYTES // 20
HEAD = {"sampling": asdict(Sampling(64, SPEC["shards"], SPEC["shard_batch"], 0))}


class CountingFolder(FolderStorage):
    """Counts the bytes that are read."""

    bytes_read = 0

    def read(self, key):
        data = super().read(key)
        self.bytes_read += len(data or b"")
        return data

    def read_into(self, key, offset, buffer):
        self.bytes_read += len(buffer)
        super().read_into(key, offset, buffer)

    def digest(self, key):
        self.bytes_read += self.size(key)
        return super().digest(key)


@pytest.fixture
def folder(bench, tmp_path):
    bench.storage.__class__ = CountingFolder
    return bench.storage


@pytest.fixture
def bucket(bench):
    with run_moto() as server, FaultProxy(server) as proxy:
        use_bucket(bench, proxy.config())
        yield proxy


@pytest.fixture(params=["folder", pytest.param("bucket", marks=pytest.mark.slow)])
def counter(request):
    return request.getfixturevalue(request.param)


def save(bench, job, step, storage=None, attach=None):
    """Save with two writers and a frozen weight, and record the checkpoint."""
    savers = [Saver(storage or bench.storage, lambda *_: None) for _ in range(2)]
    for writer in (1, 0):
        request = Save(job, step, 1, writer, 2, HEAD, frozen=frozenset("a"), attach=attach if writer else None)
        savers[writer].begin(request, STATE)
        savers[writer].wait()
    number = lineage.number_of(bench.storage, job, step)
    execute(bench, sa.insert(t.checkpoints).values(job=job, number=number, step=step, generation=1, at=bench.now))
    return lineage.read_lineage(bench.storage, job)[-1]


def damage_shard(bench, checkpoint):
    keys = [piece["key"] for piece in checkpoint.manifest["pieces"]]
    flip_last_bit(bench.storage, next(key for key in keys if "/saves/" in key))


def apply_retention(bench, job):
    """Run the controller's retention, and return the steps of the remaining checkpoints."""
    stores = bench.lead()
    stores.tasks.executor = InlineExecutor()
    retention = Retention(stores, InlineExecutor())
    retention.start_verification(SimpleNamespace(job=bench.backend.queries.load(job), generation=None))
    retention.prune(bench.now)
    return [entry.step for entry in lineage.read_summaries(bench.storage, job)]


def test_retention_reads_no_tensor(bench, counter):
    job = submit(bench, checkpoint={"keep": 1})
    save(bench, job, 1)
    save(bench, job, 2)
    counter.bytes_read = 0
    assert apply_retention(bench, job) == [2]
    assert 0 < counter.bytes_read < MAX_METADATA_BYTES


def prune(bench, job):
    """Apply a rule with `checkpoint_days`, and return the steps of the remaining checkpoints."""
    end(bench, job)
    bench.user.put("/v1/teams/default/retention", json={"checkpoint_days": 1}).raise_for_status()
    clean_up_after(bench, days=2)
    return [entry.step for entry in lineage.read_summaries(bench.storage, job) if isinstance(entry, lineage.Checkpoint)]


def test_a_retention_rule_reads_only_the_last_checkpoint_once(bench, folder):
    job = submit(bench)
    for step in (1, 2):
        save(bench, job, step)
    folder.bytes_read = 0
    assert prune(bench, job) == [2]
    assert STATE_BYTES <= folder.bytes_read < STATE_BYTES + MAX_METADATA_BYTES


@pytest.mark.parametrize(("later", "steps"), [((), [2, 3]), ((4,), [4])])
def test_a_retention_rule_keeps_the_latest_intact_checkpoint(bench, later, steps):
    job = submit(bench)
    for step in (1, 2):
        save(bench, job, step)
    damage_shard(bench, save(bench, job, 3))
    for step in later:
        save(bench, job, step)
    assert prune(bench, job) == steps


@pytest.mark.parametrize("piece", range(3))
def test_retention_keeps_the_old_checkpoint_if_a_file_of_the_new_one_is_lost(bench, piece):
    job = submit(bench, checkpoint={"keep": 1})
    save(bench, job, 1)
    bench.storage.delete(save(bench, job, 2).manifest["pieces"][piece]["key"])
    assert apply_retention(bench, job) == [1, 2]


@pytest.mark.parametrize("delete", [apply_retention, prune])
@pytest.mark.parametrize(("is_damaged", "steps"), [(False, [2]), (True, [1, 2])])
def test_retention_reads_the_files_of_an_earlier_release(bench, folder, is_damaged, steps, delete):
    job = submit(bench, checkpoint={"keep": 1})
    save(bench, job, 1)
    newest = save(bench, job, 2)
    for piece in newest.manifest["pieces"]:
        del piece["verified"]
    folder.replace(lineage.key(job, newest.number), [json.dumps(newest.manifest, sort_keys=True).encode()])
    if is_damaged:
        flip_last_bit(folder, newest.manifest["pieces"][-1]["key"])
    folder.bytes_read = 0
    assert delete(bench, job) == steps
    assert folder.bytes_read > STATE_BYTES


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("damaged", ["/saves/", "/frozen/"])
def test_a_file_that_the_storage_damages_is_written_again_before_its_checkpoint_is_published(
    bench, folder, monkeypatch, damaged, is_remote
):
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.RETRY_SECONDS", 0.001)
    folder.is_remote = is_remote
    flipped = []

    def put_and_damage(key, chunks):
        is_new = FolderStorage.put_stream(folder, key, chunks)
        if damaged in key and key.endswith(".safetensors") and not flipped:
            flipped.append(key)
            flip_last_bit(folder, key)
        return is_new

    job = submit(bench)
    monkeypatch.setattr(folder, "put_stream", put_and_damage)
    save(bench, job, 1)
    assert flipped
    np.testing.assert_equal(load_newest(folder, job, 2).tensors, STATE)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [None, "/saves/", "/frozen/", "etag"])
def test_a_rank_reads_back_only_a_file_whose_etag_is_not_its_md5(bench, bucket, monkeypatch, fault):
    monkeypatch.setattr("workers.common.storage.checkpoints.checkpoint.RETRY_SECONDS", 0.001)
    forward = bucket.forward
    damaged = []

    def forward_with_fault(request):
        is_file = request.method == "PUT" and request.path.endswith(".safetensors") and len(request.body) > 1000
        if is_file and fault and fault in request.path and not damaged:
            damaged.append(request.path)
            request = replace(request, body=request.body[:-1] + b"!")
        response = forward(request)
        if is_file and fault == "etag":
            return replace(response, headers=[("ETag", '"encrypted"')])
        return response

    job = submit(bench)
    bucket.forward = forward_with_fault
    bucket.bytes_read = 0
    save(bench, job, 1)
    tensors_read = bucket.bytes_read // STATE["a"].nbytes
    assert tensors_read == {None: 0, "etag": len(STATE)}.get(fault, 1)
    np.testing.assert_equal(load_newest(bench.storage, job, 2).tensors, STATE)


@pytest.mark.parametrize("step", [1, None])
def test_a_job_starts_from_a_checkpoint_whose_tensors_the_api_does_not_read(bench, counter, monkeypatch, step):
    monkeypatch.setattr("service.admission.checkpoints.MAX_VERIFIED_BYTES", STATE_BYTES - 1)
    monkeypatch.setattr("workers.common.storage.s3.MAX_SERVER_COPY_BYTES", 1000 if step else STATE_BYTES)
    source = submit(bench)
    save(bench, source, 1)
    counter.bytes_read = 0
    response = bench.user.post(f"/v1/jobs/{source}/clone", json={"start_from": {"job": source, "step": step}})
    assert response.status_code == 201, response.text
    assert 0 < counter.bytes_read < MAX_METADATA_BYTES
    lineage.abandon(bench.storage, source)
    np.testing.assert_equal(load_newest(bench.storage, response.json()["id"], 2).tensors, STATE)


@pytest.mark.parametrize("is_foreign", [False, True])
def test_a_scripts_workspace_reaches_only_clones_of_its_team(bench, is_foreign):
    source = submit(bench)
    attach = partial(VersionWriter(StoredWorkspace(bench.storage, source)).write, {})
    save(bench, source, 1, attach=attach)
    own = bench.backend.queries.job(source)["team"]
    bench.member("both", own)
    client = bench.member("both", "other")
    changes = {"start_from": {"job": source}, "team": "other" if is_foreign else own}
    response = client.post(f"/v1/jobs/{source}/clone", json=changes)
    assert response.status_code == 201, response.text
    assert has_version(find(bench.storage, response.json()["id"], 1)) != is_foreign


def test_isolated_jobs_save_and_resume_through_their_gateways(bench, folder, tmp_path):
    def serve(job):
        work = SimpleNamespace(job=job, code="0" * 64, data={}, replay_of=None, script=())
        return Gateway(FolderStorage(tmp_path / "storage"), work, tmp_path / f"{job}.socket")

    source = submit(bench, checkpoint={"keep": 1})
    gateway = serve(source)
    save(bench, source, 1, open_storage(gateway.root))
    newest = save(bench, source, 2, open_storage(gateway.root))
    gateway.close()
    folder.bytes_read = 0
    assert apply_retention(bench, source) == [2]
    lineage.branch(folder, newest, "branch")
    assert folder.bytes_read < MAX_METADATA_BYTES
    assert all(folder.place(piece["key"]).stat().st_nlink == 2 for piece in newest.manifest["pieces"])
    lineage.abandon(folder, source)
    gateway = serve("branch")
    np.testing.assert_equal(load_newest(open_storage(gateway.root), "branch", 2).tensors, STATE)
    gateway.close()


@pytest.fixture
def deferring(monkeypatch):
    monkeypatch.setattr(lineage, "MAX_IMMEDIATE_BYTES", STATE_BYTES // 2)


def submit_branch(bench):
    source = submit(bench)
    save(bench, source, 1)
    return source, submit(bench, start_from={"job": source})


@pytest.mark.slow
def test_the_store_copies_a_large_checkpoint_after_the_submission(bench, bucket, deferring):
    _, job = submit_branch(bench)
    assert [bench.storage.list(prefix) for prefix in lineage.checkpoint_folders(job)] == [[], []]
    bucket.bytes_read = 0
    complete_copies(bench.storage, target=job)
    assert bucket.bytes_read < MAX_METADATA_BYTES
    np.testing.assert_equal(load_newest(bench.storage, job, 2).tensors, STATE)
    assert bench.storage.list("copies") == []


@pytest.mark.parametrize(
    "use",
    [
        lambda bench, source, job: lineage.retire(bench.storage, source, 1),
        lambda bench, source, job: lineage.abandon(bench.storage, source),
        lambda bench, source, job: submit(bench, start_from={"job": job}),
        lambda bench, source, job: bench.user.get(f"/v1/jobs/{job}/export").raise_for_status(),
    ],
    ids=["retention", "deletion", "branch", "export"],
)
def test_a_deferred_copy_is_made_before_its_source_is_deleted_or_its_files_are_used(bench, deferring, use):
    bench.storage.is_remote = True
    source, job = submit_branch(bench)
    use(bench, source, job)
    np.testing.assert_equal(load_newest(bench.storage, job, 2).tensors, STATE)


def test_a_deferred_copy_survives_a_deletion_that_an_outage_interrupts(bench, deferring):
    bench.storage.is_remote = True
    source, job = submit_branch(bench)
    with patch.object(bench.storage, "copy", side_effect=StorageUnavailable("503")), pytest.raises(StorageUnavailable):
        lineage.retire(bench.storage, source, 1)
    lineage.remove_debris(bench.storage, source)
    complete_copies(bench.storage, target=job)
    np.testing.assert_equal(load_newest(bench.storage, job, 2).tensors, STATE)


def test_a_copy_is_not_deferred_after_its_source_is_deleted(bench, deferring):
    bench.storage.is_remote = True
    source = submit(bench)
    start = save(bench, source, 1)
    lineage.retire(bench.storage, source, start.number)
    with pytest.raises(StorageError):
        lineage.branch(bench.storage, start, "branch")
    lineage.abandon(bench.storage, "branch")
    assert bench.storage.list("copies") == []


def lose_source_file(bench):
    """Submit a branch, and remove a file that it needs. Return both jobs and a function that restores the file."""
    bench.storage.is_remote = True
    source, job = submit_branch(bench)
    key = lineage.read_lineage(bench.storage, source)[-1].manifest["pieces"][0]["key"]
    content = bench.storage.read(key)
    bench.storage.delete(key)
    return source, job, lambda: bench.storage.put(key, content)


@pytest.mark.parametrize("has_waited", [False, True])
def test_a_branch_waits_for_a_missing_source_file_until_it_returns(bench, deferring, monkeypatch, has_waited):
    source, job, restore = lose_source_file(bench)
    shards = bench.storage.list(f"jobs/{source}/saves")
    with pytest.raises(StorageUnavailable, match=pattern("copy_source_missing")):
        lineage.abandon(bench.storage, source)
    assert bench.storage.list(f"jobs/{source}/saves") == shards != []
    if has_waited:
        monkeypatch.setattr("workers.common.storage.checkpoints.deferred.MISSING_FILE_SECONDS", 0)
        lineage.abandon(bench.storage, source)
        assert bench.storage.list(f"jobs/{source}") == []
    with pytest.raises(StorageUnavailable, match=pattern("copy_source_missing")):
        complete_copies(bench.storage, target=job)
    restore()
    complete_copies(bench.storage, target=job)
    np.testing.assert_equal(load_newest(bench.storage, job, 2).tensors, STATE)
    assert bench.storage.list("copies") == []


def test_deleting_a_branch_ends_the_wait_for_its_source_file(bench, deferring):
    source, job, _ = lose_source_file(bench)
    lineage.abandon(bench.storage, job)
    lineage.abandon(bench.storage, source)
    assert bench.storage.list("copies") == bench.storage.list("jobs") == []


def test_a_job_starts_from_the_latest_small_checkpoint_that_is_intact(bench):
    source = submit(bench)
    save(bench, source, 1)
    damage_shard(bench, save(bench, source, 2))
    job = submit(bench, start_from={"job": source})
    assert [entry.step for entry in lineage.read_summaries(bench.storage, job)] == [1]
