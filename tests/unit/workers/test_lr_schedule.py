"""`ctx.lr_schedule` equals the schedules of transformers, which lr_schedules.py recorded."""

import json
from pathlib import Path

import pytest

from tests.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.program import Context
from workers.rank_hooks import RankHooks


def test_rates_equal_those_of_transformers():
    for arguments, rates in json.loads(Path(__file__).with_name("lr_schedules.json").read_text()):
        assert Context(0, {}, Path(), RankHooks(len(rates))).lr_schedule(*arguments) == pytest.approx(
            rates, rel=1e-14, abs=0
        )


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"peak": "1e-4"}, "schedule_rates"),
        ({"peak": float("nan")}, "schedule_rates"),
        ({"floor": 0.2}, "schedule_rates"),
        ({"warmup": -1}, "schedule_warmup"),
        ({"warmup": 2.5}, "schedule_warmup"),
        ({"decay": "cos"}, "schedule_decay"),
    ],
)
def test_invalid_arguments_are_refused(arguments, code):
    with pytest.raises(ProgramError, match=pattern(code)):
        Context(0, {}, Path(), RankHooks(10)).lr_schedule(**{"peak": 0.1} | arguments)


def test_a_one_step_job_has_a_nonzero_rate():
    assert Context(0, {}, Path(), RankHooks(1)).lr_schedule(0.5, warmup=0.1) == [0.5]


@pytest.mark.parametrize(("warmup", "count"), [(0.99, 0), (9, 0), (10, 1), (500, 1)])
def test_a_schedule_that_misses_its_peak_gives_one_note(warmup, count):
    context = Context(0, {}, Path(), hooks := RankHooks(10))
    for _ in range(2):  # each layout calls the optimizer factory
        assert (max(context.lr_schedule(0.5, warmup)) < 0.5) == count
    assert len(hooks.notes) == count
    assert all(has_code(note, "schedule_long_warmup") for note in hooks.notes)
