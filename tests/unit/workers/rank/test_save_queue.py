"""Local copies, the division of pending saves among survivors, and checkpoint pins."""

import os
from types import SimpleNamespace

import numpy as np
import pytest

from tests.support.allocations import allocating_less_than
from tests.support.fakes.flaky_store import store  # noqa: F401
from tests.unit.workers.common.storage.test_outages import assert_equal
from tests.unit.workers.common.storage.test_streaming import load, make_state
from workers.common.errors import LossNotFinite
from workers.common.storage.checkpoints.checkpoint import Save, Saver
from workers.common.storage.checkpoints.copies import Copier
from workers.common.storage.checkpoints.lineage import (
    AUDIT,
    BEST,
    RESTORE_POINT,
    Checkpoint,
    Pin,
    describe_pins,
    read_lineage,
    select_kept,
)
from workers.common.wire.headers import PendingSave
from workers.common.wire.protocol import AnomalyPolicy
from workers.rank.checkpoints.save_queue import QueuedSave, SaveQueue, can_complete, list_unpublished
from workers.rank.rank_main import mark_step_rules

# ruff: noqa: F811 - `store` is a fixture


def read_copy(copy):
    return {name: np.concatenate([*copy.read_chunks(name)]).reshape(spec.shape) for name, spec in copy.specs.items()}


def test_large_copies_stay_out_of_memory_and_share_unchanged_frozen_weights(store):
    state = make_state("abcd")
    copier = Copier()
    descriptors = len(os.listdir("/proc/self/fd"))  # noqa: PTH208
    with allocating_less_than(state["a"].nbytes):
        first = copier.copy(state, "ab", [])
    state["b"] += 1
    state["c"] += 1
    second = copier.copy(state, "ab", [first])
    assert [first.tensors[name] is second.tensors[name] for name in "abcd"] == [True, False, False, False]
    assert_equal(read_copy(first), make_state("abcd"))
    assert_equal(read_copy(second), state)
    del first, second, copier
    assert len(os.listdir("/proc/self/fd")) <= descriptors  # noqa: PTH208


def test_no_copy_fills_the_disk(store, monkeypatch):
    state = make_state("abcd")
    size = sum(array.nbytes for array in state.values())
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=100 * size, free=11 * size - 1))
    assert Copier().copy(state, "", []) is None
    assert Copier().copy({"small": np.ones(3)}, "", []).memory_bytes == 24


def test_a_new_generation_completes_the_latest_copies_between_the_published_step_and_its_own():
    stale = (PendingSave(2, 1, 2, 0), PendingSave(4, 1, 2, 1))
    current = (PendingSave(4, 2, 2, 0), PendingSave(6, 2, 2, 0))
    [pending] = list_unpublished([stale, current], published=2, start=6)
    assert pending == PendingSave(4, 2, 2)
    assert not can_complete(pending, [stale, current, current])
    assert can_complete(pending, [current, (PendingSave(4, 2, 2, 1),)])


@pytest.mark.parametrize("was_published", [False, True])
def test_one_replica_and_a_joiner_publish_each_pending_save_once(store, was_published):
    """Two replicas of two pipeline stages queue two saves. Ranks 1 and 2 survive, and a joiner becomes rank 0."""
    stages = make_state("ab"), make_state("cd")
    savers = [Saver(store.client, lambda *_: None) for _ in range(5)]
    queues = [SaveQueue(saver) for saver in savers]
    store.is_down = not was_published
    for step in (2, 4):
        for rank in range(4) if was_published else (1, 2):
            save = Save("j", step, 1, rank, 4, {}, share=(rank // 2, 2))
            queues[rank].add(
                QueuedSave(PendingSave(step, 1, 2, rank % 2), save, Copier().copy(stages[rank % 2], "", []))
            )
        for saver in savers if was_published else ():
            saver.wait()
    members = queues[4], queues[1], queues[2]
    announced = [queue.announce() for queue in members]
    for rank, queue in enumerate(members):
        queue.reassign("j", list_unpublished(announced, -1, 5), announced, rank, 2)
    store.is_down = False
    for saver in savers:
        saver.wait()
    assert [entry.step for entry in read_lineage(store, "j")] == [2, 4]
    assert_equal(load(store).tensors, stages[0] | stages[1])


def test_no_checkpoint_is_published_after_a_failed_pinned_one(store):
    saver = Saver(store.client, lambda *_: None)
    store.is_down = True
    for step, value in ((1, np.nan), (2, 0.0)):
        saver.enqueue(Save("j", step, 1, 0, 1, {}, frozenset("w")), Copier().copy({"w": np.full(3, value)}, "", []))
    store.is_down = False
    with pytest.raises(LossNotFinite):
        saver.wait()
    assert read_lineage(store, "j") == []


def test_pins_keep_the_checkpoints_that_the_fields_of_0_3_0_keep():
    def list_kept(describe):
        pins = {9: [Pin(2, RESTORE_POINT), Pin(1, BEST), Pin(3, AUDIT)], 21: [Pin(18, RESTORE_POINT), Pin(10, AUDIT)]}
        steps = 1, 2, 3, 6, 9, 12, 18, 21
        saved = [Checkpoint(step, 1, step, {"head": describe(pins.get(step, []))}) for step in steps]
        return select_kept(saved, {21}, 0)

    def describe_as_released(pins):
        best = next(({"best": {"step": pin.step}} for pin in pins if pin.reason == BEST), {})
        points = [pin.step for pin in pins if pin.reason == RESTORE_POINT]
        return {"pinned": describe_pins(pins)["pinned"], "history": {"restore_points": points}, "monitor": best}

    assert list_kept(describe_pins) == list_kept(describe_as_released) == {1, 2, 9, 18, 21}


@pytest.mark.parametrize(
    ("action", "has_scaler", "differing"),
    [("fail", False, set()), ("skip", False, {"gradient", "sample_ids"}), ("fail", True, {"gradient", "sample_ids"})],
)
def test_the_probe_refuses_ranks_that_judge_steps_differently(action, has_scaler, differing):
    released = {"gradient": "a", "sample_ids": "b", "initial_weights": "c"}
    marked = mark_step_rules(released, SimpleNamespace(anomaly=AnomalyPolicy(action)), has_scaler=has_scaler)
    assert {name for name in released if marked[name] != released[name]} == differing


@pytest.mark.parametrize(("action", "is_refused"), [("fail", False), ("skip", True), ("rollback", True)])
def test_the_probe_refuses_ranks_of_0_4_that_judge_spikes_differently(action, is_refused):
    marked = mark_step_rules({"gradient": "a"}, SimpleNamespace(anomaly=AnomalyPolicy(action)), has_scaler=True)
    assert (marked != {"gradient": "a, step rules 2"}) == is_refused
