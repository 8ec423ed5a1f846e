"""Placement rules and environment defaults for scripts on accelerators."""

import pytest

from workers.common.errors import ProgramError
from workers.common.messages.reason import kind_of
from workers.common.wire.protocol import Member, Plan
from workers.script.placement import RankPlacement, find_placement_problem
from workers.script.rank_environment import build_backend_defaults, build_rank_variables, find_interface


def find_code(kind, chip, ranks):
    """`ranks` has one word per rank: its node's letter and its device number."""
    problem = find_placement_problem(kind, [RankPlacement(word[0], word[1:], chip) for word in ranks.split()])
    return None if problem is None else kind_of(problem)


@pytest.mark.parametrize(
    ("ranks", "code"),
    [
        ("a5", None),
        ("a0 a3", None),
        ("a4 a5 a6 a7", None),
        ("a0 a1 a2 a3 a4 a5 a6 a7", None),
        ("a0 b7 c2", None),
        ("a0 a1 b4 b6 c2 c3", None),
        ("a0 a1 a2", "script_910a_counts"),
        ("a0 a1 a2 a3 b0 b1", "script_910a_counts"),
        ("a3 a4", "script_910a_rings"),
        ("a0 a1 a2 a3 b2 b3 b4 b5", "script_910a_rings"),
    ],
)
def test_only_the_910a_restricts_counts_and_rings(ranks, code):
    assert find_code("npu", "ascend910", ranks) == code
    assert find_code("npu", "ascend910b", ranks) is None


def test_only_npu_ranks_must_be_consecutive():
    assert find_code("npu", "ascend910b", "a0 b0 a1 b1") == "script_ranks_not_consecutive"
    assert find_code("gpu", "", "a0 b0 a1 b1") is None


def test_ranks_cannot_share_a_device():
    assert find_code("gpu", "", "a0 b0 b0") == "script_device_shared"
    assert find_code("cpu", "", "a a b") is None


@pytest.mark.parametrize(
    ("kind", "inherited", "expected"),
    [
        ("npu", {}, {"HCCL_IF_IP": "10.0.0.2", "HCCL_CONNECT_TIMEOUT": "600"}),
        ("npu", {"HCCL_SOCKET_IFNAME": "eth0"}, {"HCCL_CONNECT_TIMEOUT": "600"}),
        ("npu", {"HCCL_IF_IP": "10.1.0.2", "HCCL_CONNECT_TIMEOUT": "7200"}, {}),
        ("gpu", {}, {"NCCL_SOCKET_IFNAME": "=eth1"}),
        ("gpu", {"NCCL_SOCKET_IFNAME": "ib"}, {}),
        ("cpu", {}, {}),
    ],
)
def test_backend_defaults_yield_to_the_node_and_the_job(kind, inherited, expected):
    assert build_backend_defaults(kind, "10.0.0.2", "eth1", inherited | {"MS_CPU_COMM_OP_TIMEOUT": "5"}) == expected


def test_interface_is_found_by_address():
    assert (find_interface("127.0.0.1"), find_interface("192.0.2.99")) == ("lo", "")


def test_variables_of_a_rank_on_the_second_node():
    members = tuple(Member(rank, rank + 1, address, 0, 1) for rank, address in enumerate(("a:7", "b:8", "b:9")))
    plan = Plan("j", 1, 1, members, "", None)
    names = ("MS_SCHED_HOST", "MS_SCHED_PORT", "MS_WORKER_IP", "RANK_ID", "RANK_SIZE", "DEVICE_ID")
    assert [build_rank_variables(plan, 2, "cpu", {})[name] for name in names] == ["a", "7", "b", "2", "3", "1"]
    assert build_rank_variables(plan, 2, "gpu", {})["DEVICE_ID"] == "0"
    with pytest.raises(ProgramError):
        build_rank_variables(plan, 2, "cpu", {"MS_TOPO_TIMEOUT": "soon"})
