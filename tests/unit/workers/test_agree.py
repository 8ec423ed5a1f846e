"""State synchronization at the start of a generation."""

from typing import Any

import numpy as np

from tests.unit.workers.test_collectives import LAYOUT, Rank, members, together
from workers.collectives.exchange import HostGroup
from workers.collectives.tree import TreeReduce
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.state import EMPTY, Array, State
from workers.rank.state_sync import StateExtras, synchronize_state
from workers.wire.headers import Header
from workers.wire.reports import Record


def point(step: int) -> Record:
    return Record("metric", 1, step, "loss", 1.0 / step)


def test_those_behind_get_state_and_untold_records_of_the_one_ahead() -> None:
    """The one that alone applied the newest step may die before it has told anybody of it."""

    def act(rank: Rank, group: HostGroup) -> Any:
        is_ahead, holds = rank.rank == 1, rank.rank != 2
        step = 7 if is_ahead else 6
        arrays: dict[str, Array] = {"w": np.full(1000, step, np.float32), "v": np.full((3, 5), step, np.float64)}
        state = State(arrays, ("w",), step, bytes([step]) * 32)
        ranges = tuple((member.begin, member.end) for member in rank.plan.members)
        tree = TreeReduce(group, LAYOUT, ranges, aligned_zeros(LAYOUT.size))
        headers = tree.gather_headers(Header(step, step if holds else -1, 1, False, state.digest(), ()))
        extras = StateExtras(step, state.ledger, EMPTY, {}, ((step, point(step)),), (point(5), point(step)))
        came = synchronize_state(state, group, tree, headers, extras, rank.plan)
        return state.step, state.ledger, arrays["w"].tobytes(), arrays["v"].tobytes(), came

    with members(3) as ranks:
        first, ahead, newcomer = together(ranks, act)
    assert first[:4] == ahead[:4] == newcomer[:4]
    assert ahead[4] is None
    for came in (first[4], newcomer[4]):
        assert came.pending == ((7, point(7)),)
        assert came.unsaved == (point(5), point(7))
