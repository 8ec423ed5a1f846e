"""The decisions on overflows, long rollbacks and short steps, and the counts of applied steps."""

import math
import random

import msgspec
import numpy as np
import pytest

from tests.support.messages import has_code
from workers.common.wire.protocol import AnomalyPolicy, Monitor
from workers.common.wire.reports import Best, StepCounts
from workers.numerics.policies import anomalies
from workers.numerics.policies.anomalies import History, LossScaleReading, StepReading
from workers.numerics.policies.early_stopping import MonitorState, observe

FAIL = AnomalyPolicy()
SKIP = AnomalyPolicy("skip", budget=100, window=10, loss_factor=2, gradient_factor=5)
ROLLBACK = msgspec.structs.replace(SKIP, action="rollback", rollback_steps=5)
FALLING = LossScaleReading(1024, is_dynamic=True, can_fall=True)
MINIMUM = LossScaleReading(1, is_dynamic=True, can_fall=False)
STATIC = LossScaleReading(1024, is_dynamic=False, can_fall=False)
NAN_COLUMN = frozenset({0})
STEPS = {
    ".": {},
    "o": {"norm": None, "has_finite_gradients": False},
    "n": {"loss": math.nan, "norm": None, "has_finite_gradients": False, "non_finite_columns": NAN_COLUMN},
    "h": {"norm": None, "has_finite_gradients": False, "non_finite_columns": NAN_COLUMN},
    "m": {"non_finite_columns": NAN_COLUMN},
}
"""A normal step, an overflow, a NaN input, one that is hidden from the loss, and one that the program masks."""


def run(steps, policy, scale=FALLING, total=10**6, history=History(), first=1):  # noqa: B008
    """Check a string of steps. Return the history, and the decision on each bad step."""
    found = []
    history = anomalies.add_restore_point(history, policy, first - 1)
    for step, kind in enumerate(steps, first):
        values = {"loss": 1.0, "norm": 1.0, "has_finite_gradients": True} | STEPS[kind]
        reading = StepReading(step, scale=scale, **values)
        if anomaly := anomalies.find_anomaly(history, policy, reading, total):
            found.append(anomaly)
        if anomaly and anomaly.action == "fail":
            break
        history = anomalies.add_step(history, policy, reading, anomaly)
        history = anomalies.add_restore_point(history, policy, step)
    return history, found


@pytest.mark.parametrize("policy", [SKIP, ROLLBACK], ids=["skip", "rollback"])
def test_the_counts_equal_those_of_a_list_of_all_steps(policy):
    for seed in range(200):
        steps = "".join(random.Random(seed).choices(".on", [12, 3, 1], k=40))
        history, found = run(steps, policy)
        fates = [{".": "applied", "o": "overflowed", "n": "skipped"}[kind] for kind in steps]
        for anomaly in found:
            for index in range(anomaly.restore_step, anomaly.step):
                fates[index] = "skipped" if steps[index] == "n" else "rolled_back"
        stored = msgspec.json.decode(msgspec.json.encode(history), type=History)
        assert stored.count_steps(40) == StepCounts(*map(fates.count, StepCounts.__struct_fields__)), steps


@pytest.mark.parametrize("policy", [FAIL, SKIP], ids=["fail", "skip"])
@pytest.mark.parametrize(("scale", "code"), [(STATIC, "overflow_static"), (MINIMUM, "overflow_minimum")])
@pytest.mark.parametrize(("steps", "last"), [("..." + "o" * 30, 23), ("ooo." * 20, 38)], ids=["always", "mostly"])
def test_a_job_fails_if_it_keeps_overflowing_at_a_scale_that_cannot_fall(policy, scale, code, steps, last):
    [anomaly] = run(steps, policy, scale)[1]
    assert (anomaly.action, anomaly.step) == ("fail", last)
    assert has_code(anomaly.describe("", policy), code)


@pytest.mark.parametrize(("steps", "scale"), [("o" * 40, FALLING), ("o.." * 100, STATIC)], ids=["falling", "rare"])
def test_other_overflows_are_only_counted(steps, scale):
    history, found = run(steps, FAIL, scale)
    assert (found, history.overflowed) == ([], steps.count("o"))


@pytest.mark.parametrize(("steps", "named"), [("n", [1]), (".h", [2]), ("hhm.hn", []), ("oo.n", [4])])
def test_a_non_finite_input_is_blamed_unless_the_program_masks_it(steps, named):
    assert [(each.step, each.subject) for each in run(steps, SKIP)[1]] == [(step, "input") for step in named]


@pytest.mark.parametrize(
    ("column", "compute", "loss", "is_listed"),
    [
        ([1.0, math.nan], "fp16", 1, True),
        ([-math.inf], "fp32", 1, True),
        ([-7e4], "fp16", math.nan, True),
        ([-7e4], "fp16", 1, False),
        ([7e4], "bf16", math.nan, False),
        ([70000], "fp16", math.nan, False),
        ([], "fp16", math.nan, False),
    ],
)
def test_non_finite_columns_are_listed(column, compute, loss, is_listed):
    assert anomalies.list_non_finite([np.ones(2), np.array(column)], compute, loss) == (1,) * is_listed


@pytest.mark.parametrize(("total", "action", "restore_step"), [(18, "rollback", 0), (17, "fail", 8)])
def test_a_rollback_may_discard_half_of_a_job(total, action, restore_step):
    [anomaly] = run("." * 8 + "n", ROLLBACK, total=total)[1]
    assert (anomaly.action, anomaly.restore_step) == (action, restore_step)
    assert has_code(anomaly.describe("", ROLLBACK), "rollback_too_long") == (action == "fail")


def test_the_limit_covers_all_rollbacks_and_only_the_jobs_own_steps():
    assert [each.action for each in run("........n" * 3, ROLLBACK, total=40)[1]] == ["rollback", "rollback", "fail"]
    resumed = History().start_job(100)
    assert [each.action for each in run("........n", ROLLBACK, total=110, history=resumed, first=101)[1]] == ["fail"]


@pytest.mark.parametrize(("policy", "steps", "warns"), [(ROLLBACK, 19, True), (ROLLBACK, 20, False), (SKIP, 5, False)])
def test_a_job_that_one_rollback_can_fail_gets_a_warning(policy, steps, warns):
    assert bool(anomalies.warn_of_long_rollbacks(History(), policy, steps)) == warns


def test_a_job_must_apply_an_update_of_its_own():
    assert has_code(anomalies.find_missing_update(run("oo", FAIL)[0], 2), "no_update_overflows")
    assert has_code(anomalies.find_missing_update(run("nn", SKIP)[0], 2), "no_update")
    trained = run("o.", FAIL)[0]
    assert anomalies.find_missing_update(trained, 2) is None
    assert anomalies.find_missing_update(trained.start_job(2), 2) is None  # it only evaluates
    resumed = run("o", FAIL, history=trained.start_job(2), first=3)[0]
    assert has_code(anomalies.find_missing_update(resumed, 3), "no_update_overflows", steps="1")


@pytest.mark.parametrize(
    ("loss", "norm", "subject"), [(8.9, 30, None), (9.1, 1, "loss"), (1, 34, "gradient")], ids=["noise", "loss", "norm"]
)
def test_a_short_step_is_judged_as_if_typical_samples_filled_it(loss, norm, subject):
    reading = StepReading(11, loss, norm, True, fill=1 / 8)
    found = anomalies.find_anomaly(History((1,) * 10, (1,) * 10), SKIP, reading, 100)
    assert (found and found.subject) == subject


def test_evaluations_use_up_no_patience_until_a_rollback_is_made_up_for():
    history = History(dropped=((10, 9), (30, 20)))
    assert [step for step in range(50) if history.is_recovering(step)] == [*range(30, 40)]
    state = MonitorState(25, Best(25, "eval_loss", 1.0))
    monitor = Monitor("eval_loss", "min", patience=1)
    stale = [observe(state, monitor, 35, {"eval_loss": 2}, is_recovering=each).stale for each in (True, False)]
    assert stale == [0, 1]
