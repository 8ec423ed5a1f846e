"""The protection of a script's own checkpoints, with real file operations and a simulated training position."""

import errno
import functools
import os
import shutil
import stat
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from workers.common.messages.reason import kind_of
from workers.script.workspace import release_checkpoints
from workers.snapshot.files import FileTracker, read_stamp
from workers.snapshot.keeping import KEPT_FOLDER, CheckpointKeeper
from workers.snapshot.saves import SavedFile

OBSERVERS = []
"""The current test's. An audit hook cannot be removed."""


@functools.cache
def install_hook():
    sys.addaudithook(lambda event, args: [observe(event, args) for observe in OBSERVERS])


class Position(SimpleNamespace):
    @property
    def saves_within_step(self):
        return self.has_hooks


class Run:
    """One rank of one generation of a script that calls Model.train."""

    def __init__(self, generation, rank=0, ranks=1, entered=0, remote=()):
        OBSERVERS.clear()
        self.warnings = []
        self.progress = Position(step=entered, entered=entered, has_hooks=True, has_begun_training=True)
        self.files = FileTracker(Path(), Path("../resume"), rank)
        run = SavedFile("", generation, rank, ranks, 0, 0)
        self.keeper = CheckpointKeeper(self.files, run, self.progress, self.warnings.append, lambda: 30, remote)
        OBSERVERS.append(self.keeper.observe_event)

    def save(self, step, *names):
        """Write files in place during a step, and complete the next step too."""
        self.progress.step = step - 1
        for name in names:
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(str(step))
        for self.progress.step in (step, step + 1):
            self.keeper.observe_step()
        return self


@pytest.fixture(autouse=True)
def workdir(tmp_path, monkeypatch):
    (tmp_path / "job/files").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "job/files")
    install_hook()
    yield
    OBSERVERS.clear()


def read_kept():
    files = (path for path in Path(KEPT_FOLDER).rglob("*") if path.is_file())
    return {str(path.relative_to(KEPT_FOLDER)).removesuffix(".kept"): path.read_text() for path in files}


def remove_as_mindspore():
    Path("out/a.ckpt").chmod(stat.S_IWUSR)
    Path("out/a.ckpt").unlink()


def replace_file():
    Path("out/a.tmp").write_text("new")
    Path("out/a.tmp").replace("out/a.ckpt")


def write_through_link():
    Path("latest").symlink_to("out")
    Path("latest/a.ckpt").write_text("new")


def write_after_a_command():
    os.system("true")  # noqa: S605, S607 - the command makes Muster link the file
    Path("out/a.ckpt").write_text("new")


@pytest.mark.parametrize(
    "destroy",
    [
        remove_as_mindspore,
        replace_file,
        write_through_link,
        write_after_a_command,
        lambda: os.truncate("out/a.ckpt", 0),
        lambda: shutil.rmtree("out"),
        lambda: shutil.rmtree(Path("out").rename("old")),
        lambda: Path("out/a.ckpt").rename("out/previous").unlink(),
    ],
)
def test_a_file_is_kept_however_it_is_destroyed(destroy):
    Run(1).save(30, "out/a.ckpt")
    Run(2)
    destroy()
    assert read_kept() == {"generation-1/out/a.ckpt": "30"}
    assert Path(KEPT_FOLDER, "generation-1/out/a.ckpt.kept").stat().st_mode & stat.S_IRUSR


def test_each_run_is_kept_until_a_save_has_passed_it():
    Run(1).save(30, "best.ckpt")
    Run(2).save(20, "best.ckpt")
    third = Run(3).save(10, "best.ckpt")
    assert read_kept() == {"generation-1/best.ckpt": "30", "generation-2/best.ckpt": "20"}
    third.save(40)
    assert len(read_kept()) == 2, "steps alone do not replace a checkpoint"
    Run(4).save(20, "best.ckpt")
    assert read_kept() == {"generation-1/best.ckpt": "30"}


def test_a_checkpoint_folder_is_kept_with_its_metadata():
    run = Run(1).save(30, "tmp/model.safetensors", "tmp/meta.json")
    run.progress.step = 29
    Path("tmp").rename("step-30")
    second = Run(2)
    shutil.rmtree("step-30")
    assert read_kept().keys() == {"generation-1/step-30/model.safetensors", "generation-1/step-30/meta.json"}
    assert list(map(kind_of, second.warnings)) == ["own_checkpoint_kept"]
    Run(3).save(31, "other.ckpt")
    assert not Path(KEPT_FOLDER).exists()


@pytest.mark.parametrize(("before", "after", "passing_step"), [(2, 1, 60), (1, 2, 30)])
def test_after_a_rescale_both_steps_and_samples_must_be_passed(before, after, passing_step):
    Run(1, rank=before - 1, ranks=before).save(30, "a.ckpt")
    rerun = Run(2, ranks=after).save(passing_step - 2, "a.ckpt")
    assert read_kept()
    rerun.save(passing_step, "a.ckpt")
    assert not read_kept()


def test_files_behind_a_resumed_run_rotate_as_usual():
    Run(1).save(10, "a.ckpt").save(30, "b.ckpt")
    Run(2, entered=20).save(21)
    for name in ("a.ckpt", "b.ckpt"):
        Path(name).unlink()
    assert read_kept() == {"generation-1/b.ckpt": "30"}


@pytest.mark.parametrize(("last_step", "is_kept"), [(20, True), (30, False)])
def test_a_script_that_ends_early_leaves_the_kept_file_in_its_output(last_step, is_kept):
    Run(1).save(30, "a.ckpt")
    Run(2).save(5, "a.ckpt").save(last_step).keeper.finish()
    assert bool(read_kept()) == is_kept


def test_a_script_that_succeeds_leaves_no_duplicate():
    Run(1).save(30, "a.ckpt")
    rerun = Run(2).save(5, "a.ckpt")
    Path("a.ckpt").write_text("30")
    rerun.keeper.finish()
    assert not read_kept()


def test_a_cache_is_not_mistaken_for_a_checkpoint():
    first = Run(1)
    first.progress.has_begun_training = False
    Path("cache.npz").write_text("")
    first.progress.has_begun_training = True
    first.save(30, "a.ckpt")
    second = Run(2)
    Path("cache.npz").read_text()
    assert second.keeper.loaded is None
    Path("a.ckpt").read_text()
    assert second.keeper.loaded.step == 30


def test_a_history_is_not_mistaken_for_the_weights():
    Run(1).save(30, "a.ckpt", "history.pkl")
    second = Run(2)
    Path("history.pkl").read_text()
    second.save(1, "a.ckpt", "history.pkl")
    assert second.keeper.loaded is None
    assert read_kept() == {"generation-1/a.ckpt": "30", "generation-1/history.pkl": "30"}


def test_a_loop_is_at_the_step_that_it_prints_whatever_it_has_read():
    Run(1).save(30, "best.ckpt")
    second = Run(2)
    second.progress.has_hooks = False
    Path("best.ckpt").read_text()
    second.save(2, "best.ckpt")
    assert read_kept() == {"generation-1/best.ckpt": "30"}


def test_a_rolled_back_file_does_not_count_as_the_checkpoint_that_it_replaced():
    Run(1).save(10, "best.ckpt").save(30, "best.ckpt")
    second = Run(2, entered=20)
    with second.files.suspended():
        Path("best.ckpt").write_text("10")
    Path("best.ckpt").read_text()
    second.save(22, "best.ckpt")
    assert read_kept() == {"generation-1/best.ckpt": "30"}


def test_a_kept_file_survives_a_recursive_cleanup():
    Run(1).save(30, "out/a.ckpt")
    for generation in (2, 3, 4):
        Run(generation)
        for path in list(Path().rglob("*.ckpt")):
            path.unlink()
    assert read_kept() == {"generation-1/out/a.ckpt": "30"}
    Run(5).save(30, "out/a.ckpt")
    assert not Path(KEPT_FOLDER).exists()


def test_a_recursive_search_finds_no_kept_file():
    Run(1).save(30, "out/net-30.ckpt", "out/meta.json")
    second = Run(2)
    shutil.rmtree("out")
    second.save(5, "out/net-5.ckpt")
    assert len(read_kept()) == 2
    assert [*Path().rglob("*.ckpt"), *Path().rglob("*.json")] == [Path("out/net-5.ckpt")]


def test_a_history_does_not_replace_the_weights():
    Run(1).save(30, "a.ckpt", "meta.json")
    second = Run(2).save(5, "a.ckpt", "meta.json").save(31, "history.pkl")
    assert read_kept() == {"generation-1/a.ckpt": "30", "generation-1/meta.json": "30"}
    second.save(35, "a.ckpt")
    assert not read_kept()


@pytest.mark.parametrize("has_steps", [True, False])
def test_runs_that_end_right_after_their_only_save_accumulate_no_copies(has_steps):
    for generation in range(1, 8):
        progress = Run(generation).progress
        progress.has_begun_training = has_steps
        Path("a.ckpt").write_text(str(generation))
    assert read_kept() == {"generation-5/a.ckpt": "5", "generation-6/a.ckpt": "6"}


def test_the_cost_of_a_save_does_not_grow_with_the_number_of_files(monkeypatch):
    names = [f"features/{number}.npz" for number in range(400)]
    for generation in (1, 2):
        run = Run(generation)
        run.progress.has_begun_training = False
        monkeypatch.setattr("workers.snapshot.keeping.read_stamp", stamps := Mock(wraps=read_stamp))
        run.save(1, *names)
    assert stamps.call_count < 20 * len(names)
    run.progress.has_begun_training = True
    run.save(2, "a.ckpt")
    assert not read_kept()


def test_files_of_an_earlier_release_are_kept():
    files = FileTracker(Path(), Path("../resume"), 0)
    files.call = 0
    OBSERVERS.append(files.observe_event)
    Path("a.ckpt").write_text("old")
    Run(2).save(5, "a.ckpt")
    assert read_kept() == {"generation-0/a.ckpt": "old"}
    Run(3).save(29, "a.ckpt")
    assert read_kept() == {"generation-0/a.ckpt": "old"}
    Run(4).save(30, "a.ckpt")
    assert not read_kept()


def test_a_file_that_native_code_overwrites_is_reported():
    Run(1).save(30, "a.ckpt")
    rerun = Run(2)
    OBSERVERS.pop()
    Path("a.ckpt").write_text("native")
    rerun.save(1)
    assert list(map(kind_of, rerun.warnings)) == ["own_checkpoint_not_kept"]


def test_a_full_disk_is_reported_and_does_not_fail_the_script(monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    Run(1).save(30, "a.ckpt")
    monkeypatch.setattr(shutil, "copy2", refuse)
    rerun = Run(2).save(5, "a.ckpt")
    assert (list(map(kind_of, rerun.warnings)), read_kept()) == (["own_checkpoint_not_kept"], {})


@pytest.mark.parametrize(("has_hooks", "step"), [(True, 10), (False, 40)])
def test_a_newer_save_over_the_loaded_checkpoint_gets_no_note(has_hooks, step):
    Run(1).save(30, "last.ckpt")
    second = Run(2)
    second.progress.has_hooks = has_hooks
    Path("last.ckpt").read_text()
    assert second.save(step, "last.ckpt").warnings == []


def test_a_run_that_wakes_after_its_successor_has_trained_is_killed_before_it_writes(monkeypatch):
    monkeypatch.setattr("workers.snapshot.keeping.SUCCESSOR_CHECK_SECONDS", 0)
    monkeypatch.setattr("signal.raise_signal", Mock(side_effect=SystemExit))
    Run(9).save(1)  # a later generation that was there at the start is no successor
    suspended = Run(1).save(20, "last.ckpt")
    Run(1002).save(45, "last.ckpt")
    OBSERVERS[:] = [suspended.keeper.observe_event]
    with pytest.raises(SystemExit):
        suspended.save(22, "last.ckpt")
    OBSERVERS.clear()
    assert Path("last.ckpt").read_text() == "45"


@pytest.mark.parametrize(
    ("saver", "rank", "is_released"),
    [(0, 0, True), (0, 1, False), (1, 0, False), (1, 1, True), (2, 0, True), (2, 1, False)],
)
def test_only_the_node_that_uploads_the_replacement_releases_a_file(saver, rank, is_released):
    Run(1, rank=saver, ranks=3).save(30, "shard.ckpt")
    rerun = Run(2, rank=rank, ranks=2, remote={1 - rank})
    Path("shard.ckpt").unlink()
    rerun.save(60, "own.ckpt")
    assert read_kept() == ({} if is_released else {"generation-1/shard.ckpt": "30"})


def test_a_finished_node_releases_nothing_until_every_node_has_uploaded():
    Run(1, ranks=2).save(30, "shard.ckpt")
    rerun = Run(2, rank=1, ranks=2, remote={0})
    Path("shard.ckpt").unlink()
    rerun.save(60, "own.ckpt")
    attempt = Mock(keeper=rerun.keeper, rank=1, plan=SimpleNamespace(members=(0, 1)))
    attempt.name_marker = lambda _, rank: rank
    attempt.retry = lambda write: write()
    kept_at_marker = {}
    attempt.storage.read = lambda rank: kept_at_marker.setdefault(rank, read_kept())
    attempt.storage.put.side_effect = lambda *_: attempt.persist_files.assert_called_once()
    release_checkpoints(attempt)
    attempt.storage.put.assert_called_once_with(1, b"")
    assert (kept_at_marker[0], read_kept()) == ({"generation-1/shard.ckpt": "30"}, {})
