"""A script's working directory on an object store: node loss, merging, fencing, export and migration."""

import bz2
import gzip
import json
import os
import shutil
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.support.fakes.flaky_store import store  # noqa: F401
from workers.common.errors import CorruptFile, StorageUnavailable
from workers.common.jobfolder import bundle
from workers.common.jobfolder.packing import pack
from workers.common.storage.artifacts.workspace import StoredWorkspace
from workers.common.storage.artifacts.workspace_versions import (
    STARTUP_FILE,
    VersionWriter,
    read_version,
    return_to_version,
)
from workers.common.storage.backends import open_storage
from workers.common.storage.checkpoints import lineage
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.data.files import mirror
from workers.data.files.mirror import Mirror
from workers.data.files.outputs import copy_workspace, is_workspace_file, list_output_files
from workers.host.gateway import Gateway
from workers.host.process import folder_of, marks_below
from workers.host.rank_host import _locate_workspace, clear
from workers.snapshot.files import FileTracker

# ruff: noqa: F811 - `store` is a fixture


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read(folder):
    """Return everything that a script could observe, except the times of folders and links."""
    found = {}
    for path in folder.rglob("*"):
        is_file = path.is_file() and not path.is_symlink()
        content = path.read_bytes() if path.is_file() else None
        time = path.stat().st_mtime_ns if is_file and path.suffix != ".py" else 0
        found[str(path.relative_to(folder))] = content, time, path.lstat().st_mode
    return found


@pytest.fixture
def start(store, tmp_path):
    """Return a function that starts a generation on a node."""
    write(tmp_path / "code", {"train.py": "code", "lib/old.py": "old", "config.py": "a"})

    def start_node(node, generation, rank=0):
        made = Mirror(StoredWorkspace(store.client, "j"), tmp_path / node / "j", generation)
        made.restore(tmp_path / "code", rank)
        return made

    return start_node


def export(storage, digest=""):
    files = list_output_files(storage, "j", digest)
    return {name: b"".join(map(bytes, chunks)).decode() for name, _, chunks in files}


def test_every_kind_of_change_survives_the_loss_of_the_node(store, start):
    first = start("a", 1)
    write(first.files, {"out/模型.ckpt": "w" * 40_001, "config.py": "b", "empty": "", os.fsdecode(b"\xff"): "x"})
    shutil.rmtree(first.files / "lib")
    write(first.files, {"lib": "now a file"})
    (first.files / "nothing").mkdir()
    (first.files / "empty").chmod(0o751)
    (first.files / "latest").symlink_to(first.files / "out/模型.ckpt")
    first.upload()
    expected = read(first.files)
    shutil.rmtree(first.files)
    assert read(start("b", 2).files) == expected
    assert read(start("c", 3).files) == expected, "a generation that uploads nothing loses nothing"
    assert export(store.client).keys() == {"out/模型.ckpt", "latest", "config.py", "empty", "lib", os.fsdecode(b"\xff")}


def test_ranks_of_a_node_share_the_directory_and_a_restart_discards_what_was_not_uploaded(store, start):
    first = start("a", 1)
    write(first.files, {"kept": "1"})
    start("a", 1, rank=1).upload()
    store.requests.clear()
    first.upload()
    assert store.requests == [], "nothing has changed"
    write(first.files, {"late": "2", "train.py": "changed"})
    second = start("a", 2)
    assert [(second.files / "train.py").read_text(), (second.files / "late").exists()] == ["code", False]
    write(second.files, {"new": "3"})
    first.upload()
    assert export(store.client) == {"kept": "1"}


def test_nodes_are_merged_and_no_conflicting_version_is_lost(store, start):
    write((before := start("a", 1)).files, {"touched": "old", "deleted": "old"})
    before.upload()
    nodes = start("a", 2), start("b", 2, rank=2)
    write(nodes[0].files, {"rank-0": "0", "same": "s", "log": "first", "touched": "old"})
    (nodes[0].files / "deleted").unlink()
    write(nodes[1].files, {"rank-2": "2", "same": "s", "log": "second", "touched": "newer", "deleted": "newer"})
    for node in reversed(nodes):
        node.upload()
    merged = {"rank-0": "0", "rank-2": "2", "same": "s", "log": "first", "touched": "newer", "deleted": "newer"}
    assert {name: (start("c", 3).files / name).read_text() for name in merged} == merged
    assert export(store.client) == merged | {".conflicts/rank-2/log": "second"}


def test_replaced_contents_are_deleted_but_not_by_a_stale_node(store, start):
    stale = start("a", 1)
    for size in range(1, 5):
        write(stale.files, {"model": "x" * size})
        stale.upload()
    assert len(store.list("jobs/j/workspace/blobs")) == 1
    start("b", 2)
    write(stale.files, {"model": "from a partitioned node"})
    stale.upload()
    assert (start("c", 2, rank=1).files / "model").read_text() == "xxxx"
    start("d", 3)
    assert (export(store.client), len(store.list("jobs/j/workspace"))) == ({"model": "xxxx"}, 3)


def test_an_interrupted_upload_changes_nothing_and_the_next_one_completes_it(store, start):
    write((node := start("a", 1)).files, {"model": "1", "optimizer": "2"})
    node.upload()
    write(node.files, {"model": "33", "optimizer": "44"})
    blobs = []
    store.fault = lambda key: "/blobs/" in key and not blobs.append(key) and len(blobs) == 2
    with pytest.raises(StorageUnavailable):
        node.upload()
    assert export(store.client) == {"model": "1", "optimizer": "2"}
    node.upload()
    assert export(store.client) == {"model": "33", "optimizer": "44"}


def test_a_file_that_is_overwritten_while_it_is_copied_is_never_stored_mixed(store, start, monkeypatch):
    write((node := start("a", 1)).files, {"model": "a", "log": "1"})
    node.upload()
    write(node.files, {"model": "bb", "log": "12"})

    def read_while_writing(file, size):
        file.seek(0)
        yield file.read(1)
        if file.name.endswith("model"):
            write(node.files, {"model": chr(ord("a") + size) * (size + 1)})
        elif file.name.endswith("log"):
            write(node.files, {"log": (node.files / "log").read_text() + "+"})
        yield file.read(size - 1)

    monkeypatch.setattr(mirror, "read_chunks", read_while_writing)
    node.upload()
    exported = export(store.client)
    assert (exported["model"], exported["log"].rstrip("+")) == ("a", "12")


def test_a_corrupt_file_is_refused(store, start):
    write((node := start("a", 1)).files, {"model": "good"})
    node.upload()
    store.place(store.list("jobs/j/workspace/blobs")[0]).write_text("evil")
    with pytest.raises(CorruptFile):
        start("b", 2)


def test_a_migrated_script_keeps_its_files_and_their_rollback(store, start, tmp_path):
    source = FolderStorage(tmp_path / "folder")
    (digest, code) = pack(tmp_path / "code")
    source.put(bundle.key(digest), code)
    source.put("jobs/j/resume/calls/0/1-0", b"an ordinary object")
    workdir = bundle.unpack(source, digest, source.place("jobs/j/files"))
    tracker = FileTracker(workdir, source.place("jobs/j/resume"), 0)
    tracker.call = 0
    write(workdir, {"out/log": "saved"})
    tracker.observe_event("open", (workdir / "out/log", "w", os.O_WRONLY))
    versions = tracker.capture((), is_permanent=False)
    write(workdir, {"out/log": "written after the snapshot"})
    (workdir / "config.py").unlink()
    copy_workspace(source, store.client, "j", digest)
    assert [key for key in source.list("jobs") if not is_workspace_file(key)] == ["jobs/j/resume/calls/0/1-0"]
    assert export(store.client) == export(source, digest) == {"out/log": "written after the snapshot"}
    node = start("a", 2)
    assert not (node.files / "config.py").exists()
    moved = FileTracker(node.files, node.resume, 0)
    moved.observe_event("open", (node.files / "out/log", "r", os.O_RDONLY))
    assert moved.stale_read == "out/log"
    moved.restore(moved.relocate(versions), ())
    assert (node.files / "out/log").read_text() == "saved"
    assert [moved.names_other_workdir(bytes(folder / "out")) for folder in (workdir, node.files)] == [True, False]


def test_the_last_host_of_a_node_removes_its_copy(tmp_path, monkeypatch):
    monkeypatch.setattr("workers.host.rank_host.kill_marked", lambda *_, below: True)
    hosts = [folder_of(tmp_path, "hjob", number) for number in (1, 2)]
    for folder in (*hosts, workspace := _locate_workspace(hosts[0])):
        write(folder, {"file": ""})
    assert sorted(marks_below(tmp_path)) == ["hjob-h1", "hjob-h2"]
    clear("hjob-h1", hosts[0])
    assert workspace.exists()
    clear("hjob-h2", hosts[1])
    assert not [*tmp_path.rglob("file")]


def save_version(storage, index, step):
    pieces = VersionWriter(StoredWorkspace(storage, "j")).write(index, step, 1)
    body = {"kind": "checkpoint", "job": "j", "step": step, "generation": 1, "head": {}, "pieces": pieces}
    return lineage.publish(storage, "j", body)


def test_checkpoints_keep_their_versions_and_nothing_else_accumulates(store, start):
    storage = store.client
    node = start("a", 1)
    write(node.files, {"dataset": "constant"})
    (node.files.parent / STARTUP_FILE).write_text(
        json.dumps({"files/dataset": (node.files / "dataset").stat().st_mtime_ns})
    )
    counts = []
    for step in range(1, 5):
        write(node.files, {"log": f"step {step}"})
        node.upload()
        index = node.hold_index()
        write(node.files, {"log": f"after step {step}"})
        node.upload()  # while the saver's thread has yet to copy
        if (number := save_version(storage, index, step)) > 2:
            lineage.retire(storage, "j", number - 2)
        counts.append(sum("/lineage/" not in key for key in storage.list("jobs/j")))
    assert counts[1] == counts[2] == counts[3]
    assert len(storage.list(lineage.frozen_folder("j"))) == 1

    return_to_version(StoredWorkspace(storage, "j"), read_version(storage, find(storage, "j", 3)), 2, 0)
    lineage.retire(storage, "j", 3)
    assert export(storage) == {"dataset": "constant", "log": "step 3"}


def test_an_isolated_job_writes_and_restores_a_version_through_its_gateway(tmp_path):
    work = SimpleNamespace(job="j", code="0" * 64, data={}, replay_of=None, script=())
    own = FolderStorage(tmp_path / "storage")
    with closing(Gateway(own, work, tmp_path / "socket")) as gateway:
        stored = StoredWorkspace(open_storage(gateway.root), "j")
        node = Mirror(stored, tmp_path / "node", 1)
        node.take_over({}, 0)
        write(node.files, {"log": "step 1", "empty": ""})
        node.upload()
        save_version(stored.storage, node.hold_index(), 1)
        own.delete_tree(lineage.workspace_folder("j"))
        return_to_version(stored, read_version(stored.storage, find(stored.storage, "j", 1)), 2, 0)
    assert export(own) == {"log": "step 1", "empty": ""}


def test_a_workspace_that_the_storage_has_lost_is_uploaded_again_for_a_checkpoint(store, start):
    first = start("a", 1)
    write(first.files, {"old": "1"})
    (first.files / "config.py").unlink()
    first.upload()
    second = start("b", 2)
    write(second.files, {"new": "2"})
    second.upload()
    store.client.delete_tree(lineage.workspace_folder("j"))
    save_version(store.client, second.hold_index(), 1)
    assert read(start("c", 3).files) == read(second.files)


@pytest.mark.parametrize(
    ("opener", "mode"),
    [(open, "w"), (open, "a+"), (open, "w+"), (gzip.open, "wt"), (gzip.open, "at"), (bz2.open, "wt")],
)
def test_a_plain_scripts_open_log_continues_or_is_reported_as_lost(tmp_path, opener, mode):
    path = tmp_path / "files/log"
    path.parent.mkdir()
    with opener(path, mode) as log:
        log.write("start\nstep 1\n")
        versions = FileTracker(path.parent, tmp_path / "resume", 0).capture([log], is_permanent=False)
        log.write("discarded\n")
    with opener(path, mode) as log:
        log.write("start\n")
        files = FileTracker(path.parent, tmp_path / "resume", 0)
        assert files.find_lost(versions) == ("log" if opener is bz2.open else "")
        if opener is bz2.open:
            return
        files.restore(versions, [log])
        log.write("start of step 2\n")
    with opener(path, "rt") as log:
        assert log.read() == "start\nstep 1\nstart of step 2\n"


def test_a_plain_script_continues_at_its_offset(tmp_path):
    path = tmp_path / "files/status"
    path.parent.mkdir()
    with path.open("w+") as status:
        status.write("step 1")
        status.seek(0)
        versions = FileTracker(path.parent, tmp_path / "resume", 0).capture([status], is_permanent=False)
    with path.open("w+") as status:
        FileTracker(path.parent, tmp_path / "resume", 0).restore(versions, [status])
        status.write("step 2")
    assert path.read_text() == "step 2"
