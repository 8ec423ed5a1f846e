"""Header exchange and state transfer over the sparse topology of large generations."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.messages import pattern
from workers.common.errors import DivergenceError
from workers.common.wire.protocol import Layout, Member, Plan
from workers.numerics.grid import Grid, distances, peers_of
from workers.rank.membership.regroup import Start, plan_copy_rounds

COUNTS = st.integers(1, 150)


def plan(count: int, layout: Layout) -> Plan:
    members = tuple(Member(rank, rank, "a", rank, rank + 1) for rank in range(count))
    return Plan("j", 1, 1, members, "", None, layout=layout, is_grid=True)


@given(COUNTS)
@pytest.mark.slow
def test_dissemination_reaches_all_ranks_in_few_rounds(count: int) -> None:
    gathered = [{rank} for rank in range(count)]
    turns = distances(count)
    for turn in turns:
        gathered = [known.union(*(gathered[rank - far] for far in turn)) for rank, known in enumerate(gathered)]
    assert all(known == set(range(count)) for known in gathered)
    assert sum(map(len, turns)) <= 21, "few connections"


@given(COUNTS)
def test_each_cross_block_group_has_one_rank_per_block(count: int) -> None:
    grid = Grid(tuple(range(count)))
    assert [rank for block in grid.blocks for rank in block] == list(range(count))
    for lane in grid.lanes:
        assert [grid.block_of(rank) for rank in lane] == list(range(len(grid.blocks)))
        assert {grid.lane_of(rank) for rank in lane} == {lane}
    assert max(len(grid.beside(rank)) for rank in range(count)) <= 2 * count**0.5


@given(
    st.integers(1, 12),
    st.sampled_from([Layout(), Layout(tensor=2), Layout(stages=3), Layout(2, 2, optimizer=2), Layout(optimizer=3)]),
)
def test_connections_are_symmetric(replicas: int, layout: Layout) -> None:
    members = plan(replicas * layout.ranks, layout)
    peers = [peers_of(members, rank) for rank in range(len(members.members))]
    assert all(rank in peers[other] and other != rank for rank, others in enumerate(peers) for other in others)


@given(st.data())
def test_state_is_relayed_to_all_lagging_ranks(data: st.DataObject) -> None:
    count = data.draw(st.integers(2, 120))
    sources = tuple(sorted(data.draw(st.sets(st.integers(0, count - 1), min_size=1))))
    behind = tuple(rank for rank in range(count) if rank not in sources)
    grid = Grid(tuple(range(count)))
    holding = set(sources)
    turns = list(plan_copy_rounds(Start(7, sources, behind), grid.beside))
    assert len(turns) <= 3
    for turn in turns:
        assert all(set(found) <= holding & grid.beside(rank) for rank, found in turn.items())
        holding |= turn.keys()
    assert holding == set(range(count))


def test_the_example_of_the_docs_is_right() -> None:
    assert len(peers_of(plan(300, Layout()), 17)) == 36


def test_a_state_that_cannot_reach_a_rank_is_an_error() -> None:
    with pytest.raises(DivergenceError, match=pattern("refused_part_far", rank=1)):
        list(plan_copy_rounds(Start(7, (0,), (1,)), lambda rank: ()))
