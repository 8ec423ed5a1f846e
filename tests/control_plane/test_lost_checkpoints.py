"""Missing and damaged checkpoints never make Muster delete or abandon a good one."""

import os
import shutil
from contextlib import closing
from dataclasses import replace
from functools import partial

import msgspec
import pytest

from service.control.lifecycle.retention import Rule
from service.control.state.observation import Seen
from service.controller.resumption import find_last_number, seal_after_rows
from service.errors import StorageMismatch
from service.install.reconciliation import compare_files
from service.install.restore import reconcile
from service.settings import Settings
from service.store import tables as t
from service.store.ownership import MARKER
from service.store.recovery.references import ReferenceStore
from tests.control_plane.installation import Installation, build_weights
from tests.control_plane.storage_machine import Machine
from tests.support.builders import DIGEST, NOW
from tests.support.fakes.world import FakeHost
from tests.support.selection.sampling import draw_seeds
from tests.support.servers.s3_server import run_moto
from tests.unit.workers.common.storage.test_streaming import flip_last_bit
from workers.common.spec.model import JobSpec
from workers.common.storage.artifacts.workspace import StoredWorkspace, WorkspaceEntry
from workers.common.storage.artifacts.workspace_versions import VersionWriter
from workers.common.storage.checkpoints import lineage
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.loading import Loaded
from workers.common.storage.checkpoints.verifying import find
from workers.common.wire.reports import Record
from workers.data.files.file_tree import hash_chunks

pytestmark = pytest.mark.slow


@pytest.fixture
def service(tmp_path):
    Settings(home=tmp_path).save()
    with closing(Installation(tmp_path, NOW)) as running:
        yield running


def read_job(service, job="job"):
    return service.read_jobs()[job]


def await_phase(service, phase, job="job"):
    service.advance_until(lambda: read_job(service, job).phase == phase)


def train_and_pause(service, **changes):
    """Return the newest checkpoint of a job that will resume at the next turn."""
    service.submit("job", **changes)
    service.advance_until(lambda: read_job(service).step >= 8)
    service.back.requests.pause("job", True, service.now)
    await_phase(service, "WAITING")
    service.back.requests.pause("job", False, service.now)
    return find(service.storage, "job", None)


def get_shard(checkpoint):
    return checkpoint.manifest["pieces"][0]["key"]


def take_away(service, key):
    """Move a file or a folder out of the storage, and return a function that copies it back."""
    path = service.storage.place(key)
    moved = path.rename(service.home / "in-transit")
    return lambda: shutil.copytree(moved, path, dirs_exist_ok=True) if moved.is_dir() else moved.rename(path)


def list_starts(service, job="job"):
    rows = service.read_rows(t.generations)
    return [row.from_step for row in rows if row.job == job and row.seal and row.from_step is not None]


def list_stored(service):
    entries = lineage.read_summaries(service.storage, "job")
    return [entry.step for entry in entries if isinstance(entry, lineage.Checkpoint)]


def list_damaged(service):
    return [row["step"] for row in service.back.queries.checkpoints("job") if row["is_damaged"]]


def await_reason(service, code, job="job"):
    service.advance(12)
    row = read_job(service, job)
    assert (row.phase, row.reason_parts["kind"]) == ("WAITING", code)
    return row.reason


LOSSES = {
    "folder": lambda newest: "jobs/job",
    "lineage": lambda newest: "jobs/job/lineage",
    "saves": lambda newest: "jobs/job/saves",
    "manifest": lambda newest: lineage.key("job", newest.number),
    "shard": get_shard,
}


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("is_starting", [False, True])
def test_a_job_waits_for_its_missing_checkpoint_and_continues_from_it(service, loss, is_starting):
    newest = train_and_pause(service)
    if is_starting:
        await_phase(service, "LAUNCHING")
    bring_back = take_away(service, LOSSES[loss](newest))
    reason = await_reason(service, "checkpoints_missing")
    assert f"steps: {newest.step}" in reason
    assert LOSSES[loss](newest) in reason
    bring_back()
    await_phase(service, "RUNNING")
    assert list_starts(service) == [0, newest.step]
    assert list_damaged(service) == []


@pytest.mark.parametrize("has_rows", [True, False], ids=["recorded", "only reported"])
def test_files_that_return_overwrite_no_checkpoint_of_a_new_publisher(service, monkeypatch, has_rows):
    service.submit("job", checkpoint={"every_steps": 10})
    await_phase(service, "RUNNING")
    if not has_rows:
        monkeypatch.setattr("service.controller.records.Records.take", lambda *_: "all")
    service.advance_until(lambda: read_job(service).step > 20)
    bring_back = take_away(service, "jobs/job")
    service.world.savers.clear()  # as in a rank that has never published
    service.back.requests.pause("job", True, service.now)
    await_phase(service, "WAITING")
    paused = find(service.storage, "job", None)
    assert paused.number == 4 + lineage.SKIPPED_NUMBERS
    bring_back()
    service.back.requests.pause("job", False, service.now)
    await_phase(service, "RUNNING")
    assert list_starts(service) == [0, paused.step]


def test_the_number_of_a_missing_seal_is_not_reused(service):
    newest = train_and_pause(service, checkpoint={"every_steps": 500})
    await_phase(service, "RUNNING")
    take_away(service, lineage.key("job", newest.number + 1))
    assert seal_after_rows(service.stores, "job", 9, newest.step).number > newest.number + 1


def test_a_checkpoint_that_was_never_reported_overwrites_no_later_one(service):
    service.submit("job", checkpoint={"every_steps": 10})
    service.advance_until(lambda: read_job(service).step > 22)
    unreported = Save("job", 21, read_job(service).generation, 0, 1, {})
    saver = Saver(service.storage, lambda *_: None)
    saver.begin(unreported, {"w": build_weights(21)})
    saver.wait()
    bring_back = take_away(service, "jobs/job")
    service.back.requests.pause("job", True, service.now)
    await_phase(service, "WAITING")
    paused = find(service.storage, "job", None)
    bring_back()
    service.back.requests.pause("job", False, service.now)
    await_phase(service, "RUNNING")
    assert list_starts(service) == [0, paused.step]
    assert not any(isinstance(entry, lineage.Broken) for entry in lineage.read_summaries(service.storage, "job"))


def test_an_implausible_reported_number_is_not_reserved(service):
    newest = train_and_pause(service, checkpoint={"every_steps": 500})
    service.stores.bulk.keep("job", [Record("checkpoint", 1, 1, "", 5000.0)], service.now)
    assert seal_after_rows(service.stores, "job", 9, newest.step).number == newest.number + 1
    assert find_last_number(service.stores, "job", Seen()) == newest.number


def test_a_job_that_lacks_files_holds_up_no_other_and_can_be_cancelled(service):
    train_and_pause(service, resources={"cpu": 4}, priority="high")
    take_away(service, "jobs/job")
    await_reason(service, "checkpoints_missing")
    service.submit("other", steps=4, resources={"cpu": 4})
    await_phase(service, "SUCCEEDED", "other")
    service.back.requests.cancel("job", service.now)
    await_phase(service, "CANCELLED")


def test_a_job_does_not_wait_for_an_older_checkpoint(service):
    newest = train_and_pause(service)
    take_away(service, get_shard(find(service.storage, "job", list_stored(service)[0])))
    await_phase(service, "RUNNING")
    assert list_starts(service) == [0, newest.step]


def test_a_job_falls_back_from_a_truncated_file(service):
    newest = train_and_pause(service)
    service.storage.replace(get_shard(newest), [b""])
    await_phase(service, "RUNNING")
    assert list_damaged(service) == [newest.step]


@pytest.mark.parametrize("has_fallback", [False, True])
def test_a_job_waits_for_a_copy_that_has_stalled(service, has_fallback):
    newest = train_and_pause(service, keep=3 if has_fallback else 1)
    bring_back = take_away(service, get_shard(newest))
    if has_fallback:
        await_reason(service, "checkpoints_missing")
    service.storage.put(get_shard(newest), b"partial")
    assert get_shard(newest) in await_reason(service, "checkpoints_missing")
    bring_back()
    await_phase(service, "RUNNING")
    assert list_starts(service) == [0, newest.step]


def test_a_job_whose_only_checkpoint_is_damaged_fails_and_marks_it(service):
    newest = train_and_pause(service, keep=1)
    flip_last_bit(service.storage, get_shard(newest))
    await_phase(service, "FAILED")
    assert list_damaged(service) == list_stored(service) == [newest.step]


def test_forgotten_checkpoints_are_listed_again_after_they_return(service):
    finish_with_rule(service)
    bring_back = take_away(service, "jobs/job")
    reconcile(service.settings, service.now, forgets_missing=True)
    assert service.back.queries.checkpoints("job", includes_deleted=False) == []
    bring_back()
    reconcile(service.settings, service.now)
    assert [row["step"] for row in service.back.queries.checkpoints("job", includes_deleted=False)] == [2, 4, 6]


def test_the_doctor_names_a_mount_point_into_which_ranks_have_saved(service):
    train_and_pause(service)
    take_away(service, MARKER)
    with pytest.raises(StorageMismatch, match=MARKER):
        ReferenceStore(service.engine).check_ownership(service.storage, str(service.settings.storage))


@pytest.mark.parametrize("loss", LOSSES)
def test_forgetting_missing_checkpoints_redoes_their_steps_and_records_the_new_ones(service, loss):
    newest = train_and_pause(service, steps=24)
    previous = list_stored(service)[-2] if loss in ("manifest", "shard") else 0
    take_away(service, LOSSES[loss](newest))
    await_reason(service, "checkpoints_missing")
    reconcile(service.settings, service.now, forgets_missing=True)
    await_phase(service, "SUCCEEDED")
    assert list_starts(service) == [0, previous]
    saved = [row.step for row in service.read_rows(t.checkpoints) if row.number > newest.number]
    assert saved == [*range(previous + 2, 25, 2)]


@pytest.mark.parametrize("is_starting", [False, True])
def test_a_branch_without_its_first_checkpoint_never_trains_fresh_weights(service, is_starting):
    start = train_and_pause(service)
    lineage.branch(service.storage, start, "branch")
    service.submit("branch", start_from={"job": "job"})
    if is_starting:
        await_phase(service, "LAUNCHING", "branch")
    bring_back = take_away(service, "jobs/branch")
    await_reason(service, "job_folder_missing", "branch")
    assert compare_files(ReferenceStore(service.engine), service.storage).missing_sources == ["branch"]
    bring_back()
    await_phase(service, "RUNNING", "branch")
    assert list_starts(service, "branch") == [start.step]


def test_a_script_waits_for_the_folder_with_its_own_checkpoints(service):
    script = {"name": "job", "bundle": DIGEST, "script": "train.py", "checkpoint": {"every_steps": 500}}
    service.back.requests.submit("job", JobSpec.model_validate(script), service.now)
    await_phase(service, "RUNNING")
    bring_back = take_away(service, "jobs/job")
    service.world.kill_rank(next(iter(service.world.hosts)))
    await_reason(service, "job_folder_missing")
    bring_back()
    await_phase(service, "RUNNING")


@pytest.mark.parametrize("has_uploaded", [False, True], ids=["the lineage returns first", "later changes only"])
def test_a_script_waits_for_the_base_of_its_workspace(service, monkeypatch, has_uploaded):
    script = {"name": "job", "bundle": DIGEST, "script": "train.py", "checkpoint": {"every_steps": 2}}
    service.back.requests.submit("job", JobSpec.model_validate(script), service.now)
    await_phase(service, "RUNNING")
    workspace = StoredWorkspace(service.storage, "job")
    workspace.start_generation(1, {"files/own.ckpt": WorkspaceEntry("file")})
    bring_back = take_away(service, lineage.workspace_folder("job"))
    if has_uploaded:
        workspace.publish_changes(1, 0, 1, {})
    else:
        monkeypatch.setattr(type(service.storage), "is_remote", True)
    service.world.kill_rank(next(iter(service.world.hosts)))
    await_reason(service, "job_folder_missing")
    bring_back()
    await_phase(service, "RUNNING")
    assert "files/own.ckpt" in workspace.start_generation(9)


def pause_elastic_script(service, monkeypatch, *, has_versions):
    """Return the newest checkpoint, and the key of its copy of the script's log."""
    workspace = StoredWorkspace(service.storage, "job")
    digest = hash_chunks([b"log"])
    entry = WorkspaceEntry("file", size=3, digest=digest, target=workspace.name_blob(1, 0, 1, digest))
    index = {"files/train.log": entry}
    if has_versions:
        attach = partial(VersionWriter(workspace).write, index)
        monkeypatch.setattr("tests.control_plane.installation.Save", partial(Save, attach=attach))
    script = {"name": "job", "bundle": DIGEST, "script": "train.py", "elastic": True, "checkpoint": {"every_steps": 2}}
    start_host = FakeHost.__init__

    def start_with_steps(host, *args, **kwargs):  # only a real rank learns the length from the script
        start_host(host, *args, **kwargs)
        host.order = replace(host.order, work=msgspec.structs.replace(host.order.work, steps=40))

    monkeypatch.setattr(FakeHost, "__init__", start_with_steps)
    service.back.requests.submit("job", JobSpec.model_validate(script), service.now)
    service.storage.put(entry.target, b"log")
    workspace.start_generation(1, index)
    service.advance_until(lambda: read_job(service).step >= 10)
    service.back.requests.pause("job", True, service.now)
    await_phase(service, "WAITING")
    service.back.requests.pause("job", False, service.now)
    newest = find(service.storage, "job", None)
    return newest, newest.manifest["pieces"][-1]["key"] if has_versions else entry.target


@pytest.mark.parametrize("remedy", ["copy", "forget"])
def test_an_elastic_script_waits_for_the_files_of_its_checkpoint(service, monkeypatch, remedy):
    newest, log = pause_elastic_script(service, monkeypatch, has_versions=True)
    steps = list_stored(service)
    copies = [key for key in service.storage.list("jobs/job/saves") if "/file-" in key]
    assert len(copies) == len(steps) < 5, "retention deletes the copies with their checkpoints"
    bring_back = take_away(service, log)
    assert log in await_reason(service, "checkpoints_missing")
    if remedy == "copy":
        bring_back()
    else:
        reconcile(service.settings, service.now, forgets_missing=True)
    await_phase(service, "RUNNING")
    assert list_starts(service) == [0, newest.step if remedy == "copy" else steps[-2]]


@pytest.mark.parametrize("loss", ["folder", "blob"])
def test_an_elastic_script_of_the_last_release_waits_for_its_workspace(service, monkeypatch, loss):
    _, blob = pause_elastic_script(service, monkeypatch, has_versions=False)
    bring_back = take_away(service, blob if loss == "blob" else lineage.workspace_folder("job"))
    await_reason(service, "job_folder_missing")
    bring_back()
    await_phase(service, "RUNNING")


def test_a_script_that_is_rerun_starts_and_marks_no_checkpoint(service, monkeypatch):
    lineage.branch(service.storage, train_and_pause(service), "script")
    service.back.requests.cancel("job", service.now)
    script = {"name": "script", "bundle": DIGEST, "script": "train.py", "start_from": {"job": "job"}}
    service.back.requests.submit("script", JobSpec.model_validate(script), service.now)
    await_phase(service, "RUNNING", "script")
    monkeypatch.setattr("tests.control_plane.installation.load_newest", lambda *_: Loaded(0, 0, {}, {}, ()))
    for name in service.world.hosts:
        service.world.kill_rank(name)
    service.advance_until(lambda: len(list_starts(service, "script")) == 2)
    assert [row["is_damaged"] for row in service.back.queries.checkpoints("script")] == [False]


def test_a_folder_that_vanishes_during_training_returns_without_overwriting_a_checkpoint(service):
    service.submit("job")
    service.advance_until(lambda: read_job(service).step >= 7)
    bring_back = take_away(service, "jobs/job")
    service.advance_until(lambda: list_stored(service))
    [step] = list_stored(service)
    bring_back()
    assert find(service.storage, "job", None).step == step


def test_a_damaged_checkpoint_is_marked_and_does_not_count_toward_keep(service):
    newest = train_and_pause(service, keep=3)
    before = list_stored(service)
    flip_last_bit(service.storage, get_shard(newest))
    service.advance_until(lambda: list_stored(service) != before)
    service.reconciler.run_once(frozenset(["job"]))
    assert list_damaged(service) == [newest.step]
    assert list_stored(service) == [*before, before[1] + 2]
    service.advance(12)
    assert newest.step not in list_stored(service)


def test_a_checkpoint_that_the_ranks_could_not_read_stays_until_training_has_passed_it(service):
    newest = train_and_pause(service, keep=1, checkpoint={"every_steps": 2, "keep": 1, "keep_at": [2]})
    flip_last_bit(service.storage, get_shard(newest))
    await_phase(service, "RUNNING")
    flip_last_bit(service.storage, get_shard(newest))
    service.advance_until(lambda: 8 in list_stored(service))
    assert list_stored(service) == [2, newest.step, 8]


def test_keep_reads_a_checkpoint_that_was_saved_long_before_the_controller_returned(service):
    service.submit("job", keep=1)
    service.advance_until(lambda: list_stored(service) == [4])
    while 6 not in list_stored(service):
        service.world.advance()
    newest = find(service.storage, "job", 6)
    flip_last_bit(service.storage, get_shard(newest))
    os.utime(service.storage.place(lineage.key("job", newest.number)), (0, 0))
    service.advance()
    assert (list_stored(service), list_damaged(service)) == ([4, 6], [6])


def test_the_controller_deletes_nothing_in_a_storage_that_it_has_lost(service):
    service.submit("job", keep=1, steps=8)
    service.storage.replace(MARKER, [b'{"key": "another", "database": "elsewhere"}'])
    service.storage.put("jobs/job/saves/in-progress/shard", b"state")
    await_phase(service, "SUCCEEDED")
    assert list_stored(service) == [2, 4, 6, 8]
    assert service.storage.list("jobs/job/saves/in-progress")
    kept = (row for row in service.read_rows(t.events) if row.kind == "CHECKPOINT_KEPT")
    assert {row.text_parts["kind"] for row in kept} == {"storage_not_owned"}


def finish_with_rule(service):
    service.submit("job", steps=6)
    await_phase(service, "SUCCEEDED")
    service.back.cleanup.retention.set_rule("default", Rule(checkpoint_days=1))
    return find(service.storage, "job", 6)


def test_pruning_keeps_the_latest_intact_checkpoint_and_marks_the_damaged_one(service):
    flip_last_bit(service.storage, get_shard(finish_with_rule(service)))
    service.clean_up(days=2)
    assert (list_stored(service), list_damaged(service)) == ([4, 6], [6])


@pytest.mark.parametrize(("loss", "during", "after"), [("manifest", [2, 4], [6]), ("shard", [4, 6], [4, 6])])
def test_pruning_lets_a_missing_file_return(service, loss, during, after):
    bring_back = take_away(service, LOSSES[loss](finish_with_rule(service)))
    service.clean_up(days=2)
    assert (list_stored(service), list_damaged(service)) == (during, [])
    bring_back()
    service.clean_up()
    assert list_stored(service) == after
    assert find(service.storage, "job", None).step == 6


@draw_seeds([1, 4, 5])
def test_no_action_loses_the_newest_intact_checkpoint(tmp_path, seed):
    Machine(tmp_path, seed).run(40)


@pytest.mark.postgres
def test_no_action_loses_it_across_migrations(tmp_path, postgres):
    with run_moto() as server:
        machine = Machine(tmp_path, 0, postgres.empty, server.config)
        machine.perform(
            "vanish",
            "migrate_database",
            "kill",
            "bring_back",
            "submit",
            "train",
            "damage",
            "migrate_storage",
            "copy_home",
            "apply_rule",
        )
    assert machine.service.settings.database
    assert machine.service.storage.is_remote


@pytest.mark.endurance
@pytest.mark.postgres
@draw_seeds(range(100))
def test_many_long_histories(tmp_path, postgres, seed):
    with run_moto() as server:
        targets = (postgres.empty, server.config) if seed % 4 == 0 else ()
        Machine(tmp_path, seed, *targets).run(100)
