"""Single decisions about releases that the fake cluster cannot reach (see tests/control_plane/test_releases.py)."""

from dataclasses import replace

import pytest

from service.control.decide import decide
from service.control.scheduling.allocate import allocate
from service.control.scheduling.claims import Offer, claim_of
from service.control.state.job import HostState, Phase, Snapshot
from service.control.state.membership import find_numeric_mismatch
from service.control.state.observation import Capacity, Node, Seen
from service.control.state.teams import SchedulerConfig
from tests.support.builders import NOW, generation, host, job, live, report, spec
from workers.common.messages.reason import NOTHING, kind_of, kinds_in
from workers.common.release import RELEASE, mark_release
from workers.common.release import UNREPORTED_RELEASE as OLD


def test_a_mixed_plan_of_an_earlier_controller_is_replaced():
    planned = generation(2, (1, 2), addresses=("127.0.0.1:1001", "127.0.0.1:1002"), is_in_place=True)
    state = job(Phase.RUNNING, generation=1, rank_release="")
    snapshot = Snapshot(state, live(1, (1,)), (host(1), host(2)), next=planned, last=2)
    seen = Seen({1: report(1, "forming", release=OLD), 2: report(2, "ready")})
    decision = decide(snapshot, Offer((), NOTHING), seen, NOW, lambda: "ab" * 32)
    assert (decision.job.rank_release, decision.next.hosts, decision.hosts[1].state) == (OLD, (1,), HostState.DOOMED)
    assert [ended.outcome for ended in decision.closed] == ["SUPERSEDED"], "it is no failure"


@pytest.mark.parametrize(("upgraded_cpus", "moves"), [(2, False), (3, True)])
def test_a_script_moves_only_if_all_of_its_ranks_fit(upgraded_cpus, moves):
    script = spec(script=["train.py"], program="", shard_batch=1, steps=None)
    state = job(Phase.RUNNING, spec=script, generation=1, desired_ranks=3, rank_release=OLD)
    snapshot = Snapshot(state, live(1, (1,)), (host(1),), last=1)
    nodes = Node("a", "a", {"CPU": 1}, release=OLD), Node("b", "b", {"CPU": upgraded_cpus}, release=RELEASE)
    config = SchedulerConfig()
    offer = allocate([claim_of(snapshot, config, NOW)], Capacity(nodes), config).offers[state.id]
    decision = decide(snapshot, offer, Seen({1: report(1, release=OLD)}), NOW, lambda: "ab" * 32)
    assert (decision.next is not None) == moves
    assert not moves or (decision.next.is_closing and "moves_to_release" in kinds_in(decision.next.why))


def test_the_mark_for_an_earlier_controller_does_not_refuse_later_ranks():
    started = replace(job(Phase.RUNNING), probe=mark_release({"sample_ids": "a"}))
    assert started.probe["sample_ids"] != "a"
    assert find_numeric_mismatch(started, report(1, probe={"sample_ids": "a"}).report.rank) is None
    assert kind_of(find_numeric_mismatch(started, report(1, probe={"sample_ids": "b"}).report.rank)) == "probe_differs"
