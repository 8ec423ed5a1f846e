"""The comparison of witnesses, and the rulings that later attempts follow."""

import contextlib
import os

import msgspec
import numpy as np
import pytest

from tests.unit.workers.script.test_script_training import Cells, Channel, end_step, enter, train, training, values
from tests.unit.workers.script.test_scripts import among
from workers.common.messages.compact import compact
from workers.common.messages.reason import kind_of
from workers.common.storage.checkpoints.loading import load_newest
from workers.common.storage.folder import FolderStorage
from workers.common.wire.reports import RankReport
from workers.script.rulings import Ruling, restart_with, store_ruling
from workers.script.training import Stopped
from workers.script.witness import Comparison, compare_witnesses, count_witness_steps, sample_state, take_witness

CPU = compact("heard_resume_rounding")
DEVICE = compact("heard_resume_device_rounding")
REFUTED = compact("heard_resume_refuted", 4)
SIZES = {"weight": 6000, "moment1": 6000, "moment2": 6000, "bias": 60}


def witness(**factors):
    """Return the witness of steps in which the named arrays have changed by these multiples of the usual amount."""
    rng = np.random.default_rng(0)
    arrays = {name: rng.normal(size=(size // 3, 3)).astype(np.float32) for name, size in SIZES.items()}
    arrays |= {
        "frozen": np.ones(10**5, np.float16),
        "empty": np.ones(0),
        "text": np.array("a"),
        "nan": np.array(np.nan),
    }
    before = sample_state(arrays)
    for name in SIZES:
        arrays[name] += 0.01 * factors.get(name, 1) * rng.normal(size=arrays[name].shape)
    return take_witness(4, before, arrays)


@pytest.mark.parametrize(
    ("factors", "randomness", "rounding", "doubt"),
    [
        ({}, "dropout", CPU, ""),
        ({"weight": 0}, "dropout", CPU, "dropout"),
        ({"weight": 0}, "", DEVICE, REFUTED),
        ({"weight": 1.1}, "", CPU, REFUTED),
        ({"weight": 1.1}, "", DEVICE, DEVICE),
        ({"weight": 1.001, "bias": -1}, "", CPU, CPU),
        ({"weight": 1.001}, "", "", REFUTED),
    ],
)
def test_only_a_difference_without_an_explanation_refutes(factors, randomness, rounding, doubt):
    recorded = msgspec.msgpack.decode(msgspec.msgpack.encode(witness()), type=type(witness()))
    found = compare_witnesses(recorded, witness(**factors), randomness=randomness, rounding=rounding)
    assert found == Comparison(doubt == REFUTED, doubt)


def test_the_last_bit_of_a_converged_weight_refutes_nothing():
    weight = np.ones(9, np.float32)
    moved, still = (take_witness(4, sample_state({"w": weight}), {"w": each}) for each in (weight + 1e-7, weight))
    assert compare_witnesses(moved, still, randomness="", rounding=CPU) == Comparison(False, CPU)


def test_another_platform_refutes_nothing():
    recorded = msgspec.structs.replace(witness(), platform="other")
    found = compare_witnesses(recorded, witness(weight=2), randomness="", rounding=CPU)
    assert found == Comparison(False, compact("heard_resume_other_platform"))


def test_slow_steps_get_an_earlier_witness():
    assert [count_witness_steps(seconds) for seconds in (0, 0.001, 0.9, 60)] == [1, 4, 2, 1]


def start(folder, generation, cells=None, **options):
    channel = Channel(generation)
    return training(folder, 0, 1, lambda own: own[None], cells or Cells(), channel, generation=generation, **options)


def test_a_ruling_with_a_problem_makes_every_later_attempt_a_rerun(tmp_path):
    train(tmp_path, 1, 2, [Cells(weight=5)])
    store_ruling(start(tmp_path, 2)._attempt, Ruling(hides_outputs=True))
    assert (start(tmp_path, 3)._attempt.step, start(tmp_path, 2)._attempt.ruling) == (2, Ruling())
    store_ruling(start(tmp_path, 3)._attempt, Ruling(REFUTED))
    cells = Cells(weight=0)
    later = start(tmp_path, 5, cells)
    assert (later._attempt.ruling, later._attempt.step) == (Ruling(REFUTED, hides_outputs=True), 0)
    assert later.wants_state, "the script gets the seeds of its first attempt"
    assert (enter(later), values([cells], "weight"), later.repeats_first_attempt) == (None, [0], True)
    assert later._attempt.has_announced_rerun


def test_a_ruling_about_an_own_loop_does_not_apply_to_a_later_training_call(tmp_path):
    attempt = start(tmp_path, 0)._attempt
    attempt.expects_steps = True
    store_ruling(attempt, Ruling(REFUTED))
    assert start(tmp_path, 1)._attempt.reruns
    train(tmp_path, 1, 2, [Cells(weight=5)])
    later = start(tmp_path, 2)
    assert (later._attempt.step, enter(later).steps) == (2, 2)


def test_requested_restarts_end_in_a_rerun_and_then_in_a_failure(tmp_path, monkeypatch):
    def leave(code):
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", leave)
    requests = []
    for generation in range(1, 6):
        attempt = start(tmp_path, generation)._attempt
        with pytest.raises(SystemExit):
            restart_with(attempt, Ruling(hides_outputs=True))
        failure = attempt.channel.reported["failure"]
        requests.append((failure.kind, kind_of(failure.summary)))
    rerun = "heard_resume_rerunning"
    assert requests == [*[("restart", "script_retry_hidden")] * 3, ("restart", rerun), ("muster", rerun)]


class Restart(BaseException):
    """Takes the place of the process's exit."""


def run_ranks(folder, generation, updates, losses=(1, 1), last=3, **options):
    """Run a custom loop, in which each rank adds its update in every step. Return rank 0's ruling or last event."""

    def act(rank, gather):
        cells = Cells(weight=0)
        channel = Channel(generation)
        events = [""]
        channel.record = lambda *records: events.extend(each.name for each in records if "prove" in each.name)
        mine = training(folder, rank, len(updates), gather, cells, channel, generation=generation, **options)
        try:
            for _ in range(mine.resume(), last):
                cells.arrays = {"weight": cells.arrays["weight"] + updates[rank]}
                mine.note(0, {"loss": losses[rank]} if losses[rank] else {"rate": 1})
        except Restart as restart:
            return restart.args[0]
        mine._saver.wait()
        mine._proof.wait()
        return events[-1]

    return among(len(updates), act)[0]


@pytest.fixture(autouse=True)
def restarts_raise(monkeypatch):
    def restart(attempt, ruling):
        raise Restart(ruling)

    monkeypatch.setattr("workers.script.proof.restart_with", restart)


@pytest.fixture
def saved(tmp_path):
    """The storage of two ranks that have a checkpoint of step 2, with a witness of step 3."""
    run_ranks(tmp_path, 1, (1, 1))
    return tmp_path


def test_a_mismatch_on_one_rank_causes_a_rerun_once_a_second_resume_repeats_it(saved):
    assert "at step 3" in run_ranks(saved, 2, (1, 1))
    assert run_ranks(saved, 3, (1, 2)) == Ruling()
    assert run_ranks(saved, 4, (1, 2)) == Ruling(compact("heard_resume_refuted", 3))


def test_a_script_that_is_not_reproducible_is_restarted_only_once(saved):
    assert run_ranks(saved, 2, (2, 2)) == Ruling()
    assert "not reproducible" in run_ranks(saved, 3, (3, 3), last=5)
    assert "not reproducible" in run_ranks(saved, 4, (2, 2), last=5)


@pytest.mark.parametrize(
    ("updates", "options", "doubt"),
    [
        ((2, 2), {"losses": (1, 1.1)}, "other inputs"),
        ((2, 2), {"resume": "muster"}, "does not rerun"),
        ((2,), {}, "number of ranks has changed"),
    ],
)
def test_an_explained_mismatch_keeps_the_progress(saved, updates, options, doubt):
    assert doubt in run_ranks(saved, 2, updates, **options)


def test_a_loop_that_reports_no_loss_is_never_refuted(tmp_path):
    run_ranks(tmp_path, 1, (1,), losses=(0,))
    assert "pass the loss" in run_ranks(tmp_path, 2, (2,), losses=(0,))


@pytest.mark.parametrize("content", [None, b"damaged"])
def test_a_checkpoint_without_one_of_its_witnesses_resumes_unproved(saved, content):
    (path,) = saved.glob("jobs/j/resume/witnesses/*-1")
    path.unlink()
    if content:
        path.write_bytes(content)
    assert "did not record" in run_ranks(saved, 2, (2, 2))


@pytest.mark.parametrize(
    ("seconds", "writes", "steps"), [(0.1, False, 5), (3, False, 2), (60, False, 1), (0.1, True, 1)]
)
def test_a_stop_makes_further_steps_only_if_they_are_quick_and_write_no_files(tmp_path, seconds, writes, steps):
    mine = start(tmp_path, 1, Cells(weight=0))
    channel = mine._attempt.channel
    channel.plan = 2
    channel.report = RankReport(step_seconds=seconds)
    if writes:
        mine._files.observe_event("open", (str(tmp_path / "files/log"), "a", os.O_WRONLY | os.O_APPEND))
    mine.resume()
    for _ in range(steps - 1):
        mine.note(0, {})
    with pytest.raises(Stopped):
        mine.note(0, {})
    assert (channel.reported["step"], channel.reported["entered"]) == (1, 1)


def test_a_stop_saves_nothing_until_the_resume_is_judged(tmp_path):
    def stop_at_once(generation):
        mine = start(tmp_path, generation, Cells(weight=0))
        mine._attempt.channel.plan += 1
        mine._attempt.channel.report = RankReport(step_seconds=0.1)
        mine.resume()
        with contextlib.suppress(Stopped):
            for _ in range(99):
                mine.note(0, {"loss": 1})
        return load_newest(FolderStorage(tmp_path), "j", 100).step

    assert stop_at_once(1) == 1
    assert stop_at_once(3) >= 5, "the witness is of step 5"


@pytest.mark.parametrize(("folder", "steps"), [("old", 5), ("new", 1)])
def test_a_call_that_creates_folders_stops_without_further_steps(tmp_path, folder, steps):
    mine = start(tmp_path, 1, Cells(weight=0))
    (tmp_path / "files/old").mkdir(parents=True)
    mine._attempt.channel.plan = 2
    mine._attempt.channel.report = RankReport(step_seconds=0.1)
    enter(mine)
    mine._files.observe_event("os.mkdir", (str(tmp_path / "files" / folder), 0o777, -1))
    for step in range(1, steps):
        end_step(mine, step)
    with pytest.raises(Stopped):
        end_step(mine, steps)
