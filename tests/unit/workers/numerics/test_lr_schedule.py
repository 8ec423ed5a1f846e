"""`ctx.lr_schedule` equals the schedules of transformers and Megatron, whose rates are recorded in JSON files."""

import json
from pathlib import Path

import pytest

from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.program import Context
from workers.rank_hooks import RankHooks


def list_rates(steps, /, **options):
    return Context(0, {}, Path(), RankHooks(steps)).lr_schedule(**options)


def test_rates_equal_those_of_transformers():
    for arguments, rates in json.loads(Path(__file__).with_name("lr_schedules.json").read_text()):
        options = dict(zip(("peak", "warmup", "decay", "floor", "cooldown"), arguments, strict=False))
        assert list_rates(len(rates), **options) == pytest.approx(rates, rel=1e-14, abs=0)


def test_rates_equal_those_of_megatron():
    for options, rates in json.loads(Path(__file__).with_name("megatron_schedules.json").read_text()):
        assert list_rates(len(rates), **options) == pytest.approx(rates, rel=1e-14, abs=0), options


@pytest.mark.parametrize(("decay", "cooldown"), [("wsd", 20), ("cosine", 0), ("linear", 0)])
@pytest.mark.parametrize(("step", "count"), [(5, 10), (40, 10), (80, 50)])
def test_a_cooldown_continues_the_rates_of_a_longer_or_shorter_run(decay, cooldown, step, count):
    options = {"peak": 0.3, "warmup": 5, "decay": decay, "floor": 0.03}
    parent = list_rates(100, **options, cooldown=cooldown)
    branch = list_rates(step + count, **options, cooldown=count, decay_steps=100)
    assert branch[:step] == parent[:step]
    assert branch[step] == pytest.approx(parent[step])
    assert branch[step + count // 2] == pytest.approx((parent[step] + 0.03) / 2)


def test_the_rate_stays_at_the_floor_after_the_decay():
    assert list_rates(6, peak=3, decay="linear", floor=1, decay_steps=2) == [3, 2, 1, 1, 1, 1]
    assert list_rates(6, peak=3, decay="wsd", floor=1, cooldown=2, steps=4) == [3, 3, 3, 2, 1, 1]


@pytest.mark.parametrize("cooldown", [3, 0.75])
def test_a_cooldown_does_not_start_during_the_warmup(cooldown):
    context = Context(0, {}, Path(), hooks := RankHooks(4))
    assert context.lr_schedule(1, 2, "wsd", cooldown=cooldown) == pytest.approx([0, 0.5, 1, 0.5])
    [note] = hooks.notes
    assert has_code(note, "schedule_long_cooldown", cooldown=3, count=2)


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"peak": "1e-4"}, "schedule_rates"),
        ({"peak": float("nan")}, "schedule_rates"),
        ({"floor": 0.2}, "schedule_rates"),
        ({"warmup": -1}, "schedule_warmup"),
        ({"warmup": 2.5}, "schedule_warmup"),
        ({"decay": "cos"}, "schedule_decay"),
        ({"cooldown": 2.5}, "schedule_cooldown"),
        ({"decay_steps": 0}, "schedule_steps"),
        ({"steps": 2.5}, "schedule_steps"),
        ({"cooldown_floor": 0.2}, "schedule_cooldown_floor"),
    ],
)
def test_invalid_arguments_are_refused(arguments, code):
    with pytest.raises(ProgramError, match=pattern(code)):
        Context(0, {}, Path(), RankHooks(10)).lr_schedule(**{"peak": 0.1} | arguments)


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"warmup": 100, "decay_steps": 10}, "schedule_decay_in_warmup"),
        ({"warmup": 100, "decay_steps": 100, "floor": 0.1}, "schedule_decay_in_warmup"),
        ({"decay_steps": 500, "floor": 0.1}, "branch_at_minimum"),
        ({"decay_steps": 997, "floor": 0.1}, None),
        ({"decay": "wsd", "cooldown": 100, "steps": 900, "floor": 0.1}, None),
        ({"decay": "constant", "steps": 500, "floor": 0.1}, None),
    ],
)
def test_a_decay_that_ends_early_gives_a_note(options, code):
    Context(0, {}, Path(), hooks := RankHooks(1000)).lr_schedule(1, **options)
    assert [note.parts["kind"] for note in hooks.notes] == ([code] if code else [])


def test_a_one_step_job_has_a_nonzero_rate():
    assert Context(0, {}, Path(), RankHooks(1)).lr_schedule(0.5, warmup=0.1) == [0.5]


@pytest.mark.parametrize(("warmup", "count"), [(0.99, 0), (9, 0), (10, 1), (500, 1)])
def test_a_schedule_that_misses_its_peak_gives_one_note(warmup, count):
    context = Context(0, {}, Path(), hooks := RankHooks(10))
    for _ in range(2):  # each layout calls the optimizer factory
        assert (max(context.lr_schedule(0.5, warmup)) < 0.5) == count
    assert len(hooks.notes) == count
    assert all(has_code(note, "schedule_long_warmup") for note in hooks.notes)
