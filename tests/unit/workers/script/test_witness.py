"""The comparison of witnesses, and the verdicts that later attempts follow."""

import os

import msgspec
import numpy as np
import pytest

from tests.unit.workers.script.test_script_training import Cells, Channel, enter, train, training, values
from workers.common.messages.compact import compact
from workers.common.messages.reason import kind_of
from workers.script.verdicts import Verdict, restart_with, store_verdict
from workers.script.witness import Judgement, count_witness_steps, judge_witness, sample_state, take_witness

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
    found = judge_witness(recorded, witness(**factors), randomness=randomness, rounding=rounding)
    assert found == Judgement(doubt == REFUTED, doubt)


def test_the_last_bit_of_a_converged_weight_refutes_nothing():
    weight = np.ones(9, np.float32)
    moved, still = (take_witness(4, sample_state({"w": weight}), {"w": each}) for each in (weight + 1e-7, weight))
    assert judge_witness(moved, still, randomness="", rounding=CPU) == Judgement(False, CPU)


def test_another_platform_refutes_nothing():
    recorded = msgspec.structs.replace(witness(), platform="other")
    found = judge_witness(recorded, witness(weight=2), randomness="", rounding=CPU)
    assert found == Judgement(False, compact("heard_resume_other_platform"))


def test_slow_steps_get_an_earlier_witness():
    assert [count_witness_steps(seconds) for seconds in (0, 0.001, 0.9, 60)] == [1, 4, 2, 1]


def start(folder, generation, cells=None, **options):
    channel = Channel(generation)
    return training(folder, 0, 1, lambda own: own[None], cells or Cells(), channel, generation=generation, **options)


def test_a_verdict_with_a_problem_makes_every_later_attempt_a_rerun(tmp_path):
    train(tmp_path, 1, 2, [Cells(weight=5)])
    store_verdict(start(tmp_path, 2)._attempt, Verdict(hides_outputs=True))
    assert (start(tmp_path, 3)._attempt.step, start(tmp_path, 2)._attempt.verdict) == (2, Verdict())
    store_verdict(start(tmp_path, 3)._attempt, Verdict(REFUTED))
    cells = Cells(weight=0)
    later = start(tmp_path, 5, cells)
    assert (later._attempt.verdict, later._attempt.step) == (Verdict(REFUTED, hides_outputs=True), 0)
    assert later.wants_state, "the script gets the seeds of its first attempt"
    assert (enter(later), values([cells], "weight"), later.repeats_first_attempt) == (None, [0], True)
    assert later._attempt.has_announced_rerun


def test_requested_restarts_end_in_a_rerun_and_then_in_a_failure(tmp_path, monkeypatch):
    def leave(code):
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", leave)
    requests = []
    for generation in range(1, 6):
        attempt = start(tmp_path, generation)._attempt
        with pytest.raises(SystemExit):
            restart_with(attempt, Verdict(hides_outputs=True))
        failure = attempt.channel.reported["failure"]
        requests.append((failure.kind, kind_of(failure.summary)))
    rerun = "heard_resume_rerunning"
    assert requests == [*[("restart", "script_retry_hidden")] * 3, ("restart", rerun), ("muster", rerun)]
