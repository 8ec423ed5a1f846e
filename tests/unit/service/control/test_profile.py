"""State machine of profiling requests."""

from typing import Any

import pytest

from service.control.profile import EndProfile, Profile, StartProfile, next_profile_action
from service.control.state.job import Phase, Snapshot
from service.control.state.observation import HostSeen, Seen
from tests.support.builders import NOW, host, job, killed, live, report, with_feature
from workers.common.messages.reason import kind_of
from workers.common.wire.features import Feature
from workers.common.wire.protocol import ProfileCommand

PROFILE = Profile(7, "j1", 5, NOW)
ROWS = Snapshot(job(Phase.RUNNING, generation=1), live(), (host(1), host(2)), last=3)


def able(number: int, **changes: Any) -> HostSeen:
    """A host of this release."""
    observed = report(number, **changes)
    return with_feature(observed, Feature.PROFILING)


def test_request_repeats_until_the_first_trace_then_awaits_the_rest() -> None:
    command = ProfileCommand(3, 2, 7, 5)
    assert next_profile_action(PROFILE, ROWS, Seen({1: able(1), 2: able(2)}), 2) == StartProfile(1, command)
    assert next_profile_action(PROFILE, ROWS, Seen({1: killed(1), 2: able(2)}), 2) == StartProfile(2, command)
    assert next_profile_action(PROFILE, ROWS, Seen({1: able(1), 2: able(2, profiled=7)}), 2) is None
    assert next_profile_action(PROFILE, ROWS, Seen({1: able(1, profiled=7), 2: able(2, profiled=7)}), 2) == EndProfile()


def test_dead_rank_loses_only_its_own_trace() -> None:
    assert next_profile_action(PROFILE, ROWS, Seen({1: killed(1), 2: able(2, profiled=7)}), 2) == EndProfile()


def test_old_ranks_are_skipped_or_end_the_profile_with_a_remedy() -> None:
    assert next_profile_action(PROFILE, ROWS, Seen({1: report(1), 2: able(2)}), 2) == StartProfile(
        2, ProfileCommand(3, 2, 7, 5)
    )
    over = next_profile_action(PROFILE, ROWS, Seen({1: report(1), 2: report(2)}), 2)
    assert isinstance(over, EndProfile)
    assert kind_of(over.reason) == "profile_old"
    assert "`muster pause j1`" in over.reason


@pytest.mark.parametrize(
    ("phase", "expected"), [(Phase.LAUNCHING, None), (Phase.DRAINING, None), (Phase.WAITING, "profile_stopped")]
)
def test_profile_waits_through_a_restart_but_not_a_pause(phase: Phase, expected: str | None) -> None:
    ending = {"ending": Phase.SUCCEEDED} if phase is Phase.DRAINING else {}
    rows = Snapshot(job(phase, generation=1, **ending), None, ())
    found = next_profile_action(PROFILE, rows, Seen(), 2)
    assert (None if found is None else kind_of(found.reason)) == expected  # type: ignore[union-attr]


def test_no_request_is_sent_before_a_rank_reports() -> None:
    assert next_profile_action(PROFILE, ROWS, Seen(), 2) is None
