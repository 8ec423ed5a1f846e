"""An elastic script's files are those of plain Python, and belong to its checkpoints."""

import gzip
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from functools import partial

import numpy as np
import pytest
from mindspore.train.summary_pb2 import Event

from tests.elastic.runs import PROJECT, read_files
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from workers.common.messages.reason import Reason, kind_of
from workers.common.storage.checkpoints import lineage
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.common.wire.protocol import Plan
from workers.compute.elastic.open_files import OpenFiles
from workers.local import LocalFailed, LocalRun

pytestmark = pytest.mark.mindspore


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    subprocess.run([sys.executable, "-B", PROJECT / "writing.py", "5"], cwd=folder, check=True)
    files = (path for path in folder.rglob("*") if path.is_file())
    return decode({str(path.relative_to(folder)): path.read_bytes() for path in files})


def decode(files):
    """Replace the files whose names or bytes depend on the time with their records."""
    summaries = [data for name, data in sorted(files.items()) if name.endswith("_MS")]
    kept = {name: data for name, data in files.items() if not name.startswith(("summary/", "steps.bz2"))}
    return kept | {"steps.gz": gzip.decompress(files["steps.gz"]), "summary": [*list_loss_steps(b"".join(summaries))]}


def list_loss_steps(records):
    while records:  # 8 bytes of length, a checksum, the event and a checksum
        size = int.from_bytes(records[:8], "little")
        event = Event.FromString(records[12 : 12 + size])
        yield from (event.step for value in event.summary.value if value.tag.startswith("loss"))
        records = records[16 + size :]


def start(scratch, epochs=5, ranks=1, generation=1, **fields):
    script = ["writing.py", str(epochs), str(scratch)]
    job = {"script": script, "elastic": True, "shards": 2, "checkpoint": {"every_steps": 2}, "conformance": "off"}
    for folder in scratch.glob("rank-*"):
        shutil.rmtree(folder)
    run = LocalRun(job | fields, PROJECT, ranks, scratch, SERVERS)
    run.below = lineage.find_last_stored(FolderStorage(scratch / "storage"), "local") + 1
    try:
        run.wait_all(("ready",))
    except LocalFailed:
        run.end()
        raise
    run.send_plan(generation, restores=True)
    return run


@contextmanager
def closing_run(run):
    try:
        yield
    finally:
        run.end()


def finish(run, generation=1, hosts=None):
    """Return the notes of the last rank, by code."""
    with closing_run(run):
        run.wait_all(("finished",), generation, hosts)
    notes = (each for each in run.ranks[-1].records if each.kind == "note")
    return {kind_of(Reason(each.name, each.name_parts)): each.name for each in notes}


def crash_leader(scratch, **fields):
    (scratch / "crash").touch()
    run = start(scratch, ranks=2, **fields)
    eventually(lambda: run.ranks[0].exit or run.ranks[0].report.failure, 120)
    eventually(lambda: run.ranks[1].report.state in ("parked", "failed"), 60)
    return run


def test_open_files_continue_on_another_rank_and_the_script_ends_as_in_python(tmp_path, plain):
    run = crash_leader(tmp_path, conformance="on")
    run.send_plan(2, [1])
    notes = finish(run, 2, [1])
    assert decode(read_files(tmp_path)) == plain
    assert "writing steps.bz2, which" in notes["elastic_files_not_continued"]
    assert "elastic_callback_state" not in notes


def test_a_flush_shows_every_write_to_a_mapped_file(tmp_path):
    path = tmp_path / "losses"
    arrays = [np.memmap(path, "uint8", "w+", shape=4)]
    files = OpenFiles(tmp_path, [])
    for step in range(3):
        os.utime(path, ns=(0, 0))
        arrays[0][step] = 1
        if step == 2:  # as when the script's function returns
            arrays.clear()
        files.flush()
        assert path.stat().st_mtime_ns > 0, step


def test_a_restart_returns_to_the_files_and_the_callback_state_of_its_checkpoint(tmp_path, plain):
    (tmp_path / "noise").touch()
    finish(start(tmp_path))
    assert "noise.txt" in read_files(tmp_path)
    (tmp_path / "noise").unlink()
    storage = FolderStorage(tmp_path / "storage")
    lineage.seal(storage, "local", 2, 8, is_rewind=True)
    exported = read_files(tmp_path)  # as of a job that fails for good
    assert ("noise.txt" in exported, exported["status.txt"]) == (False, b"  8")

    damaged = next(
        each for each in find(storage, "local", 8).manifest["pieces"] if "/file-" in each["key"] and each["size"] == 3
    )
    storage.replace(damaged["key"], [b"bad"])
    storage.delete_tree(lineage.workspace_folder("local"))
    run = start(tmp_path, generation=2)
    finish(run, 2)
    assert run.ranks[0].report.restored.step == 6
    assert decode(read_files(tmp_path)) == plain


@pytest.mark.sample(1)
@pytest.mark.parametrize("step", [6, 12])
def test_a_resumed_clone_continues_the_files_and_the_callbacks(tmp_path, plain, step):
    finish(start(tmp_path, epochs=3))
    storage = FolderStorage(tmp_path / "storage")
    for source, target in (("local", "source"), ("source", "local")):  # every local job has the same id
        lineage.branch(storage, find(storage, source, step), target)
        lineage.abandon(storage, source)
    finish(start(tmp_path))
    assert decode(read_files(tmp_path)) == plain


@pytest.mark.sample(1, group="elastic runs")
def test_a_job_that_stops_without_its_leader_saves_the_latest_upload(tmp_path, plain, monkeypatch):
    run = crash_leader(tmp_path)
    with closing_run(run), monkeypatch.context() as patch:
        patch.setattr("workers.local.Plan", partial(Plan, is_closing=True))
        run.send_plan(2, [1])
        run.wait_all(("stopped",), 2, [1])
    FolderStorage(tmp_path / "storage").delete_tree(lineage.workspace_folder("local"))
    run = start(tmp_path, generation=3)
    finish(run, 3)
    assert run.ranks[0].report.restored.step == 14
    assert decode(read_files(tmp_path)) == plain


@pytest.mark.sample(1, group="elastic runs")
def test_a_leader_that_leaves_passes_on_its_files(tmp_path, plain):
    (tmp_path / "hold").touch()
    run = start(tmp_path, ranks=2)
    with closing_run(run):
        eventually((tmp_path / "held").exists, 120)
        run.send_plan(2, [1], leaving=[0])
        (tmp_path / "hold").unlink()
        run.wait_all(("stopped",), 2, [0])
        run.wait_all(("finished",), 2, [1])
    assert run.ranks[1].report.entered < 20
    assert decode(read_files(tmp_path)) == plain


@pytest.mark.sample(1, group="elastic runs")
def test_a_new_leader_that_lacks_the_latest_files_does_not_start_without_them(tmp_path):
    run = crash_leader(tmp_path)
    FolderStorage(tmp_path / "storage").delete_tree(lineage.workspace_folder("local"))
    run.send_plan(2, [1])
    with pytest.raises(LocalFailed):
        finish(run, 2, [1])
    assert kind_of(run.ranks[1].report.failure.summary) == "elastic_files_missing"


@pytest.mark.sample(1, group="elastic runs")
def test_a_failed_callback_unwinds_the_script(tmp_path):
    (tmp_path / "error").touch()
    with pytest.raises(LocalFailed, match="on purpose"):
        finish(start(tmp_path))
    files = decode(read_files(tmp_path))
    assert files["stdout.log"].endswith(b"13 91\nend\n")
    assert files["steps.gz"].endswith(b"13 91\n")
    assert (files["exit.txt"], "thread.txt" in files) == (b"False", False)
