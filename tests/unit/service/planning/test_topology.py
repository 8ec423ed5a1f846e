"""The planner's latency-bandwidth model of communication between nodes."""

import msgspec
import pytest

from service.planning.layouts import Choice, choices
from service.planning.topology import Topology, build_topology
from tests.unit.service.planning.test_planning import MB, by_layout, survey
from workers.common.wire.costs import Link, Survey

SLOW = Link(0.001, 1e8)
"""A tenth of a gigabyte each way, after a millisecond."""
KNOWN = msgspec.structs.replace(survey(sums=32), link=SLOW)


def between(nodes: list[int], link: Link | None = SLOW) -> Topology:
    return Topology(nodes, 1e10, link)


def test_adjacent_ranks_share_a_node_and_all_do_without_a_link() -> None:
    assert list(build_topology(KNOWN, 5, 2).nodes) == [0, 0, 0, 1, 1]
    assert list(build_topology(KNOWN, 2, 3).nodes) == [0, 1]
    assert list(build_topology(survey(), 5, 2).nodes) == [0] * 5


def test_tensor_parallelism_uses_the_link_only_across_nodes() -> None:
    assert between([0, 0, 1, 1]).estimate_tp_all_reduce(2, MB) == between([0, 0], None).estimate_tp_all_reduce(2, MB)
    assert between([0, 1]).estimate_tp_all_reduce(2, MB) == pytest.approx(0.001 + MB / 1e8)
    assert between([0, 0, 1, 1]).estimate_tp_all_reduce(4, MB) == pytest.approx(0.001 + 4 * MB / 1e8), (
        "two of them to two others"
    )
    assert between([0, 0, 0, 1]).estimate_tp_all_reduce(2, MB) == between([0, 1]).estimate_tp_all_reduce(2, MB), (
        "the slowest row counts"
    )


def test_stage_uses_the_link_only_to_the_next_stage() -> None:
    near = MB / 1e10
    far = 0.001 + MB / 1e8
    assert between([0, 0, 1, 1]).estimate_stage_transfers(1, 4, MB) == pytest.approx([near, far, near, far])
    assert between([0, 0, 1, 1]).estimate_stage_transfers(1, 2, MB) == pytest.approx([near, near]), (
        "each copy has a node"
    )
    assert between([0, 0, 1, 1]).estimate_stage_transfers(2, 2, MB) == pytest.approx([far + MB / 1e8] * 2), (
        "two ranks at once"
    )


def test_gradients_cross_the_link_once_per_rank() -> None:
    assert between([0, 0]).estimate_dp_all_reduce(1, MB) == pytest.approx(MB / 1e10)
    assert between([0, 1]).estimate_dp_all_reduce(1, MB) == pytest.approx(2 * 0.001 + MB / 1e8), (
        "half of them there, the sums back"
    )
    assert between([0, 0, 1, 1]).estimate_dp_all_reduce(1, MB) == pytest.approx(2 * 0.001 + 2 * MB / 1e8)
    assert between([0, 1, 0, 1]).estimate_dp_all_reduce(2, MB) == pytest.approx(2 * MB / 2 / 1e10), (
        "those that add share a node"
    )


def test_hccl_serves_a_mesh_at_once_and_other_nodes_in_turn_at_the_measured_speeds() -> None:
    def estimate(ranks: int, nodes: int, **speeds: float) -> float:
        return build_topology(survey(), ranks, nodes, speeds).estimate_dp_all_reduce(1, 1e10)

    assert estimate(8, 1) == pytest.approx(2e10 / 8 / 21e9)
    assert estimate(8, 1, node=5e9, cluster=1e9) == pytest.approx(2e10 / 8 / 5e9)
    assert estimate(16, 2) == pytest.approx(2e10 / 8 / 21e9 + 2e10 / 16 / 12.5e9, rel=1e-3)
    assert estimate(16, 2, node=5e9, cluster=1e9) == pytest.approx(2e10 / 8 / 5e9 + 2e10 / 16 / 1e9, rel=1e-3)
    assert estimate(16, 16) == pytest.approx(15 * 2e10 / 16 / 12.5e9, rel=1e-3), "one level"


def test_compression_halves_the_inter_node_transfer_time() -> None:
    packed = Topology([0, 1], 1e10, SLOW, has_half_gradients=True)
    assert packed.estimate_dp_all_reduce(1, MB) == pytest.approx(2 * 0.001 + MB / 2 / 1e8)
    assert packed.estimate_tp_all_reduce(2, MB) == between([0, 1]).estimate_tp_all_reduce(2, MB), (
        "what neighbours add is no gradient of a weight"
    )
    plain, halved = (
        by_layout(choices(msgspec.structs.replace(survey(copied=1e9), has_half_activations=is_halved), 2))
        for is_halved in (False, True)
    )
    assert halved[1, 2, "1f1b", 1].seconds < plain[1, 2, "1f1b", 1].seconds
    assert halved[1, 1, "1f1b", 1].seconds == plain[1, 1, "1f1b", 1].seconds


def fastest(of: Survey, nodes: int) -> Choice:
    return choices(of, 4, nodes=nodes)[0]


def test_slow_link_favors_layouts_with_little_inter_node_traffic() -> None:
    one, two = (by_layout(choices(KNOWN, 4, nodes=nodes)) for nodes in (1, 2))
    assert one == by_layout(choices(survey(sums=32), 4, nodes=2)), "a way that nobody has measured takes no time"
    assert two[2, 1, "1f1b", 1].seconds > one[2, 1, "1f1b", 1].seconds, "gradients go between nodes"
    assert two[4, 1, "1f1b", 1].seconds > 1.5 * one[4, 1, "1f1b", 1].seconds, "so does each sum of each micro-batch"
    assert fastest(KNOWN, 1).stages == 1
    assert fastest(KNOWN, 2).stages > 1
