"""The private view of the files, against the same operations on real files."""

import os
import random
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.messages import has_code

ROOT = Path(__file__).parents[3]
PRELUDE = """
import ctypes, os, shutil, subprocess, sys
from pathlib import Path
from workers.overlay.handles import Handles
from workers.overlay.publishing import list_conflicts, publish_changes
from workers.overlay.view import Overlay
from tests.unit.workers.test_overlay import describe_tree
OUT = Path(sys.argv[1])
view = Overlay(Path("view"), [Path.cwd()])
"""
NAMES = "a", "b", "a/x", "a/y", "a/sub", "a/sub/z", "b/x", "link", "link/x", "a/../b", "new", "new/x", "file"
PYTHON_OPERATIONS = (
    "open({0!r}, 'w').write('w{2}')",
    "open({0!r}, 'a').write('a{2}')",
    "open({0!r}, 'r+').write('{2}')",
    "open({0!r}, 'x').write('x{2}')",
    "open({0!r}).read()",
    "os.mkdir({0!r})",
    "os.makedirs({0!r}, exist_ok=True)",
    "os.remove({0!r})",
    "os.rmdir({0!r})",
    "shutil.rmtree({0!r})",
    "os.rename({0!r}, {1!r})",
    "shutil.copy2({0!r}, {1!r})",
    "os.symlink('a', {0!r})",
    "os.truncate({0!r}, 1)",
    "os.path.isfile({0!r}) and os.chmod({0!r}, 0o640)",
    "sorted((each.name, each.is_dir()) for each in os.scandir({0!r}))",
    "os.path.relpath(os.path.realpath({0!r}))",
)
SHELL_OPERATIONS = (
    "rm -rf {0}",
    "rm -f {0}/*",
    "mkdir -p {0}",
    "mv {0} {1}",
    "cp -a {0} {1}",
    "echo {2} >> {0}",
    "sed -i s/old/new/ {0}",
    "cd {0} && touch here && ls",
    "find {0} -name x -delete",
    "tar c a | tar x -C {0}",
)


def describe_tree(root):
    def describe(path):
        if path.is_symlink():
            return str(path.readlink())
        return path.is_dir() or (path.read_text(), path.stat().st_mode)

    paths = (Path(folder, name) for folder, folders, files in os.walk(root) for name in (*folders, *files))
    return dict(sorted((str(path.relative_to(root)), describe(path)) for path in paths))


def create_tree(root):
    (root / "a/sub").mkdir(parents=True)
    (root / "b").mkdir()
    for name in ("a/x", "a/y", "a/sub/z", "file"):
        (root / name).write_text(f"old {name}")
    (root / "link").symlink_to("a")
    return root


def run_code(scratch, out, code):
    scratch.mkdir(exist_ok=True)
    (scratch / "run.py").write_text(PRELUDE + code)
    command = [sys.executable, "-B", scratch / "run.py", out]
    done = subprocess.run(
        command, cwd=scratch, env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def draw_operations(seed):
    draws = random.Random(seed)
    for number in range(25):
        arguments = *draws.sample(NAMES, 2), number
        if draws.random() < 0.75:
            yield draws.choice(PYTHON_OPERATIONS).format(*arguments)
        else:
            yield f"subprocess.getstatusoutput({draws.choice(SHELL_OPERATIONS).format(*arguments)!r})[0]"


def compare_draws(tmp_path, seeds):
    draws = {seed: list(draw_operations(seed)) for seed in seeds}
    code = f"""
for seed, operations in {draws!r}.items():
    os.chdir(OUT / str(seed))
    for operation in operations:
        try:
            print(seed, operation, eval(operation))
        except OSError:
            print(seed, operation, "fails")
    print(seed, describe_tree(OUT / str(seed)))
"""
    for seed in seeds:
        create_tree(tmp_path / "real" / str(seed))
        create_tree(tmp_path / "viewed" / str(seed))
    expected = run_code(tmp_path / "plain", tmp_path / "real", code)
    leave = "view.leave(); assert describe_tree(OUT) == before; publish_changes(view)"
    found = run_code(tmp_path / "run", tmp_path / "viewed", f"before = describe_tree(OUT); view.enter(){code}{leave}")
    for line, expected_line in zip(found, expected, strict=True):
        assert line == expected_line
    assert describe_tree(tmp_path / "viewed") == describe_tree(tmp_path / "real")


def test_random_operations_act_as_on_real_files_and_reach_them_only_when_published(tmp_path):
    compare_draws(tmp_path, range(12))


@pytest.mark.endurance
def test_many_random_operations(tmp_path):
    compare_draws(tmp_path, range(12, 162))


def test_native_code_and_every_way_to_start_a_program_stay_in_the_view(tmp_path):
    out = create_tree(tmp_path / "out")
    before = describe_tree(out)
    (tmp_path / "run").mkdir()
    (tmp_path / "run/escape").symlink_to(out / "a")
    remove = f"import os; os.remove({str(out / 'file')!r})"
    code = f"""
view.enter()
import multiprocessing, sqlite3, tempfile
with sqlite3.connect(OUT / "b/index.db") as database:  # a library that is loaded in the view
    database.execute("create table samples (id)")
import numpy, safetensors.numpy
safetensors.numpy.save_file({{"weight": numpy.ones(1)}}, OUT / "b/weights")
assert ctypes.CDLL(None).unlink(bytes(OUT / "a/x")) == 0
assert os.system("rm escape/y") == 0
subprocess.run(["rm", "-r", OUT / "a/sub"], env={{}}, check=True)
assert os.waitpid(os.posix_spawnp("rm", ["rm", OUT / "link"], {{}}), 0)[1] == 0
subprocess.run([sys.executable, "-c", {remove!r}], check=True)
with multiprocessing.Manager() as manager:
    manager.list([1])
with tempfile.TemporaryDirectory() as folder:
    import socket; socket.socket(socket.AF_UNIX).bind(folder + "/socket")
print(sorted(str(path.relative_to(OUT)) for path in OUT.rglob("*")), file=open("/dev/stdout", "w"))
"""
    assert run_code(tmp_path / "run", out, code) == ["['a', 'b', 'b/index.db', 'b/weights']"]
    assert describe_tree(out) == before


DOWNLOADER = r"""
#include <stdio.h>
#include <unistd.h>
int main(int count, char **arguments) {
    return chdir(arguments[1]) || fputs("rows", fopen("archive", "w")) < 0 || fputs("a", fopen("labels", "w")) < 0;
}
"""


@pytest.fixture(scope="module")
def downloader(tmp_path_factory):
    """Return a statically linked program that writes two files into an existing folder."""
    path = tmp_path_factory.mktemp("static") / "download"
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    subprocess.run(["cc", "-static", "-xc", "-", "-o", path], input=DOWNLOADER, text=True, check=True)
    return str(path)


def test_each_run_reads_what_a_program_outside_the_view_has_downloaded(tmp_path, downloader):
    out = create_tree(tmp_path / "out")
    start = f"""
from workers.common.storage.folder import FolderStorage
from workers.overlay.first_run import FirstRun
from workers.overlay.journal import Event
first = FirstRun(FolderStorage(Path({str(tmp_path / "storage")!r})), "job")
first.show(view.upper)
view.enter()
data = OUT / "cache/data"
if not (data / "labels").exists():
    data.mkdir(parents=True)
    (data / "lock").touch()
    assert os.system(f"{shlex.quote(downloader)} {{data}}") == 0
    shutil.copy(data / "archive", data / "rows")
    os.remove(data / "archive")
print(os.listdir(OUT / "cache"), sorted(os.listdir(data)), (data / "rows").read_text(), (data / "labels").read_text())
view.leave()
journal = view.read_journal()
print(*journal.list_paths(Event.UNWRAPPED, Event.STALE, Event.BLOCKED))
first.record(journal, [])
first.record_publication(publish_changes(view, first.read_publication() or float("inf")))
(OUT / "cache/checkpoint").touch()
"""
    for name in "012":
        assert run_code(tmp_path / name, out, start) == ["['data'] ['labels', 'lock', 'rows'] rows a", downloader]
        assert {"labels", "lock", "rows"} <= {path.name for path in (out / "cache/data").iterdir()}


def test_a_program_outside_the_view_may_neither_remove_files_nor_miss_a_change(tmp_path, downloader):
    out = create_tree(tmp_path / "out")
    code = f"""
from workers.overlay.journal import Event
view.enter()
import ctypes.util
print(bool(ctypes.util.find_library("c")), os.system({f"{shlex.quote(downloader)} /bin/rm"!r}) >> 8)
shutil.rmtree(OUT / "a/sub")
(OUT / "file").write_text("new")
for name in ("a", "b", "file"):
    subprocess.run([{downloader!r}, OUT / name])
print(*view.read_journal().list_paths(Event.BLOCKED))
print(*(path.name for path in view.read_journal().list_paths(Event.STALE)))
"""
    assert run_code(tmp_path / "run", out, code) == ["True 126", downloader, "a file"]


def test_a_later_run_sees_what_the_first_saw_and_continues_in_the_real_files(tmp_path):
    out = create_tree(tmp_path / "out")
    start = f"""
import mmap
from workers.common.storage.folder import FolderStorage
from workers.overlay.first_run import FirstRun
first = FirstRun(FolderStorage(Path({str(tmp_path / "storage")!r})), "job")
assert first.show(view.upper) == []
view.enter()
print(os.listdir(OUT / "b"), (OUT / "file").read_text(), (OUT / "a/y").stat().st_size)
os.remove(OUT / "a/y")
os.mkdir(OUT / "new")
os.chdir(OUT / "new")
log = open("log", "w", buffering=1)
log.write("header\\n")
tee = subprocess.Popen("cat > tee", shell=True, stdin=subprocess.PIPE)
Path("array").write_text("--")
array = mmap.mmap(os.open("array", os.O_RDWR), 2)
while not os.path.exists("tee"): pass
view.leave()
first.record(view.read_journal(), [])
first.record_publication(publish_changes(view, first.read_publication() or float("inf")))
handles = Handles(view)
first.keep_file(OUT / "file")
(OUT / "file").write_text("trained")
(OUT / "b/checkpoint").touch()
(OUT / "a/y").write_text("new")
log.write(NAME)
array[ord(NAME) % 2] = ord(NAME)
tee.communicate(NAME.encode())
handles.follow_children()
Path(NAME).touch()
"""
    seen = [run_code(tmp_path / name, out, f"NAME = {name!r}{start}") for name in "01"]
    assert seen == [["[] old file 7"]] * 2
    contents = {path.name: path.read_text() for path in (out / "new").iterdir()}
    assert contents == {"log": "header\n01", "array": "01", "tee": "01", "0": "", "1": ""}


DATABASE = """
import sqlite3
def run_outside(code):
    subprocess.run([sys.executable, "-Sc", f"import sqlite3; {code}"], cwd=OUT, check=True)
def insert(database, value):
    with database:
        database.execute("insert into rows values (?)", (value,))
"""


def create_database(path, mode):
    database = sqlite3.connect(path)
    database.executescript(f"pragma journal_mode = {mode}; create table rows(value); insert into rows values ('old')")
    return database


def read_rows(database):
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    return " ".join(value for (value,) in database.execute("select value from rows"))


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_a_connection_of_each_run_continues_on_the_real_database(tmp_path, mode):
    create_database(tmp_path / "runs.db", mode).close()
    code = f"""{DATABASE}
view.enter()
database = sqlite3.connect(OUT / "runs.db")
database.execute("pragma mmap_size = 1000000")
insert(database, "start")
database.execute("pragma wal_checkpoint")
database.execute("select * from rows").fetchall()
view.leave()
publish_changes(view, SINCE)
assert not Handles(view).replaced
insert(database, "first")
run_outside("sqlite3.connect('runs.db').execute('select * from rows').fetchall()")
second = sqlite3.connect(OUT / "runs.db")
insert(second, "second")
second.close()
insert(database, "last")
assert "/upper/" not in Path("/proc/self/maps").read_text()
END
"""
    for name, since, end in (("0", "float('inf')", "database.close()"), ("1", "0", "os._exit(0)")):
        run_code(tmp_path / name, tmp_path, code.replace("SINCE", since).replace("END", end))
    with closing(sqlite3.connect(tmp_path / "runs.db")) as database:
        assert read_rows(database) == "old start" + " first second last" * 2


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_the_changes_of_another_process_are_kept_or_reported(tmp_path, mode):
    names = "idle.db", "opened.db", "contested.db"
    others = [create_database(tmp_path / name, mode) for name in names]
    for name in ("opened.txt", "contested.txt"):
        (tmp_path / name).write_text("old")
    code = f"""{DATABASE}
view.enter()
idle, opened, contested = (sqlite3.connect(OUT / name) for name in {names})
insert(idle, "start")
idle.close()
opened.execute("select * from rows").fetchall()
insert(contested, "start")
open(OUT / "opened.txt", "r+").close()
(OUT / "contested.txt").write_text((OUT / "contested.txt").read_text() + " start")
view.leave()
for name in ("opened", "contested"):
    run_outside(f"sqlite3.connect('{{name}}.db').executescript('insert into rows select char(120)')")
    (OUT / f"{{name}}.txt").write_text("other")
print(*(path.name for path in list_conflicts(view)))
from workers.overlay.databases import DatabaseConflict
try:
    publish_changes(view)
except DatabaseConflict as conflict:
    print(*(path.name for path in conflict.paths))
publish_changes(view, (OUT / 'opened.txt').stat().st_ctime_ns)
Handles(view)
insert(opened, "later")
"""
    assert run_code(tmp_path / "run", tmp_path, code) == ["contested.db contested.txt", "contested.db"]
    assert (tmp_path / "opened.txt").read_text() == "other"
    for other, expected in zip(others, ("old start", "old x later", "old x"), strict=True):
        other.executescript("insert into rows values ('end')")
        path = other.execute("pragma database_list").fetchone()[2]
        command = f"import sqlite3; print(*sum(sqlite3.connect({path!r}).execute('select * from rows'), ()))"
        assert subprocess.check_output([sys.executable, "-Sc", command], text=True) == f"{expected} end\n"
    for other in others:
        other.close()


def test_a_shared_database_gives_real_row_ids_and_loses_no_rows_to_the_startup_code(tmp_path):
    create_database(tmp_path / "runs.db", "delete").close()
    code = f"""{DATABASE}
from contextlib import suppress
view.share_database(OUT / "runs.db")
view.enter()
database = sqlite3.connect(OUT / "runs.db", isolation_level=None)
sqlite3.connect(OUT / "runs.db").executescript("create temp table scratch(value); drop table scratch")
print(database.execute("insert into rows values ('start')").lastrowid, len(view.denied_deletions))
for statement in ("delete from rows where value = 'start'", "drop table if exists rows"):
    with suppress(sqlite3.DatabaseError):
        database.execute(statement)
view.leave()
database.execute("delete from rows where value = 'old'")
print(*(path.name for path in view.denied_deletions))
"""
    assert run_code(tmp_path / "run", tmp_path, code) == ["2 0", "runs.db"]
    with closing(sqlite3.connect(tmp_path / "runs.db")) as database:
        assert read_rows(database) == "start"


def test_a_tracker_uses_its_real_database_and_an_open_transaction_is_refused(tmp_path):
    for name in ("tracker.db", "own.db"):
        create_database(tmp_path / name, "delete").close()
    code = f"""{DATABASE}
from workers.common.errors import ProgramError
view.enter()
insert(eval("sqlite3.connect(OUT / 'tracker.db')", globals() | {{"__name__": "mlflow.store"}}), "run")
own = sqlite3.connect(OUT / "own.db")
own.execute("insert into rows values ('pending')")
view.leave()
publish_changes(view, 0)
try:
    Handles(view)
except ProgramError as error:
    print(error)
"""
    (message,) = run_code(tmp_path / "run", tmp_path, code)
    assert has_code(message, "elastic_outside_transaction")
    for name, expected in (("tracker.db", "old run"), ("own.db", "old")):
        with closing(sqlite3.connect(tmp_path / name)) as database:
            assert read_rows(database) == expected
