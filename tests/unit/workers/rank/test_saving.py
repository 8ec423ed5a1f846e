"""A checkpoint save continues across a regroup, and is repeated if a writer is lost."""

import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from tests.support.eventually import eventually
from workers.common.errors import PeerLost
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.lineage import Checkpoint, read_lineage, select_valid_checkpoints
from workers.common.storage.folder import FolderStorage
from workers.common.wire.activity import Activity, ActivityPage, read_page
from workers.common.wire.protocol import Cadence, Member, Plan
from workers.common.wire.reports import Record
from workers.rank.checkpoints.saving import SaveRequest, SaveScheduler

JOB = "job"
STATE = {"w": np.arange(12, dtype=np.float32)}


def plan(generation: int, *hosts: int, leaving: tuple[int, ...] = ()) -> Plan:
    members = tuple(Member(rank, host, "", rank, rank + 1) for rank, host in enumerate(hosts))
    return Plan(JOB, generation, 1, members, "", None, leaving)


def writers(folder: Path, count: int) -> list[SaveScheduler]:
    savings: list[SaveScheduler] = []

    def published(save: Save, _number: int) -> None:
        for saving in savings:
            saving.take_published(save.step)

    for number in range(count):
        page = ActivityPage(folder / f"phase-{number}")
        savings.append(SaveScheduler(Cadence(4, 0), Saver(FolderStorage(folder), published), page))
    return savings


def begin(saving: SaveScheduler, step: int, within: Plan, writer: int) -> None:
    saving.begin(Save(JOB, step, within.generation, writer, len(within.members), {"ledger": ""}), STATE, within)


def saved(folder: Path) -> list[int]:
    lineage = select_valid_checkpoints(read_lineage(FolderStorage(folder), JOB))
    return [entry.step for entry in lineage if isinstance(entry, Checkpoint)]


@pytest.mark.parametrize("after", [plan(2, 1, 2, 3), plan(2, 2, leaving=(1,))], ids=["growth", "shrink"])
def test_save_straddles_regroup(tmp_path: Path, after: Plan) -> None:
    """If each regroup aborted the save, frequent failures would prevent any checkpoint from completing."""
    first = writers(tmp_path, 2)
    before = plan(1, 1, 2)
    begin(first[0], 4, before, 0)
    first[0].enter(after, 6)
    assert not first[0].is_due(), "its other writer lives, so it is waited for"
    begin(first[1], 4, before, 1)
    first[1].enter(after, 6)
    for saving in first:
        saving.wait(6)
    assert saved(tmp_path) == [4]


def test_writer_that_left_and_died_is_not_awaited(tmp_path: Path) -> None:
    """No group member observes its death, so the next save would wait for this one forever."""
    (stays, _) = writers(tmp_path, 2)
    before = plan(1, 1, 2)
    after = plan(2, 1, leaving=(2,))
    stays.add_record(Record("metric", 1, 4, "loss", 0.5))
    begin(stays, 4, before, 0)
    stays.enter(after, 6)
    assert not stays.is_due(), "it may still do its part"
    assert stays.records() == (Record("metric", 1, 4, "loss", 0.5),), "who knows if it is saved"
    begin(stays, 8, after, 0)
    stays.wait(8)
    assert saved(tmp_path) == [8]


def test_members_agree_on_saves_despite_different_checkpoint_knowledge(tmp_path: Path) -> None:
    """A rank that saved a step again on its own would wait forever for the other shards."""
    savings = writers(tmp_path, 3)
    before = plan(1, 1, 2, 3)
    after = plan(2, 2, 3)
    for writer, saving in enumerate(savings):
        saving.begin(
            Save(JOB, 4, 1, writer, 4, {}), STATE, before
        )  # a fourth writer writes nothing, so the save stays unpublished
    _, first, second = savings
    second.note_published(4)
    assert [saving.has_save(4) for saving in (first, second)] == [True, True], "both have begun it"
    for saving in (first, second):
        saving.enter(after, 4)
    assert [saving.has_save(4) for saving in (first, second)] == [False, False]
    for saving in (first, second):
        saving.take_published(max(first.published, second.published))
    assert [saving.has_save(4) for saving in (first, second)] == [True, True]


@pytest.mark.parametrize("order", [(2, 3), (3, 2)])
@pytest.mark.parametrize("written", [(), (1,), (2,)])
def test_two_successive_writer_losses_do_not_block(
    tmp_path: Path, order: tuple[int, ...], written: tuple[int, ...]
) -> None:
    savings = writers(tmp_path, 3)
    left = [1, 2, 3]
    publisher = savings[0]
    for writer in (0, *written):
        begin(savings[writer], 4, plan(1, 1, 2, 3), writer)
    for generation, lost in enumerate(order, 2):
        left.remove(lost)
        publisher.enter(plan(generation, *left), 6)
    assert publisher.is_due()
    until = time.monotonic() + 10

    def poll() -> None:
        assert time.monotonic() < until, "it waits for a piece that nobody will write"

    publisher.begin(Save(JOB, 7, 3, 0, 1, {"ledger": ""}), STATE, plan(3, 1), poll)
    publisher.wait(7, poll)
    assert saved(tmp_path) == [7]


def test_wait_for_a_save_is_interruptible(tmp_path: Path) -> None:
    publisher = writers(tmp_path, 2)[0]
    begin(publisher, 4, plan(1, 1, 2), 0)

    def poll() -> None:
        raise PeerLost(1, "closed its connection")

    with pytest.raises(PeerLost):
        publisher.wait(4, poll)
    with pytest.raises(PeerLost):
        publisher.begin(Save(JOB, 8, 1, 0, 2, {}), STATE, plan(1, 1, 2), poll)


def test_finished_writer_reports_that_it_waits_for_peers(tmp_path: Path) -> None:
    """Otherwise a hung writer could not be distinguished from those that wait for it."""
    publisher, other = writers(tmp_path, 2)
    begin(publisher, 4, plan(1, 1, 2), 0)
    seen = set()

    def poll() -> None:
        seen.add(read_page(tmp_path / "phase-0")[:2])
        if (Activity.GATHER, 4) in seen and not other.has_save(4):
            begin(other, 4, plan(1, 1, 2), 1)

    publisher.wait(4, poll)
    assert (Activity.GATHER, 4) in seen
    other.wait(4)
    assert read_page(tmp_path / "phase-1")[:2] == (Activity.SAVE, 4)


def test_waiting_for_a_save_publishes_no_progress(tmp_path: Path) -> None:
    """Progress restarts the timeouts, so neither a hung writer nor the wait for it would be detected."""
    publisher, other = writers(tmp_path, 2)
    begin(publisher, 4, plan(1, 1, 2), 0)
    counters = []

    def poll() -> None:
        activity, _, counter = read_page(tmp_path / "phase-0")
        counters.extend([counter] * (activity is Activity.GATHER))
        if len(counters) == 3:
            begin(other, 4, plan(1, 1, 2), 1)

    publisher.wait(4, poll)
    other.wait(4)
    assert len(set(counters)) == 1


def test_save_that_lost_a_writer_is_due_again_immediately(tmp_path: Path) -> None:
    (left, _) = writers(tmp_path, 2)
    before = plan(1, 1, 2)
    after = plan(2, 1)
    begin(left, 4, before, 0)
    left.enter(after, 6)
    assert left.is_due()
    begin(left, 6, after, 0)
    left.wait(6)
    eventually(lambda: saved(tmp_path) == [6], 10)
    assert not left.is_due()


def test_requested_checkpoint_is_saved_once_while_steps_are_redone() -> None:
    request = SaveRequest()
    assert (request.is_outstanding(-1, 40, -1), request.is_outstanding(100, 40, 36)) == (False, True)
    assert not any(request.is_outstanding(100, step, 40) for step in range(41, 120))
    assert request.is_outstanding(101, 60, 40), "another one"


def test_lagging_rank_waits_for_the_requested_step() -> None:
    request = SaveRequest()
    assert request.is_outstanding(100, 99, 99)
    assert request.is_outstanding(100, 100, 99)
    assert not request.is_outstanding(100, 101, 100)


def test_a_save_that_blocked_training_postpones_the_next_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saver = Saver(FolderStorage(tmp_path), lambda *_: None)
    saving = SaveScheduler(Cadence(0, 60), saver, ActivityPage(tmp_path / "phase"))
    later = time.monotonic() + 100
    monkeypatch.setattr("workers.rank.checkpoints.saving.time", SimpleNamespace(monotonic=lambda: later))
    assert saving.is_due()
    saving.blocked_seconds = 20
    assert not saving.is_due()
    begin(saving, 4, plan(1, 1), 0)
    saving.wait(4)
    later += 61
    assert saving.is_due(), "the latest save was fast"
