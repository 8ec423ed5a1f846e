"""Bitwise-reproducible all-reduce and prompt peer loss detection over loopback."""

import secrets
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import msgspec
import numpy as np
import pytest

from tests.support.eventually import eventually
from tests.support.messages import pattern
from workers.collectives import rendezvous
from workers.collectives.group import Group, Outgoing
from workers.collectives.links import AbortSignal, Listener, listen
from workers.collectives.memory import SharedMemory
from workers.collectives.reduce import create_all_reduce
from workers.collectives.rendezvous import form_group
from workers.common.errors import PeerLost, StepAborted
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import Layout, Member, Plan, Restore
from workers.numerics.flat_buffer import FlatLayout, Floats, aligned_zeros, lay_out
from workers.numerics.mesh import find_groups
from workers.numerics.records import pack_records
from workers.numerics.reduction import Subtree, combine, cover
from workers.numerics.sampling import split_evenly

MICRO_BATCHES = 5
LIMIT = timedelta(seconds=10)
LAYOUT: FlatLayout = lay_out(
    [("w", "gradient", (7, 3)), ("v", "gradient", (40,)), ("m", "mean", (5,)), ("s", "sum", (3,)), ("x", "max", (2, 2))]
)


@dataclass
class Rank:
    plan: Plan
    rank: int
    listener: Listener


@contextmanager
def members(
    count: int,
    micro_batch_count: int = MICRO_BATCHES,
    *,
    near: int = 0,
    nodes: int = 1,
    hosts: str = "127.0.0.{}",
    layout: Layout = Layout(),  # noqa: B008 - it never changes
    is_grid: bool = False,
) -> Iterator[list[Rank]]:
    """Create ranks on the given number of nodes. The first `near` ranks enable shared memory."""
    listeners = [
        listen(hosts.format(1 + rank % nodes), SharedMemory() if rank < near else None) for rank in range(count)
    ]
    shares = split_evenly(micro_batch_count, count)
    dealt = tuple(Member(rank, rank, item.address, *shares[rank]) for rank, item in enumerate(listeners))
    plan = Plan("job", 1, 1, dealt, secrets.token_hex(32), Restore(0), layout=layout, is_grid=is_grid)
    try:
        yield [Rank(plan, rank, listener) for rank, listener in enumerate(listeners)]
    finally:
        for listener in listeners:
            listener.socket.close()
            if listener.memory is not None:
                listener.memory.close()


def together(ranks: list[Rank], act: Callable[[Rank, Group], Any]) -> list[Any]:
    """Form the group with one thread per member and run `act` in each. Exceptions are returned as results."""
    results: dict[int, Any] = {}
    has_left_rendezvous = {rank.rank: threading.Event() for rank in ranks}

    def one(rank: Rank) -> None:
        try:
            group = form_group(rank.plan, rank.rank, rank.listener, LIMIT)
            has_left_rendezvous[rank.rank].set()
            try:
                results[rank.rank] = act(rank, group)
                # Real ranks begin with a collective. Without one, a peer that still connects would see this one leave.
                for event in has_left_rendezvous.values():
                    event.wait()
            finally:
                group.close()
        except Exception as error:  # noqa: BLE001 - the test inspects it
            results[rank.rank] = error
            has_left_rendezvous[rank.rank].set()

    threads = [threading.Thread(target=one, args=(rank,)) for rank in ranks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
        assert not thread.is_alive(), "a member hangs"
    return [results[rank.rank] for rank in ranks]


def test_ranks_connect_over_ipv6() -> None:
    def swap(rank: Rank, group: Group) -> bytes:
        peer = 1 - rank.rank
        return group.exchange({peer: Outgoing(b"from %d" % rank.rank)}, {peer: ()})[peer].header

    with members(2, hosts="::{}") as ranks:
        assert together(ranks, swap) == [b"from 1", b"from 0"]


def leaf(micro_batch: int) -> Floats:
    draw = np.random.default_rng(micro_batch)
    flat = LAYOUT.empty()
    flat[:] = draw.standard_normal(LAYOUT.size).astype(np.float32) * np.float32(10.0 ** (micro_batch % 4))
    return flat


def sums_of(micro_batch_count: int, begin: int, end: int) -> dict[Subtree, Floats]:
    found = {}
    for low, high in cover(micro_batch_count, begin, end):
        leaves = {(s - low, s - low + 1): leaf(s) for s in range(low, high)}
        total = LAYOUT.empty()
        for section in LAYOUT.sections:
            part = slice(section.begin, section.end)
            add = np.maximum if section.kind == "max" else np.add
            pieces = {node: value[part].copy() for node, value in leaves.items()}
            total[part] = combine(high - low, pieces, add)
        found[(low, high)] = total
    return found


def reduce_with(count: int, occupied: int, *, near: int = 0, nodes: int = 1, is_grid: bool = False) -> bytes:
    """Run two all-reduces, and check that all ranks hold the same bytes."""

    def act(rank: Rank, group: Group) -> bytes:
        ranges = tuple((member.begin, member.end) for member in rank.plan.members)
        begin, end = ranges[rank.rank]
        records = pack_records(
            MicroBatchRecord(micro_batch, 3 + micro_batch, 0.5, 2.0, b"", {})
            for micro_batch in range(begin, min(end, occupied))
        )
        header = Header(0, 0, 1, False, b"", records)
        zeros = aligned_zeros if group.memory is None else group.memory.floats
        place = find_groups(rank.plan, rank.rank)
        result = LAYOUT.empty()
        tree = create_all_reduce(rank.plan, group, place, LAYOUT, zeros)
        for _ in range(2):  # a peer's first message shows whether it uses shared memory
            mine = {}
            for node, flat in sums_of(occupied, begin, end).items():
                mine[node] = LAYOUT.empty(zeros)
                mine[node][:] = flat
            totals = tree.collect(header, occupied, mine)
            assert totals.weight == 2.0 * occupied
            tree.finish(totals, result)
        tree.gather_headers(header)  # all peers have read the shared buffers
        return result.tobytes()

    with members(count, near=near, nodes=nodes, is_grid=is_grid) as ranks:
        results = together(ranks, act)
    assert all(isinstance(item, bytes) for item in results), results
    assert len(set(results)) == 1
    found: bytes = results[0]
    return found


@pytest.mark.parametrize("occupied", [1, 3, 5])
def test_sum_is_independent_of_the_rank_count(occupied: int) -> None:
    assert len({reduce_with(count, occupied) for count in (1, 2, 3, 4, 5)}) == 1


@pytest.mark.parametrize("occupied", [1, 3, 5])
def test_sum_is_independent_of_the_transport(occupied: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.collectives.group.MIN_SHARED_BYTES", 1)
    assert {reduce_with(count, occupied, near=5) for count in (1, 2, 3, 4, 5)} == {reduce_with(2, occupied)}


@pytest.mark.parametrize("near", [0, 2, 4])
def test_sum_is_independent_of_the_chunk_size(near: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between nodes, summation overlaps the transfer of later chunks. Some ranks may also share memory."""
    whole = reduce_with(2, MICRO_BATCHES)
    monkeypatch.setattr("workers.collectives.group.MIN_SHARED_BYTES", 1)
    for piece in (1 << 18, 16, 5):
        monkeypatch.setattr("workers.collectives.tree.PIECE", piece)
        assert {reduce_with(count, MICRO_BATCHES, near=near, nodes=2) for count in (2, 3, 4)} == {whole}


@pytest.mark.parametrize("near", [0, 7])
def test_sum_is_independent_of_the_topology(near: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.collectives.group.MIN_SHARED_BYTES", 1)
    for occupied in (1, 5, MICRO_BATCHES):
        found = {reduce_with(count, occupied, near=near, is_grid=True) for count in (1, 2, 3, 4, 5, 7, 9)}
        assert found == {reduce_with(2, occupied)}


def test_peer_death_is_detected_immediately() -> None:
    """A peer that leaves is noticed at once."""

    def act(rank: Rank, group: Group) -> float:
        peers = [peer for peer in range(3) if peer != rank.rank]
        group.exchange(dict.fromkeys(peers, Outgoing(b"all are there")), dict.fromkeys(peers, ()))
        if rank.rank == 2:
            return 0.0
        began = time.monotonic()
        with pytest.raises(PeerLost) as caught:
            group.exchange({2: Outgoing(b"x")}, {2: ()})
        assert caught.value.rank == 2
        return time.monotonic() - began

    with members(3) as ranks:
        waits = together(ranks, act)
    assert all(isinstance(wait, float) and wait < 1.0 for wait in waits), waits


def test_abort_interrupts_a_waiting_exchange() -> None:
    def act(rank: Rank, group: Group) -> str:
        if rank.rank == 1:
            time.sleep(0.5)
            return "slept"
        threading.Timer(0.1, group._abort_signal.set, args=("a newer plan",)).start()
        with pytest.raises(StepAborted, match="a newer plan"):
            group.exchange({}, {1: ()})
        with pytest.raises(StepAborted, match="a newer plan"):
            group.poll()
        return "aborted"

    with members(2) as ranks:
        assert together(ranks, act) == ["aborted", "slept"]


def look(group: Group) -> bool:
    group.poll()
    return False


def test_poll_between_micro_batches_detects_a_close_behind_pending_data() -> None:
    def act(rank: Rank, group: Group) -> str:
        if rank.rank == 1:
            group.poll()
            group.exchange({0: Outgoing(b"last words")}, {})
            return "left"
        with pytest.raises(PeerLost, match=pattern("closed_connection")):
            eventually(lambda: look(group))
        assert group.exchange({}, {1: ()})[1].header == b"last words"
        return "seen"

    with members(2) as ranks:
        assert together(ranks, act) == ["seen", "left"]


def test_dead_member_ends_the_rendezvous_immediately() -> None:
    with members(3) as ranks:
        ranks[0].listener.socket.close()
        began = time.monotonic()
        results = together(ranks[1:], lambda rank, group: "formed")
    assert all(isinstance(item, PeerLost) for item in results), results
    assert time.monotonic() - began < LIMIT.total_seconds() / 2


def test_a_member_that_is_paused_while_it_connects_blames_no_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    dial = rendezvous._Rendezvous._dial

    def dial_and_pause(self: Any, peer: int) -> None:
        dial(self, peer)
        self.give_up_at[peer] -= rendezvous.CONNECT_TIMEOUT_SECONDS
        select.select([], [*self.dialled, *self.probes], [], LIMIT.total_seconds())  # the kernel connects meanwhile

    monkeypatch.setattr(rendezvous._Rendezvous, "_dial", dial_and_pause)
    with members(2) as ranks:
        assert together(ranks, lambda rank, group: group.size) == [2, 2]


def test_a_peer_that_accepts_no_connection_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rendezvous, "CONNECT_TIMEOUT_SECONDS", 0.05)
    with members(2) as ranks:
        server = ranks[0].listener.socket
        server.listen(0)
        with socket.create_connection(server.getsockname()):  # the kernel drops further requests
            select.select([server], [], [], LIMIT.total_seconds())
            with pytest.raises(PeerLost, match=pattern("heard_unreached")):
                form_group(ranks[1].plan, 1, ranks[1].listener, LIMIT)


def test_wakeup_interrupts_a_rendezvous_blocked_by_a_stopped_member() -> None:
    """The listener of a stopped process takes connections and never answers."""
    with members(3) as ranks:
        abort_signal = AbortSignal()
        threading.Timer(0.2, abort_signal.set, args=("a newer plan",)).start()
        with pytest.raises(StepAborted, match="a newer plan"):
            form_group(ranks[2].plan, 2, ranks[2].listener, LIMIT, abort_signal)


def test_aborting_member_ends_the_rendezvous_of_the_others() -> None:
    with members(3) as ranks:
        abort_signal = AbortSignal()
        threading.Timer(0.5, abort_signal.set, args=("a newer plan",)).start()
        waits: list[Any] = [None, None]

        def one(rank: Rank, mine: AbortSignal) -> None:
            try:
                form_group(rank.plan, rank.rank, rank.listener, LIMIT, mine)
            except (PeerLost, StepAborted) as error:
                waits[rank.rank] = error

        threads = [
            threading.Thread(target=one, args=(rank, abort_signal if rank.rank else AbortSignal()))
            for rank in ranks[:2]
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(LIMIT.total_seconds() / 2)
        assert [type(error) for error in waits] == [PeerLost, StepAborted], waits


@pytest.mark.parametrize("change", [{"secret": "cd" * 32}, {"generation": 2}, {"job": "other"}])
@pytest.mark.slow
def test_unauthenticated_peer_is_rejected(change: dict[str, Any]) -> None:
    """A peer with a different secret, generation or job forms no group and exchanges no data."""
    with members(2) as ranks:
        ranks[1].plan = msgspec.structs.replace(ranks[1].plan, **change)
        waits = timedelta(seconds=1)
        results: list[Any] = [None, None]

        def one(rank: Rank) -> None:
            with pytest.raises(PeerLost):
                form_group(rank.plan, rank.rank, rank.listener, waits)
            results[rank.rank] = "refused"

        threads = [threading.Thread(target=one, args=(rank,)) for rank in ranks]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(20)
        assert results == ["refused", "refused"]


def test_garbage_connections_do_not_disturb_the_rendezvous() -> None:
    with members(2) as ranks:
        host, _, port = ranks[0].listener.address.partition(":")
        with socket.create_connection((host, int(port))) as noise:
            noise.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert together(ranks, lambda rank, group: group.size) == [2, 2]


def test_mismatched_sizes_are_refused() -> None:
    def act(rank: Rank, group: Group) -> str:
        other = 1 - rank.rank
        buffer = bytearray(8 if rank.rank == 0 else 4)
        try:
            group.exchange({other: Outgoing(b"h", [memoryview(b"12345678")])}, {other: [memoryview(buffer)]})
        except PeerLost:
            return "refused"
        # The rank with the correct sizes sees the other's connection close.
        with pytest.raises(PeerLost):
            group.exchange({other: Outgoing(b"h")}, {other: ()})
        return "refused"

    with members(2) as ranks:
        assert together(ranks, act) == ["refused", "refused"]
