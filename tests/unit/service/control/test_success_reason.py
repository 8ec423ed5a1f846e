"""A succeeded job's status says how many steps it did not apply."""

import pytest

from service.control.state.observation import Dead, Seen
from tests.unit.service.control.test_decide import RESULT, live, running, turn, two_hosts
from workers.common.messages.reason import kinds_in


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, {"done"}),
        ({"step_counts": {"applied": 12}}, {"done"}),
        ({"step_counts": {"applied": 9, "overflowed": 3}}, {"steps_not_applied"}),
        ({"step_counts": {"applied": 11, "skipped": 1}, "stopped_early": True}, {"stopped_early", "steps_not_applied"}),
    ],
)
def test_unapplied_steps_replace_the_plain_message(fields, expected):
    gone = Dead("gone", True, False)
    ended = turn(running(), live(), two_hosts(), Seen({1: gone, 2: gone}, None, RESULT | fields))
    assert set(kinds_in(ended.job.reason)) & {"done", "stopped_early", "steps_not_applied"} == expected
