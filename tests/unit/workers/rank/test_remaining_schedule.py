"""The check of the learning rates that remain when a job starts."""

from itertools import product

import numpy as np
import pytest

from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.numerics.optimizer_state import RATE
from workers.numerics.policies.lr_schedule import DECAYS, RemainingSchedule, Schedule
from workers.numerics.state import Setting, State
from workers.rank.checkpoints.resuming import check_remaining_schedule, digest_settings


def test_the_end_of_a_schedule_follows_its_last_rate_above_the_minimum():
    choices = (0, 3, 12), DECAYS, (0, 0.1), (0, 4), (None, 2, 6, 8, 15), (None, 0)
    for options in product(*choices):
        schedule = Schedule(10, 1.0, *options)
        rates = [schedule.compute_rate(update) for update in range(20)]
        end = max(update for update, rate in enumerate(rates) if rate != schedule.final_rate) + 1
        assert schedule.end == (None if end == 20 else end), options
        assert schedule.zero_from == (None if rates[-1] else end), options


@pytest.mark.parametrize(
    ("zero_from", "steps", "step", "updates", "zero_count", "verdict"),
    [
        (20, 40, 20, 20, 20, "refused"),
        (10, 40, 20, 20, 20, "refused"),
        (1000, 1002, 1000, 1000, 2, "refused"),
        (1000, 2000, 1000, 997, 997, "refused"),  # skipped steps left three rates near 0
        (1000, 1200, 1000, 850, 50, "warned"),  # it makes up for a rollback
        (997, 1000, 998, 995, 0, "accepted"),  # a branch whose schedule is shorter by its parent's skipped steps
        (30, 40, 20, 20, 10, "warned"),
        (21, 40, 20, 20, 19, "warned"),
        (10, 40, 0, 0, 30, "warned"),
        (19, 20, 19, 19, 1, "accepted"),
        (995, 1000, 0, 0, 5, "accepted"),
        (50, 40, 20, 20, 0, "accepted"),
        (None, 40, 20, 20, 0, "accepted"),
    ],
)
def test_a_job_is_refused_if_its_schedule_ended_before_its_start(zero_from, steps, step, updates, zero_count, verdict):
    remaining = RemainingSchedule(zero_from, steps, step, updates)
    found = "refused" if remaining.is_exhausted else "warned" if remaining.list_notes() else "accepted"
    assert (remaining.zero_count, found) == (zero_count, verdict)


def create_state(rates):
    return State({}, (), settings={RATE: Setting(np.array(rates, "f4"), True)} if rates else {})


@pytest.mark.parametrize("rates", [[1, 0, 0, 0], None], ids=["list", "cell"])
def test_only_a_new_job_is_refused(rates):
    remaining = RemainingSchedule(1, 4, 2, 2)
    head = {"settings": digest_settings(create_state(rates and rates[:2]))}
    with pytest.raises(ProgramError, match=pattern("schedule_exhausted")):
        check_remaining_schedule(remaining, create_state(rates), head | {"source": "j"})
    [note] = check_remaining_schedule(remaining, create_state(rates), head)
    assert has_code(note, "schedule_at_zero", update=1, count=2, total=2)


def test_a_new_job_may_complete_the_rates_of_its_source():
    state = create_state([1, 0, 0, 0])
    head = {"source": "j", "settings": digest_settings(state)}
    [note] = check_remaining_schedule(RemainingSchedule(1, 4, 2, 2), state, head)
    assert has_code(note, "schedule_ends_early")


@pytest.mark.mindspore
def test_the_schedule_of_an_optimizer_ends_with_that_of_its_last_group():
    from mindspore import Parameter, nn

    from workers.compute.optimizers.factory import find_zero_from

    ended = [0.0, 0.1, 0.0, 0.0]
    for rates, expected in [
        ([ended], 2),
        ([ended, 0.0], 2),
        ([ended, [0.1, 0.0, 0.1, 0.0]], 3),
        ([ended, 0.1], None),
        ([ended, nn.ExponentialDecayLR(0.1, 0.5, 2)], None),
        ([[0.0, 0.1]], None),
        ([[0.0, 0.0]], None),
        ([0.0], None),
        ([nn.CosineDecayLR(0.0, 0.1, 7)], 7),
        ([nn.CosineDecayLR(0.01, 0.1, 7)], None),
        ([nn.PolynomialDecayLR(0.1, 0.0, 5, 1.0)], 5),
        ([nn.PolynomialDecayLR(0.1, 0.0, 5, 1.0, update_decay_steps=True)], None),
    ]:
        groups = [
            {"params": [Parameter(np.ones(2, "f4"), f"weight{index}")], "lr": rate} for index, rate in enumerate(rates)
        ]
        assert find_zero_from(nn.SGD(groups)) == expected, rates
