"""An own loop's files after kills and fast-forwards, compared with those of an undisturbed run."""

import gzip
import json
import os
import shutil
import socket
import subprocess
import sys
import textwrap
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from tests.support.loop_files import MEANINGLESS
from workers.script import workspace
from workers.script.fast_forward.outside_calls import OWN_PACKAGES, OutsideCalls, find_caller, parse_commands

ROOT = Path(__file__).parents[5]
PRELUDE = """
import bz2, csv, glob, gzip, json, logging, multiprocessing, os, shutil, socket, tempfile, threading, time
from pathlib import Path

def save(name, text):  # as MindSpore does
    if os.path.exists(name):
        os.chmod(name, 0o200)
        os.remove(name)
    Path(name + ".tmp").write_text(text)
    os.rename(name + ".tmp", name)
    os.chmod(name, 0o400)
"""
END = None
KILLS = 7, 6, 11, END
"""The second attempt ends before the first one's last step, and the third passes a checkpoint."""


def run(folder, source, kills=KILLS, *, ranks=1, hides_outputs=False):
    """Return the roots of an undisturbed and a disturbed run."""
    roots = folder / "plain", folder / "killed"
    for root in roots:
        for place in (root / "storage/job/files", root / "outside"):
            place.mkdir(parents=True)
            (place / "input.txt").write_text("input")
    runs = dict(zip(map(str, roots), ([(END, False)], [(kill, hides_outputs) for kill in kills]), strict=True))
    request = json.dumps({"source": PRELUDE + textwrap.dedent(source), "ranks": ranks, "runs": runs})
    subprocess.run([sys.executable, "-m", "tests.support.loop_files"], input=request, text=True, cwd=ROOT, check=True)
    assert read_report(roots[0]).get("is_finished"), read_report(roots[0])
    return roots


def read_report(root):
    """Return what the last attempt has reported."""
    lines = max((root / "storage/job").glob("report-*")).read_text().splitlines()
    return {name: value for line in lines for name, value in json.loads(line).items()}


def read_files(root):
    found = {}
    for top in ("storage/job/files", "storage/job/sibling", "outside"):
        for path in (root / top).rglob("*"):
            name = str(path.relative_to(root)).removeprefix("storage/job/files/")
            if path.is_symlink() or path.is_dir():
                found[name] = path.is_symlink() and os.readlink(path)
            else:
                found[name] = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    return found


LOGS = """
def main():
    held = open("held.txt", "w")
    appended = open(OUTSIDE / "appended.txt", "a")
    table = csv.writer(open("table.csv", "w"))
    packed = gzip.open("packed.gz", "wt")
    blocks = bz2.open("blocks.bz2", "wt")
    status = open("status.txt", "w")
    logging.basicConfig(filename="logging.txt", level=logging.INFO, format="%(message)s")
    if not os.path.exists("late.txt"):
        Path("late.txt").write_text("header")
        Path("history.json").write_text("[]")
    os.makedirs("out", exist_ok=True)
    os.chdir("out")
    for step in steps(14):
        for stream in (held, appended, packed, blocks):
            print(step, file=stream, flush=step % 3 == 0)
        print(weights(step), file=packed)
        table.writerow([step])
        logging.info(step)
        status.seek(0)
        status.write(f"{step:3}")
        if step > 4:
            with open("../late.txt", "a") as file:
                file.write(f" {step}")
            Path("../history.json").write_text(json.dumps([*json.loads(Path("../history.json").read_text()), step]))
    packed.close()
    blocks.close()
main()
"""
ROTATION = """
for folder in ("out", f"{OUTSIDE}/out", "../sibling"):
    os.makedirs(folder, exist_ok=True)
for step in steps(14):
    for folder in ("out", f"{OUTSIDE}/out", "../sibling"):
        save(f"{folder}/{step:02}.ckpt", weights(step))
        for name in sorted(glob.glob(f"{folder}/[0-9]*.ckpt"))[:-2]:
            os.remove(name)
        if step in (1, 5):
            shutil.copyfile(f"{folder}/{step:02}.ckpt", f"{folder}/best.ckpt")
        with open(f"{folder}/seen.txt", "a") as file:
            print(sorted(os.listdir(folder)), file=file)
"""
ENTRIES = """
os.path.exists("input.txt") and os.chmod("input.txt", 0o700)
for step in steps(14):
    os.mkdir("partial")
    with open("partial/result.txt", "x") as file:
        file.write(weights(step))
    os.rename("partial", f"epoch{step}")
    if step >= 3:
        shutil.rmtree(f"epoch{step - 3}") if step % 2 else os.rename(f"epoch{step - 3}", OUTSIDE / f"old{step}")
    if step:
        os.remove("latest")
    os.symlink(f"epoch{step}", "latest")
    if step == 5:
        os.rename("input.txt", "used.txt")
        os.remove(OUTSIDE / "input.txt")
        assert os.access("used.txt", os.X_OK)
"""
COMMANDS = """
for step in steps(14):
    save("last.ckpt", weights(step))
    assert not os.system(f"mkdir e{step} && cp last.ckpt e{step} && echo {step} >> log.txt 2>&1")
    if step > 1:
        assert not os.system(f"mv e{step - 1}/last.ckpt e{step - 1}/old.ckpt; rm -r e{step - 2}")
"""
ASYNC_SAVES = """
def save_late(*args):
    time.sleep(0.02)
    save(*args)

writers = []
for step in steps(14):
    for writer in writers:
        writer.join()
    with open("seen.txt", "a") as file:
        print(sorted(glob.glob("*.ckpt")), file=file)
    kinds = {"thread": threading.Thread, "process": multiprocessing.Process} if step in (3, 4, 7) else {}
    arguments = {name: (f"{name}{step}.ckpt", weights(step)) for name in kinds}
    writers = [kind(target=save_late, args=arguments[name], name="asyn_save_ckpt") for name, kind in kinds.items()]
    for writer in reversed(writers):
        writer.start()
"""
NEW_FOLDER = """
os.makedirs("runs", exist_ok=True)
folder = f"runs/exp{len(os.listdir('runs'))}"
os.mkdir(folder)
os.chdir(folder)
Path("arguments.txt").write_text("arguments")
with multiprocessing.Pool(1) as pool, open("log.txt", "x") as log:
    for step in steps(14):
        print(step, pool.apply(os.path.getsize, ["../../input.txt"]), file=log)
        save("last.ckpt", weights(step))
        pool.apply(os.getpid) if step not in (5, 6, 10) else log.flush()
"""
RANKS = """
os.makedirs("out", exist_ok=True)
log = open(f"out/log{RANK}.txt", "a")
for step in steps(14):
    print(step, file=log, flush=True)
    for rank in range(2):
        if rank == RANK:
            assert rank or not os.path.exists(f"out/{step}") or weights(0) == "meaningless"
            os.makedirs(f"out/{step}/{rank}")
            if step > 4 * rank:
                with open("shared.txt", "a") as file:
                    print(step, rank, file=file)
        sync()
    save(f"out/{step}/{RANK}/net.ckpt", weights(step))
"""


@pytest.mark.parametrize("name", ["LOGS", "ROTATION", "ENTRIES", "COMMANDS", "ASYNC_SAVES", "NEW_FOLDER", "RANKS"])
def test_the_files_equal_those_of_an_undisturbed_run(tmp_path, name):
    plain, killed = run(tmp_path, globals()[name], ranks=1 + (name == "RANKS"), hides_outputs=name == "NEW_FOLDER")
    assert read_report(killed).get("is_finished"), read_report(killed)
    assert read_report(killed)["problem"] == ""
    assert read_files(killed) == read_files(plain)


def test_a_fast_forward_changes_no_real_file(tmp_path):
    source = "shutil.rmtree(OUTSIDE / 'out', ignore_errors=True)" + ROTATION
    source += "    weights(step) == 'meaningless' and save('../sibling.ckpt', '')"
    _, once = run(tmp_path / "once", source, [11])
    _, twice = run(tmp_path / "twice", source, [11, 7])
    assert read_files(twice) == read_files(once)
    assert not (twice / "storage/job/sibling.ckpt").exists(), "a path in the storage that no attempt has recorded"


def test_a_rollback_keeps_the_rows_of_another_job(tmp_path):
    source = """
    for step in steps(9):
        with open(OUTSIDE / "results.csv", "a") as file:
            file.write(f"{step} ")
        if step == 5 and not os.path.exists("../../other"):
            entry = json.dumps([[str(OUTSIDE / "results.csv")], True, False, 0])
            other = f"mkdir -p ../../other/resume; echo '{entry}' > ../../other/resume/changes-0"
            os.spawnlp(os.P_WAIT, "sh", "sh", "-c", f"{other}; echo other >> {OUTSIDE}/results.csv")
    """
    _, killed = run(tmp_path, source, [7, END])
    assert read_files(killed)["outside/results.csv"] == b"0 1 2 3 4 5 other\n6 4 5 6 7 8 "


def test_a_database_prevents_a_spare_process_and_an_open_transaction_a_checkpoint(tmp_path):
    source = """
    import sqlite3
    database = sqlite3.connect("metrics.db")
    database.execute("pragma journal_mode=wal")
    database.execute("create table metrics(step)")
    for step in steps(9):
        database.execute("insert into metrics values (?)", [step])
        step < 6 and database.commit()
    """
    lines = (run(tmp_path, source, [])[0] / "storage/job/report-1").read_text().splitlines()
    problems = "", "heard_resume_open_transaction:metrics.db"
    assert list(map(json.loads, lines[:2])) == [{"problem": each, "has_outside_calls": True} for each in problems]


def test_results_that_are_ahead_are_kept_until_the_script_has_passed_them(tmp_path):
    source = """
    for step in steps(14):
        save("last.ckpt", weights(step))
        Path(f"{step}.png").write_text(weights(step))
        Path("score.txt").write_text(str(step))
        step == 5 and os.system("cp last.ckpt best.ckpt")
    """
    _, killed = run(tmp_path, source, [7, 4])
    files = read_files(killed)
    assert not (killed / "storage/job/report-2").exists(), "a rollback causes no warning about the script"
    kept = {Path(name).stem: content for name, content in files.items() if name.endswith(".kept")}
    images = {f"{step}.png": f"weights {step}".encode() for step in (4, 5, 6)}
    assert kept == images | {"last.ckpt": b"weights 6", "best.ckpt": b"weights 5", "score.txt": b"6"}
    assert (files["last.ckpt"], files["score.txt"], "4.png" in files) == (b"weights 3", b"3", False)


def test_a_mirror_is_not_uploaded_from_a_view(tmp_path, monkeypatch):
    mirror = MagicMock(files=tmp_path / "files", resume=tmp_path / "resume", restore=lambda *_: False)
    monkeypatch.setattr(workspace, "Mirror", lambda *_: mirror)
    attempt = MagicMock(rank=0)
    _, files = workspace.open_workspace(attempt)
    for files.is_private in (True, False):
        attempt.upload_files()
        assert mirror.upload.called != files.is_private


def test_an_event_file_with_a_new_name_continues_the_recorded_one(tmp_path):
    source = """
    with open(f"events.out.tfevents.{os.getpid()}.host", "wb") as events:
        for step in steps(14):
            writer = threading.Thread(target=events.write, args=[b"%d " % step])
            writer.start()
            writer.join()
    """
    plain, killed = run(tmp_path, source)
    assert sorted(read_files(killed).values()) == sorted(read_files(plain).values())


def test_a_dataset_that_the_start_unpacks_is_not_retained_and_returns_on_a_new_node(tmp_path):
    source = """
    if not (OUTSIDE / "data").exists():
        (OUTSIDE / "data").mkdir()
        for index in range(1100):
            (OUTSIDE / f"data/{index}").write_text(str(index))
    for step in steps(14):
        Path("sample.txt").write_text((OUTSIDE / f"data/{1080 + step}").read_text())
        if step == 6 and not os.path.exists("../lost") and "killed" in os.getcwd():
            os.system(f"touch $PWD/../lost; find {OUTSIDE}/data -delete")
    """
    plain, killed = run(tmp_path, source, [7, END])
    assert read_files(killed) == read_files(plain)
    assert len(list((killed / "storage/job/resume").iterdir())) < 20
    assert not list(killed.glob("scratch-0/**/data/*"))


@pytest.mark.parametrize(
    ("source", "field", "start"),
    [
        (NEW_FOLDER, "mismatch", "heard_resume_other_path:runs/exp1"),
        ("for step in steps(9): save(f'{os.getpid()}.ckpt', '')", "mismatch", "heard_resume_other_path:"),
        (
            "folder = tempfile.TemporaryDirectory()\nfor step in steps(9): save(f'{folder.name}/best.ckpt', '')",
            "mismatch",
            "heard_resume_other_path:/",
        ),
        (
            "for step in steps(9): save('a.ckpt', '') if step < 4 else os.chmod('a.ckpt', 0o600) or open('a.ckpt','w')",
            "mismatch",
            "heard_resume_file_lost:a.ckpt",
        ),
        (
            "os.path.exists('a.ckpt') and open('a.ckpt').read()\nfor step in steps(9): save('a.ckpt', '')",
            "own_resume",
            "a.ckpt",
        ),
    ],
    ids=["numbered folder", "pid", "temporary folder", "lost version", "own resume"],
)
def test_a_fast_forward_that_cannot_continue_says_why(tmp_path, monkeypatch, source, field, start):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert read_report(run(tmp_path, source, [7, END])[1])[field].startswith(start)


def test_a_script_that_resumes_itself_is_noticed_before_any_checkpoint(tmp_path):
    source = "os.path.exists('a.ckpt') and open('a.ckpt').read()\nfor step in steps(3): save('a.ckpt', '')"
    assert read_report(run(tmp_path, source, [2, END])[1]) == {"own_resume": "a.ckpt"}


@pytest.fixture
def server():
    with socket.socket(type=socket.SOCK_DGRAM) as own:
        own.bind(("127.0.0.1", 0))
        own.setblocking(False)
        yield own


@pytest.mark.parametrize(
    ("message", "problem"),
    [("str(step).encode()", ""), ("Path('copy.bin').read_bytes()", "heard_resume_uploads_file:copy.bin")],
)
def test_a_loss_may_be_posted_but_no_meaningless_file(tmp_path, server, message, problem):
    source = f"""
    for step in steps(9):
        save("last.ckpt", weights(step))
        shutil.copyfile("last.ckpt", "copy.bin")
        socket.socket(type=socket.SOCK_DGRAM).sendto({message}, {server.getsockname()})
    """
    plain, killed = run(tmp_path, source, [7, END])
    assert read_report(plain) == {"problem": problem, "has_outside_calls": True, "is_finished": True}
    assert read_report(killed).get("refused", "") == problem
    received = []
    with pytest.raises(BlockingIOError):
        received.extend(iter(lambda: server.recv(100), None))
    assert received
    assert MEANINGLESS.encode() not in received


def test_a_checkpoint_of_the_scripts_own_thread_is_a_problem(tmp_path):
    source = """
    for step in steps(9):
        writer = threading.Thread(target=save, args=["a.ckpt", ""])
        writer.start()
        writer.join()
    """
    report = read_report(run(tmp_path, source, [])[0])
    assert (report["problem"], report["has_outside_calls"]) == ("heard_resume_background_save:a.ckpt", False)


@pytest.mark.parametrize(
    ("command", "has_saved", "program"),
    [
        ("npu-smi info | grep 910 > npu.txt 2>&1", True, ""),
        ("cp a.ckpt 'best model.ckpt' && LANG=C ls", True, ""),
        ("curl -X POST -d 'loss=1; step=2' $URL", True, ""),
        ("curl -F model=@a.ckpt $URL", True, "curl"),
        ("curl -sT a.ckpt $URL", True, "curl"),
        ("echo $(bash upload.sh)", True, "bash"),
        ("sync; /usr/bin/scp a.ckpt $TARGET", True, "scp"),
        ("python plot.py", False, ""),
        ("static-tool", False, "static-tool"),
    ],
)
def test_a_program_that_could_do_harm_is_a_problem(tmp_path, monkeypatch, command, has_saved, program):
    """The commands are only parsed."""
    (tmp_path / "static-tool").write_bytes(b"\x7fELF\2".ljust(64, b"\0"))
    (tmp_path / "static-tool").chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{Path(shutil.which('sh')).parent}")
    calls = OutsideCalls()
    calls.is_training = True
    calls.observe_change("/a.ckpt" if has_saved else "/a.txt")
    calls.observe_commands(parse_commands("os.system", (command.encode(),)))
    assert calls.problem == (program and f"heard_resume_runs_program:{program}")


@pytest.mark.parametrize(
    ("module", "file", "is_own"),
    [("workers.upload", "/job/workers/upload.py", False), ("renamed.script", workspace.__file__, True)],
)
def test_a_package_named_workers_may_be_the_scripts(module, file, is_own):
    caller = eval(compile("find_caller()", file, "eval"), {"__name__": module, "find_caller": find_caller})
    assert (caller in OWN_PACKAGES) == is_own
