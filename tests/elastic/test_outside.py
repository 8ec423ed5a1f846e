"""The files outside an elastic script's folder end as after the plain run, however often its start runs."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import mindspore as ms
import numpy as np
import pytest

from tests.elastic.runs import read_files, train_elastic
from tests.support.eventually import eventually
from tests.support.fork_servers import SERVERS
from tests.support.messages import has_code, pattern
from workers.common.messages.reason import Reason, kind_of
from workers.common.storage.checkpoints import lineage
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.folder import FolderStorage
from workers.compute.elastic.outside_changes import OutsideChanges
from workers.local import LocalFailed, LocalRun

pytestmark = pytest.mark.mindspore
PROJECT = Path(__file__).with_name("outside_project")


def create_folders(root):
    """Return the code folder, and an absolute folder with the files of an earlier run."""
    home = root / "home"
    for name in ("out/old.txt", "runs/0/log", "linked/earlier.txt", "all_jobs.txt"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text("earlier\n")
    ms.save_checkpoint(ms.nn.Dense(2, 2, 0.5, 0.25), str(home / "last.ckpt"), append_dict={"epoch": 1})
    with closing(sqlite3.connect(home / "runs.db")) as database:
        database.executescript("create table steps(step unique, padding); insert into steps values (-1, '')")
    code = shutil.copytree(PROJECT, root / "a/b/code")
    (code / "linked").symlink_to(home / "linked")
    (code / "uploaded.txt").touch(0o444)  # the workspace links to a read-only file
    return code, home


def list_files(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.suffix != ".meta")


def read_steps(path):
    with closing(sqlite3.connect(path)) as database:
        return database.execute("select step from steps order by step").fetchall()


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    root = tmp_path_factory.mktemp("plain")
    code, home = create_folders(root)
    subprocess.run([sys.executable, "-B", "train.py", home], cwd=code, env=os.environ | {"GLOG_v": "3"}, check=True)
    return root


@pytest.mark.sample(1)
@pytest.mark.parametrize("successor", ["initial", "restarted"])
def test_an_absolute_folder_ends_as_after_the_plain_run(tmp_path, plain, successor):
    code, home = create_folders(tmp_path)
    (home / "crash").touch()
    workers = 2 if successor == "initial" else 1
    job = {"script": ["train.py", str(home)], "elastic": True, "shards": workers, "checkpoint": {"every_steps": 6}}
    run = LocalRun(job, code, workers, tmp_path, SERVERS)
    try:
        run.wait_all(("ready",))
        run.send_plan(1)
        eventually(lambda: run.ranks[0].exit or run.ranks[0].report.failure, 120)
        assert run.ranks[0].report.failure is None
        if successor != "initial":
            run.add()
        run.wait_all(("parked", "ready"), hosts=[1])
        assert run.ranks[1].report.probe == run.ranks[0].report.probe
        run.send_plan(2, [1], restores=successor != "initial")
        run.wait_all(("finished",), 2, [1])
    finally:
        run.end()

    assert list_files(home) == list_files(plain / "home")
    renamed = "out/top-14.txt", "out/archive/old.txt", "out/previous.txt", "out/phase-14/notes.txt"
    for name in ("out/train.log", "out/steps.csv", "out/late.csv", *renamed):
        assert (home / name).read_text() == (plain / "home" / name).read_text()
    for name in ("runs.db", "out/new.db"):
        assert read_steps(home / name) == read_steps(plain / "home" / name)
    for name in ("last.ckpt", "out/own-3_4.ckpt"):
        found, expected = (ms.load_checkpoint(str(each / name))["weight"].asnumpy() for each in (home, plain / "home"))
        np.testing.assert_allclose(found, expected, rtol=1e-5)
    notes = {kind_of(Reason(each.name, each.name_parts)): each.name for each in run.ranks[1].records}
    assert str(home / "all_jobs.txt") in notes["elastic_outside_repeated"]
    assert str(home / "out/best-14/loss.txt") in notes["elastic_outside_not_rewound"]
    assert (home / "all_jobs.txt").read_text().split().count("14") == 2
    files = read_files(tmp_path)
    assert (files["uploaded.txt"], (code / "uploaded.txt").read_bytes()) == (b"changed", b"")
    assert files[".parent-2/notes.txt"] == (plain / "a/notes.txt").read_bytes()
    saved = [name for name in sorted(files) if name.endswith(".ckpt")]
    assert saved == [f".parent/saved/{name}" for name in list_files(plain / "a/b/saved")]


CLONED = """
import logging, sqlite3, sys
import mindspore as ms, numpy as np

epochs, out = int(sys.argv[1]), sys.argv[2]
with open(f"{out}/arguments.txt", "w") as file:
    print(epochs, file=file)
logs = [open(f"{out}/{name}.log", mode) for name, mode in (("appended", "a"), ("written", "w"), ("removed", "w"))]
database = sqlite3.connect(f"{out}/runs.db")
database.execute("create table if not exists steps(step)")

def report(context):
    step = context.original_args().cur_step_num
    with database:
        database.execute("insert into steps values (?)", (step,))
    if step == 1:
        logging.getLogger("late").addHandler(logging.FileHandler("late.log"))
    with open(f"{out}/reopened.log", "a") as reopened:
        for file in (*logs, reopened):
            print(step, file=file, end="")

network = ms.nn.Dense(1, 1)
data = ms.dataset.NumpySlicesDataset((np.ones((2, 1), "float32"),) * 2).batch(1)
model = ms.Model(network, ms.nn.MSELoss(), ms.nn.SGD(network.trainable_params()))
model.train(epochs, data, ms.train.LambdaCallback(on_train_step_end=report))
"""


@pytest.mark.sample(1, group="elastic runs")
def test_a_resumed_clone_keeps_and_names_what_its_source_has_written(tmp_path):
    storage = FolderStorage(tmp_path / "storage")
    code = tmp_path / "code"
    out = tmp_path / "out"
    code.mkdir()
    out.mkdir()
    (code / "train.py").write_text(CLONED)

    def train(epochs):
        job = {"script": ["train.py", str(epochs), str(out)], "elastic": True, "checkpoint": {"every_steps": 2}}
        run = LocalRun(job | {"shards": 1, "conformance": "off"}, code, 1, tmp_path, SERVERS)
        run.below = lineage.find_last_stored(storage, "local") + 1
        try:
            run.wait_all(("ready",))
            run.send_plan(1)
            run.wait_all(("finished",), 1)
        finally:
            run.end()
        return {kind_of(Reason(each.name, each.name_parts)): each.name for each in run.ranks[0].records}

    train(2)
    for source, target in (("local", "source"), ("source", "local")):  # every local job has the same id
        lineage.branch(storage, find(storage, source, 2), target)
        lineage.abandon(storage, source)
    for path in storage.place(lineage.first_run_folder("local")).glob("*-local"):
        path.rename(str(path).removesuffix("local") + "source")
    shutil.rmtree(tmp_path / "rank-0", ignore_errors=True)
    (out / "removed.log").unlink()
    notes = train(3)
    logs = {path.stem: path.read_text() for path in out.glob("*.log")}
    assert logs == {"appended": "12343456", "reopened": "12343456", "written": "123456", "removed": "3456"}
    assert "appended.log" in notes["elastic_outside_repeated"]
    assert "reopened.log" in notes["elastic_outside_not_rewound"]
    assert "arguments.txt" in notes["elastic_outside_kept"]
    assert [step for (step,) in read_steps(out / "runs.db")] == [1, 2, 3, 3, 4, 4, 5, 6]
    assert "runs.db" in notes["elastic_outside_not_rewound"]
    assert "late.log" in notes["elastic_files_not_continued"]


@pytest.mark.sample(1, group="elastic runs")
@pytest.mark.parametrize("name", ["runs.db", "arguments.txt"])
def test_a_change_by_another_process_during_the_start_is_not_lost_silently(tmp_path, name):
    code = tmp_path / "code"
    out = tmp_path / "out"
    code.mkdir()
    out.mkdir()
    (code / "train.py").write_text(CLONED.replace('arguments.txt", "w"', 'arguments.txt", "r+"'))
    (out / "arguments.txt").write_text("earlier")
    job = {"script": ["train.py", "1", str(out)], "elastic": True, "shards": 1, "conformance": "off"}
    run = LocalRun(job, code, 1, tmp_path, SERVERS)
    try:
        run.wait_all(("ready",))
        if name == "runs.db":
            with closing(sqlite3.connect(out / name)) as database:
                database.executescript("create table steps(step); insert into steps values (-1)")
        else:
            (out / name).write_text("other")
        run.send_plan(1)
        if name == "runs.db":
            with pytest.raises(LocalFailed, match=pattern("elastic_outside_contested")):
                run.wait_all(("finished",), 1)
            assert run.ranks[0].report.failure.kind == "storage"  # the service restarts the job
            run.wait_all(("ready",), hosts=[run.add()])
            run.send_plan(2, [1], restores=True)
        run.wait_all(("finished",), len(run.ranks), [len(run.ranks) - 1])
    finally:
        run.end()
    notes = {kind_of(Reason(each.name, each.name_parts)): each.name for each in run.ranks[-1].records}
    if name == "runs.db":
        assert name in notes["elastic_outside_shared"]
        assert read_steps(out / name) == [(-1,), (1,), (2,)]
    else:
        assert name in notes["elastic_outside_overwritten"]


def test_only_a_successor_names_a_changed_database(tmp_path):
    def take_over():
        changes = OutsideChanges(FolderStorage(tmp_path / "storage"), "job")
        changes.load()
        for name in ("runs.db", "runs.db-wal"):
            changes.add(tmp_path / name)
        with (tmp_path / "runs.db-wal").open("a") as file:  # as another job does
            file.write("row")
        return changes.compare(tmp_path)

    (tmp_path / "runs.db").touch()
    assert [take_over(), take_over()] == [[], [str(tmp_path / "runs.db")]]


ADDITIONS = """
class Timing(ds.DSCallback):
    def ds_epoch_begin(self, context):
        print("epoch", context.cur_epoch_num)

assert os.system("{static} --version") == 0
data = data.map(lambda x: x, "x", callbacks=Timing())
if args.fit:"""


def test_a_static_program_and_a_logging_dataset_callback_only_cause_warnings(tmp_path):
    project = shutil.copytree(PROJECT.with_name("project"), tmp_path / "project")
    static = shutil.copy(shutil.which("ldconfig", path="/sbin:/usr/sbin"), tmp_path / "tool")
    script = project / "train.py"
    script.write_text(script.read_text().replace("if args.fit:", ADDITIONS.format(static=static)) + "os._exit(0)\n")
    run = train_elastic(tmp_path / "job", "--mode pynative --epochs 1", project=project, conformance="on")
    assert [verdict.outcome for verdict in run.result.conformance] == ["passed"]
    for code in ("elastic_static_effects", "note_dataset_callback"):
        assert any(has_code(note, code) for note in run.reports[0].notes), code


@pytest.mark.sample(1)
@pytest.mark.parametrize("code", ["elastic_parent_input", "elastic_static_program"])
def test_a_start_that_cannot_work_is_explained(tmp_path, code):
    project = tmp_path / "code"
    project.mkdir()
    static = shutil.copy(shutil.which("ldconfig", path="/sbin:/usr/sbin"), tmp_path / "tool")
    lines = {
        "elastic_parent_input": "import mindspore.dataset as ds; ds.ImageFolderDataset('../data')",
        "elastic_static_program": f"import os; os.system('{static} rm -r /nonexistent')",
    }
    (project / "train.py").write_text(lines[code])
    with pytest.raises(LocalFailed, match=pattern(code)):
        train_elastic(tmp_path, project=project)
