"""State synchronization at the start of a generation."""

import tracemalloc
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from tests.support.allocations import allocating_less_than
from tests.unit.workers.collectives.test_collectives import LAYOUT, Rank, members, together
from workers.collectives.group import Group
from workers.collectives.tree import TreeReduce
from workers.common.errors import PeerLost
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Layout
from workers.common.wire.reports import Record
from workers.numerics.flat_buffer import aligned_zeros
from workers.numerics.state import EMPTY, Array, State, sha256_of
from workers.rank.membership.state_sync import StateExtras, _receive_state, synchronize_state
from workers.rank.membership.weights_hash import weights_sha256


def point(step: int) -> Record:
    return Record("metric", 1, step, "loss", 1.0 / step)


def test_lagging_ranks_get_the_state_and_unreported_records() -> None:
    """The only rank that applied the latest step may die before it reports that step."""

    def act(rank: Rank, group: Group) -> Any:
        is_ahead = rank.rank == 1
        holds = rank.rank != 2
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


@pytest.mark.parametrize("has_disk", [True, False])
def test_an_interrupted_transfer_is_rolled_back(has_disk, monkeypatch, tmp_path):
    monkeypatch.setattr("workers.rank.membership.state_sync.STAGING_BYTES", 1000)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path if has_disk else tmp_path / "missing"))
    state = State({"v": np.array(3.0), "w": np.arange(200_000)}, ("w",))
    before = state.digest()
    allocated = []

    def exchange(_outgoing, incoming):
        for buffer in incoming[1]:
            buffer[-8:] = bytes(8)
        allocated.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        assert state.digest() != before
        raise PeerLost(1, "closed")

    tracemalloc.start()
    with pytest.raises(PeerLost):
        _receive_state(state, SimpleNamespace(exchange=exchange), (1,), has_state=True)
    assert state.digest() == before
    assert (allocated[0] < 500_000) == has_disk


def test_the_hash_of_partitioned_weights_covers_a_tied_weight_once(monkeypatch):
    monkeypatch.setattr("workers.rank.membership.weights_hash.CHUNK_BYTES", 48)
    whole = {"a": np.arange(35.0).reshape(5, 7), "b": np.array(2), "c": np.zeros(0), "tied": np.arange(12)}

    def act(rank, group):
        names = (("b", "tied"), ("a", "c", "tied"))[rank.rank]
        state = State({name: whole[name] for name in names}, names)
        ranges = tuple((member.begin, member.end) for member in rank.plan.members)
        tree = TreeReduce(group, LAYOUT, ranges, aligned_zeros(LAYOUT.size))
        return weights_sha256(state, group, tree, Header(0, 0, 1, False, b"", ()), 2)

    with members(2) as ranks:
        assert together(ranks, act) == [sha256_of(whole)] * 2


def test_the_hash_streams_remote_weights_in_bounded_memory(monkeypatch):
    monkeypatch.setattr("workers.rank.membership.weights_hash.CHUNK_BYTES", 1 << 16)
    whole = {name: np.full(1 << 20, ord(name), np.float16) for name in "abcd"}

    def act(rank, group):
        names = ("a", "bcd")[rank.rank]
        state = State({name: whole[name] for name in names}, tuple(names), half_stored=frozenset(names))
        ranges = tuple((member.begin, member.end) for member in rank.plan.members)
        tree = TreeReduce(group, LAYOUT, ranges, aligned_zeros(LAYOUT.size))
        return weights_sha256(state, group, tree, Header(0, 0, 1, False, b"", ()), 2)

    with members(2) as ranks, allocating_less_than(whole["a"].nbytes // 2):
        found = together(ranks, act)
    assert found == [sha256_of(whole, whole.keys())] * 2


def test_the_hash_covers_the_averages_of_all_optimizer_shards_over_the_links_of_a_grid(monkeypatch):
    monkeypatch.setattr("workers.rank.membership.weights_hash.CHUNK_BYTES", 48)
    whole = {"a": np.arange(35.0), "b": np.array(2.0), "c": np.zeros(0), "d": np.arange(13.0)}
    whole |= {f"ema/{name}": np.asarray(value + 1) for name, value in whole.items()}

    def act(rank, group):
        names = ("ab", "cd")[rank.rank % 2]
        state = State(whole, tuple(names), averaged=(names[rank.rank // 2],))
        ranges = tuple((member.begin, member.end) for member in rank.plan.members)
        tree = TreeReduce(group, LAYOUT, ranges, aligned_zeros(LAYOUT.size))
        linked = Mock(rank=group.rank, exchange=Mock(wraps=group.exchange))
        found = weights_sha256(state, linked, tree, Header(0, 0, 1, False, b"", ()), 2, zero_degree=2)
        return found, {peer for call in linked.exchange.call_args_list for peers in call.args for peer in peers}

    with members(4, layout=Layout(stages=2, optimizer=2)) as ranks:
        assert together(ranks, act) == [(sha256_of(whole), peers) for peers in ({1, 2}, {0, 3}, {0}, {1})]
