"""The choice between the host and HCCL, the order of the set-up, and the detection of stalled transfers."""

from itertools import chain

import pytest
from msgspec.structs import replace

from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.side_channel import (
    BlockedClock,
    Heartbeat,
    agree_on_stall,
    gather_communicators,
    schedule_rounds,
)
from workers.common.messages.reason import Reason, kind_of, kinds_in
from workers.common.wire.hccl import is_one_mesh, name_mesh
from workers.common.wire.protocol import Layout, Member, Plan
from workers.compute.transport.hccl_library import RECEIVE, SEND, split_all_to_all
from workers.numerics.mesh import list_communicators
from workers.rank.features.transport_choice import (
    Offer,
    Why,
    choose_retry_seconds,
    choose_transport,
    choose_wait_seconds,
    is_worth_waiting,
)

UNCHECKED = Why.of(Reason.of("hccl_unchecked", where="here", command="muster doctor"))
TOO_MANY = Why.of(Reason.of("hccl_too_many_ranks", where="here", most=8, ranks=9, command="muster doctor"))
FIRST = Offer("auto", "a", "0", "node", UNCHECKED)
SECOND = replace(FIRST, device="1")


@pytest.mark.parametrize(
    ("both", "second", "is_direct", "code"),
    [
        ({}, {}, True, "transport_checked"),
        ({}, {"scope": "none"}, False, "hccl_unchecked"),
        ({}, {"node": "b", "scope": "cluster"}, False, "hccl_unchecked"),
        ({"scope": "cluster"}, {"node": "b", "device": "0"}, True, "transport_checked"),
        ({}, {"uncovered": {"node": TOO_MANY}}, False, "hccl_too_many_ranks"),
        ({"scope": "cluster"}, {"node": "b", "uncovered": {"node": TOO_MANY}}, True, "transport_checked"),
        ({"scope": "cluster"}, {"node": "b", "uncovered": {"cluster": TOO_MANY}}, False, "hccl_too_many_ranks"),
        ({"choice": "hccl"}, {"uncovered": {"node": TOO_MANY}, "failed_setups": 9}, True, "transport_set"),
        ({"choice": "hccl", "scope": "none"}, {"node": "b"}, True, "transport_set"),
        ({"choice": "hccl"}, {"choice": "host"}, False, "transport_set"),
        ({"choice": "hccl"}, {"device": "0"}, False, "transport_needs_whole_npus"),
        ({"choice": "hccl"}, {"obstacle": Why.of(Reason.of("transport_other_sums"))}, False, "transport_other_sums"),
        ({"choice": "hccl"}, {"failure": Why.of(Reason.of("hccl_failed_before"))}, False, "hccl_failed_before"),
    ],
)
def test_hccl_needs_all_members(both, second, is_direct, code):
    decision = choose_transport([replace(FIRST, **both), replace(SECOND, **both | second)])
    assert decision.is_direct == is_direct
    assert code in kinds_in(decision.why)


def test_a_message_keeps_its_code_between_members():
    assert kind_of(UNCHECKED.reason) == "hccl_unchecked"


def test_members_wait_for_hccl_if_they_ask_for_it_or_would_move_gigabytes():
    assert choose_wait_seconds([FIRST, SECOND], 10**9, 15) == 0
    assert choose_wait_seconds([FIRST, SECOND], 30 * 10**9, 15) == 30
    assert not is_worth_waiting([FIRST, replace(SECOND, size=10**9)])
    assert is_worth_waiting([FIRST, replace(SECOND, size=2**30)])
    asking = replace(FIRST, choice="hccl")
    assert choose_wait_seconds([asking, asking], 0, 15) == 15
    assert choose_wait_seconds([asking, replace(asking, is_blocked=True)], 0, 15) == 0
    assert [choose_wait_seconds([replace(asking, failed_setups=count)], 2**40, 0) > 0 for count in (2, 3)] == [1, 0]


def test_the_backoff_of_a_failed_set_up_doubles_up_to_an_hour():
    assert [*map(choose_retry_seconds, (1, 2, 6, 7, 10_000))] == [60, 120, 1920, 3600, 3600]


def test_a_mesh_is_up_to_eight_910bs_of_one_node():
    def share_mesh(*places, chip="ascend910b"):
        return is_one_mesh([name_mesh(chip, *place) for place in places])

    assert share_mesh(("a", "0"), ("a", "7"))
    assert not share_mesh(("a", "7"), ("a", "8"))
    assert not share_mesh(("a", "0"), ("b", "1"))
    assert not share_mesh(("a", "0"), ("a", "1"), chip="ascend910_93")


@pytest.mark.parametrize(
    ("ranks", "changes", "most"),
    [
        (8, {}, 1),
        (64, {"layout": Layout(tensor=2, stages=8, weights=2), "is_grid": True}, 8),
        (7, {"layout": Layout(stages=3), "smaller": Layout()}, 8),
    ],
)
def test_each_rank_opens_its_communicators_one_at_a_time_in_few_rounds(ranks, changes, most):
    plan = Plan("job", 1, 1, tuple(Member(rank, rank, "", 0, 0) for rank in range(ranks)), "", None, **changes)
    wanted = [list_communicators(plan, rank) for rank in range(ranks)]
    rounds = schedule_rounds(chain(*wanted))
    assert len(rounds) <= most
    for rank, own in enumerate(wanted):
        joined = [[each for each in communicators if rank in each] for communicators in rounds]
        assert max(map(len, joined)) <= 1
        assert sorted(chain(*joined)) == list(own)


def count_heartbeats(sample):
    """Return the first heartbeat at which a member with a timeout of 10 s is blocked."""
    clock = BlockedClock(10)
    return next((second for second in range(100) if clock.sample(*sample(second)).is_blocked), None)


def test_a_member_is_blocked_only_if_it_neither_works_nor_ends_a_transfer():
    assert count_heartbeats(lambda second: (50 + second % 2, 7, 0)) == 10
    assert count_heartbeats(lambda second: (50, 7, 2e9)) == 30
    assert count_heartbeats(lambda second: (50 + second / 2, None, 0)) is None
    assert count_heartbeats(lambda second: (50, second // 5, 0)) is None


def test_a_transfer_has_stalled_only_if_all_members_are_blocked():
    """With ten members, some learn of a heartbeat only through others."""

    def agree(rank, group):
        cases = [(True, rank.rank == 3), (rank.rank != 4, rank.rank == 3), (True, False)]
        return [agree_on_stall(group, Heartbeat(*case)) for case in cases]

    with members(10) as ranks:
        assert together(ranks, agree) == [[True, False, False]] * 10


def test_each_communicator_is_sent_once():
    def gather(rank, group):
        return gather_communicators(group, list_communicators(rank.plan, rank.rank))

    with members(4, layout=Layout(stages=2)) as ranks:
        assert together(ranks, gather) == [[(0, 1), (0, 2), (1, 0), (1, 3), (2, 3), (3, 2)]] * 4


def test_an_all_to_all_has_one_item_per_link_in_each_call_and_the_largest_first():
    items = [(SEND, 1, 100, 5), (SEND, 1, 200, 9), (SEND, 1, 50, 5), (SEND, 2, 300, 1), (RECEIVE, 1, 400, 2)]
    first, second, third, other_peer, received = items
    assert split_all_to_all(items, 4) == [([second, other_peer], [received]), ([first], []), ([third], []), ([], [])]
