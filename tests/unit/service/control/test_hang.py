"""The controller's hang verdicts, given the hosts' evidence."""

from dataclasses import replace

import msgspec
import pytest

from service.control.health.failure import find_causes, select_most_severe
from service.control.health.hang import describe_stall, find_stalled_ranks
from service.control.state.job import PastFailure
from service.control.state.observation import HostSeen, Reporting, Seen, Starting
from tests.support.builders import generation, killed, live, report
from tests.support.messages import has_code
from workers.common.messages.reason import Reason
from workers.common.wire.reports import Stuck

GROUP = live(hosts=(1, 2, 3))


def stuck(number: int, how: str, step: int = 7, *, is_certain: bool = False) -> Reporting:
    there = report(number)
    return replace(
        there,
        report=msgspec.structs.replace(there.report, stuck=Stuck(how, "compute", step, 12.0, is_certain, "stack")),
    )


def blamed(**seen: HostSeen) -> dict[int, str]:
    hosts = {number: seen.get(f"h{number}", report(number)) for number in GROUP.hosts}
    return {number: cause.text for number, cause in find_causes(GROUP, GROUP.hosts, Seen(hosts)).items()}


def test_stalled_rank_with_waiting_peers_is_hung() -> None:
    found = blamed(h1=stuck(1, "waiting"), h2=stuck(2, "idle"), h3=stuck(3, "waiting"))
    assert found == {2: Reason.of("hangs_in", rank=1, phase="compute", step=7, how=Reason.of("hangs_idle"))}


@pytest.mark.parametrize("how", ["idle", "busy"])
def test_shared_stall_is_not_a_rank_hang(how: str) -> None:
    assert blamed(h1=stuck(1, how), h2=stuck(2, how), h3=stuck(3, how)) == {}
    assert blamed(h1=stuck(1, how), h2=stuck(2, how), h3=stuck(3, "waiting")) == {}
    assert blamed(h1=stuck(1, how)) == {}, "the others have not even come to wait for it"
    long = {f"h{number}": stuck(number, how, is_certain=True) for number in GROUP.hosts}
    assert blamed(**long) == {}, "however long: killing them all would lose the state"
    stalled = find_stalled_ranks(GROUP, Seen({1: long["h1"], 2: long["h2"]}))
    assert has_code(describe_stall(GROUP, stalled), "standstill", phase="compute", step=7)
    alone = live(hosts=(1,))
    assert find_causes(alone, (1,), Seen({1: stuck(1, how)})) == {}
    assert set(find_causes(alone, (1,), Seen({1: long["h1"]}))) == {1}, "no peer will ever wait for this one"


@pytest.mark.parametrize(
    ("states", "is_stall"),
    [
        (("idle", "busy", None), True),
        (("idle", "waiting", None), True),
        (("waiting", "waiting", "waiting"), True),
        (("idle", None, None), False),
        (("waiting", "waiting", None), False),
    ],
)
def test_waiting_for_a_rank_that_works_is_no_stall(states, is_stall):
    hosts = {number: stuck(number, how) if how else report(number) for number, how in enumerate(states, 1)}
    assert bool(find_stalled_ranks(GROUP, Seen(hosts))) == is_stall


def test_two_stopped_ranks_are_both_hung() -> None:
    assert set(blamed(h1=stuck(1, "stopped"), h3=stuck(3, "stopped"))) == {1, 3}
    planned = generation(2, (1, 3))
    assert set(find_causes(planned, planned.hosts, Seen({1: stuck(1, "stopped"), 3: report(3)}))) == {1}, (
        "one that was planned for before its host had looked twice"
    )


def test_unresponsive_host_is_hung_only_if_peers_wait() -> None:
    """An unreachable host is not dead: its ranks may keep training while the control channel is blocked."""
    silent = replace(report(2), is_reachable=False, is_silent=True)
    assert blamed(h2=silent) == {}
    found = blamed(h1=stuck(1, "waiting"), h2=silent, h3=stuck(3, "waiting"))
    assert found == {2: Reason.of("hangs", rank=1, how=Reason.of("hangs_silent"))}
    other = stuck(3, "idle")
    assert set(blamed(h1=stuck(1, "waiting"), h2=silent, h3=other)) == {3}, "the wait has a cause that is seen"


def test_unresponsive_host_is_not_blamed_for_a_busy_rank() -> None:
    silent = replace(report(2), is_reachable=False, is_silent=True)
    assert blamed(h1=stuck(1, "waiting"), h2=silent, h3=report(3, "evaluating")) == {}


def test_host_that_never_reported_is_unresponsive() -> None:
    waits = {"h1": stuck(1, "waiting"), "h3": stuck(3, "waiting")}
    assert blamed(h2=Starting(), **waits) == {}, "its first word may be on the way"
    assert set(blamed(h2=Starting(is_silent=True), **waits)) == {2}


@pytest.mark.parametrize("how", ["idle", "stopped"])
def test_sole_holder_gets_the_single_rank_timeout(how: str) -> None:
    """Its peer has died, so no rank waits for it, and killing it would repeat steps."""
    group = live(hosts=(1, 2))
    assert set(find_causes(group, group.hosts, Seen({1: stuck(1, how), 2: killed(2)}))) == {2}
    assert find_causes(group, (1,), Seen({1: stuck(1, how)})) == {}
    joined = generation(2, (1, 3))
    ready = stuck(3, "waiting")
    assert find_causes(joined, (1, 3), Seen({1: stuck(1, how), 3: ready}), holders=(1, 2)) == {}, (
        "a newcomer holds none"
    )


def test_hung_save_is_not_a_user_error() -> None:
    slow = replace(stuck(2, "busy"))
    slow = replace(slow, report=msgspec.structs.replace(slow.report, stuck=Stuck("busy", "save", 7, 600.0)))
    cause = find_causes(GROUP, GROUP.hosts, Seen({1: stuck(1, "waiting"), 2: slow, 3: report(3)}))[2]
    assert select_most_severe([cause], [PastFailure("HANG", 7, cause.text)]).kind == "HANG"


def test_repeated_hang_is_a_user_error_unless_caused_by_a_signal() -> None:
    for how, kind in (("busy", "USER"), ("stopped", "HANG")):
        hosts = {1: stuck(1, "waiting"), 2: stuck(2, how), 3: report(3)}
        cause = find_causes(GROUP, GROUP.hosts, Seen(hosts))[2]
        again = select_most_severe(
            [cause],
            [
                PastFailure(
                    "HANG", 7, Reason("", cause.text.parts | {"values": cause.text.parts["values"] | {"rank": 0}})
                )
            ],
        )
        assert (again.kind, again.is_final) == (kind, kind == "USER")
