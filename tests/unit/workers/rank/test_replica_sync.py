"""Planning and failure behavior of the replica synchronization in relaxed jobs."""

from types import SimpleNamespace

import numpy as np
import pytest

from tests.support.messages import has_code
from workers.common.errors import PeerLost, ProgramError
from workers.common.wire.headers import Header
from workers.common.wire.protocol import Layout, Member, Plan, encode
from workers.numerics.grid import peers_of
from workers.numerics.state import State
from workers.rank.membership import replica_sync
from workers.rank.membership.replica_sync import ReplicaSync, find_holders, plan_chunks

HEADER = Header(0, 0, 1, False, b"", ())


def build_plan(ranks, **options):
    return Plan("job", 1, 1, tuple(Member(rank, rank, "", 0, 0) for rank in range(ranks)), "", None, **options)


def pack(**sizes):
    return encode(sorted(sizes.items()))


@pytest.fixture
def reply(monkeypatch):
    """Make the all-gather give each reply in turn: one payload per rank, with None for the caller's."""
    turns = []

    def gather_distinct(gather, rank, own):
        return [[own if data is None else data for data in turns.pop(0)]]

    monkeypatch.setattr(replica_sync, "gather_distinct", gather_distinct)
    return turns.append


def test_only_tensors_that_differ_are_copied_in_chunks(monkeypatch):
    monkeypatch.setattr(replica_sync, "CHUNK_BYTES", 8)
    holders = find_holders([pack(a=4, b=12, own=4), pack(b=12), pack(b=12, a=4)])
    chunks = plan_chunks(holders, [b"A" * 8 + b"X" * 8, b"B" * 8, b"A" * 8 + b"B" * 8], lambda _: range(3))
    assert [(chunk.name, chunk.begin, chunk.end, chunk.rounds) for chunk in chunks] == [
        ("b", 0, 8, ({0: (1, 2)},)),
        ("b", 8, 12, ({0: (1, 2)},)),
    ]


def test_ranks_with_equal_tensors_copy_from_the_last_holder_together():
    digests = [8 * letter for letter in (b"A", b"B", b"B", b"A")]
    (chunk,) = plan_chunks(find_holders([pack(a=4)] * 4), digests, lambda _: range(4))
    assert chunk.rounds == ({1: (0, 3), 2: (0, 3)},)


def test_copies_reach_every_rank_of_a_grid_over_its_connections():
    plan = build_plan(100, is_grid=True)
    updated = {99}
    digests = [bytes([rank]) * 8 for rank in range(100)]
    (chunk,) = plan_chunks(find_holders([pack(a=4)] * 100), digests, lambda rank: peers_of(plan, rank))
    for turn in chunk.rounds:
        assert all(set(senders) <= updated & peers_of(plan, rank) for rank, senders in turn.items())
        updated |= turn.keys()
    assert len(updated) == 100


def test_unconnected_holders_are_refused(reply):
    plan = build_plan(100, is_grid=True, layout=Layout(stages=10))
    far = min(set(range(1, 100)) - peers_of(plan, 0))
    reply([pack(tied=4) if rank in (0, far) else pack() for rank in range(100)])
    with pytest.raises(ProgramError) as raised:
        ReplicaSync(plan, SimpleNamespace(rank=0, size=100), None, HEADER, {"tied": 4})
    assert has_code(raised.value.args[0], "relaxed_unconnected")


def test_message_that_breaks_off_leaves_the_tensor_unchanged(reply):
    def exchange(outgoing, incoming):
        incoming[1][0][:6] = b"\xff" * 6
        raise PeerLost(1, "closed")

    arrays = {"a": np.ones(2, np.float32)}
    group = SimpleNamespace(rank=0, size=2, exchange=exchange)
    reply([None, pack(a=8)])
    reply([None, b"X" * 8])
    sync = ReplicaSync(build_plan(2), group, None, HEADER, {"a": 8})
    with pytest.raises(PeerLost):
        sync.synchronize(State(arrays, ()), lambda: None)
    assert arrays["a"].tolist() == [1, 1]
