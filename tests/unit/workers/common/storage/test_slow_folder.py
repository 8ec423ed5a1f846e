"""A slow folder postpones periodic saves, and training waits for one that fails or has stalled."""

import tempfile
import threading

import numpy as np
import pytest

from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.unit.workers.common.storage.test_streaming import assert_fence_blocks, begin, fail, load, make_state, storage  # noqa: F401
from tests.unit.workers.script import test_script_training as scripts
from tests.unit.workers.script.test_scripts import among
from workers.common.storage.checkpoints import checkpoint, copies
from workers.common.storage.checkpoints.checkpoint import Backlog, Saver, should_postpone
from workers.common.storage.checkpoints.lineage import read_lineage
from workers.common.storage.retrying import DELAYS

# ruff: noqa: F811 - `storage` is a fixture


@pytest.fixture
def may_write(storage, monkeypatch):
    """Return the event for which the storage's writes wait."""
    monkeypatch.setattr(checkpoint, "MAX_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(checkpoint, "FOLDER_WAIT_SECONDS", 0.01)
    event = threading.Event()
    storage.before = event.wait
    yield event
    event.set()


def begin_slowly(storage, state):
    warnings = []
    return begin(storage, state, saver=Saver(storage, lambda *_: None, warnings.append)), warnings


def test_training_continues_while_a_shard_is_written(storage, may_write, monkeypatch):
    monkeypatch.setattr(checkpoint, "can_spill", lambda size: True)
    state = make_state()
    saver, warnings = begin_slowly(storage, state)
    saver.fence(iter(range(len(state))).__next__)
    for value in state.values():
        value += 1
    assert saver.check_backlog() is Backlog.SLOW
    assert has_code(warnings[-1], "checkpoints_delayed")
    monkeypatch.setattr(checkpoint, "FOLDER_WAIT_SECONDS", 100.0)
    assert saver.check_backlog(lambda: pytest.fail("it waited again")) is Backlog.SLOW
    may_write.set()
    saver.wait()
    np.testing.assert_equal(load(storage).tensors, make_state())
    begin(storage, state, 2, saver=saver)
    assert (saver.check_backlog(), warnings[-1]) == (Backlog.NONE, "")


def test_the_fence_waits_if_it_cannot_spill(storage, may_write, monkeypatch):
    monkeypatch.setattr(checkpoint, "can_spill", lambda size: False)
    saver, _ = begin_slowly(storage, make_state())
    assert_fence_blocks(saver)
    may_write.set()
    saver.wait()


def test_a_shard_is_spilled_neither_to_memory_nor_to_a_full_disk(monkeypatch):
    assert not copies.can_spill(1 << 60)
    monkeypatch.setattr(copies, "_has_space", lambda size: True)
    for folder, is_disk in (("/dev/shm", False), ("/proc", True)):
        monkeypatch.setattr(tempfile, "tempdir", folder)
        assert copies.can_spill(1) == is_disk


def test_a_stalled_save_is_awaited_without_the_warning_that_suspends_hang_detection(storage, may_write, monkeypatch):
    saver, warnings = begin_slowly(storage, make_state())
    assert saver.check_backlog() is Backlog.SLOW
    monkeypatch.setattr(checkpoint, "MAX_POSTPONED_SECONDS", 0.0)
    assert saver.check_backlog() is Backlog.STALLED
    with pytest.raises(StopIteration):
        saver.wait(iter(()).__next__)
    assert warnings[-1] == ""
    may_write.set()
    saver.wait()


def test_a_failing_folder_is_not_slow(storage, may_write):
    saver, warnings = begin_slowly(storage, make_state("a"))
    with DELAYS.watch() as request:
        request.why = "the disk is full"
        assert saver.check_backlog() is Backlog.STALLED
        request.why = ""
    storage.after = fail
    may_write.set()
    eventually(lambda: warnings)
    assert saver.check_backlog() is Backlog.STALLED
    storage.after = lambda: None
    saver.wait()


def test_ranks_postpone_if_one_is_slow_and_none_has_stalled():
    cases = (Backlog.NONE, Backlog.NONE), (Backlog.NONE, Backlog.SLOW), (Backlog.SLOW, Backlog.STALLED)
    assert [should_postpone(backlogs) for backlogs in cases] == [False, True, False]


def test_a_script_postpones_its_saves_and_makes_the_last(storage, may_write, tmp_path, monkeypatch):
    monkeypatch.setattr(scripts, "FolderStorage", lambda _: storage)
    trained = threading.Barrier(2, action=may_write.set)

    def act(rank, gather):
        training = scripts.training(tmp_path, rank, 2, gather, scripts.Cells(weight=0))
        scripts.enter(training)
        for step in range(1, 8):
            scripts.end_step(training, step)
        trained.wait()
        training.finish()

    among(2, act)
    assert [entry.step for entry in read_lineage(storage, "j")] == [2, 7]
