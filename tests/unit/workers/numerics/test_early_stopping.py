"""The early stopping rule, its spec fields, and its compatibility with earlier releases."""

from math import inf, nan

import pytest

from workers.common.spec.model import JobSpec
from workers.common.spec.validation import PLACEHOLDERS
from workers.common.wire.protocol import Monitor, decode, encode
from workers.numerics.policies.early_stopping import MonitorState, observe, should_stop
from workers.rank.membership.state_sync import StateExtras


@pytest.mark.parametrize(("mode", "sign"), [("min", 1), ("max", -1)])
@pytest.mark.parametrize(
    ("values", "min_delta", "best", "stop"),
    [
        ([3, 4, 2, 4, 3, 0], 0, 3, 5),
        ([3, 3, 3, 0], 0, 1, 3),
        ([3, 2.5, 2, 0], 0.5, 3, 3),
        ([nan, 3, -inf, nan, 0], 0, 2, 4),
        ([nan, inf, 0], 0, None, 2),
    ],
)
def test_best_and_stop_steps(mode, sign, values, min_delta, best, stop):
    state = MonitorState()
    monitor = Monitor("x", mode, 2, min_delta)
    while not should_stop(state, monitor):
        evaluation = {"eval_x": sign * values[state.step]}
        state = observe(state, monitor, state.step + 1, evaluation)
        assert observe(state, monitor, state.step, evaluation) == state
    assert (state.metrics.get("best_step"), state.step) == (best, stop)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"keep_best": {"metric": "accuracy"}}, "keep_best.mode is required"),
        ({"early_stopping": {"patience": 0}}, "greater than 0"),
        ({"early_stopping": {"patience": 1, "min_delta": nan}}, "min_delta"),
        ({"early_stopping": {"patience": 1}, "script": "a.py"}, "early_stopping applies only to programs"),
        ({"keep_best": {"metric": "loss"}, "script": "a.py"}, "keep_best applies only to programs"),
        ({"start_from": {"job": "j1", "step": "worst"}}, "or best"),
        ({"start_from": {"job": "j1", "step": -1}}, "or best"),
    ],
)
def test_invalid_specs_are_refused(fields, message):
    with pytest.raises(ValueError, match=message):
        JobSpec.model_validate(PLACEHOLDERS | {"steps": 1} | fields)


def test_the_state_of_an_older_rank_has_no_best_step():
    assert decode(StateExtras, encode([3, b"", b"", {}, [], []])).monitor == MonitorState()
