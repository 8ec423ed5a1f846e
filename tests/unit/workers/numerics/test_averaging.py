"""The decay of the moving average: valid settings, and the notes about them."""

from itertools import count

import numpy as np
import pytest

from tests.support.messages import has_code, pattern
from workers.common.errors import ProgramError
from workers.numerics.averaging import compute_decay, describe_average, describe_decay_change
from workers.program import Program


@pytest.mark.parametrize("decay", [1, 1.5, -0.1, float("nan"), "0.9", False, [0.9]])
def test_an_invalid_decay_is_refused_as_a_number_and_as_a_result(decay):
    with pytest.raises(ProgramError, match=pattern("ema_decay_invalid")):
        Program(None, list, (), ema_decay=decay)
    with pytest.raises(ProgramError, match=pattern("ema_decay_result", updates="7")):
        compute_decay(lambda updates: decay, 7)


def test_a_decay_depends_only_on_the_number_of_updates():
    assert [compute_decay(each, 4) for each in (0, np.float32(0.5), lambda n: 1 - 1 / n)] == [0, 0.5, 0.75]
    calls = count(1)
    with pytest.raises(ProgramError, match=pattern("ema_decay_varies", first="0.0", second="0.5")):
        compute_decay(lambda updates: 1 - 1 / next(calls), 1)


def test_a_short_job_is_warned_that_its_average_stays_near_the_initial_weights():
    assert has_code(describe_average(0.999, 1000)[-1], "ema_lags", percent="37")
    assert len(describe_average(0.999, 3000)) == len(describe_average(lambda n: 0.999, 10)) == 1
    assert describe_average(None, 10) == []


def test_only_a_changed_decay_of_another_job_is_noted():
    assert describe_decay_change({"source": "a", "ema_decay": 0.9}, 0.9) == []
    assert describe_decay_change({"source": "a"}, None) == describe_decay_change({}, 0.9) == []
    [note] = describe_decay_change({"source": "a", "ema_decay": 0.0}, 0.5)
    assert has_code(note, "ema_decay_changed", theirs="0.0", mine="0.5")
