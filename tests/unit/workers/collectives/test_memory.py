"""Shared memory is zero-copy, read-only for peers, and invalid once its owner has left."""

import mmap
import multiprocessing
import os
import threading
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np
import pytest

from tests.support.messages import pattern
from tests.unit.workers.collectives.test_collectives import Rank, members, together
from workers.collectives.buffers import as_bytes
from workers.collectives.group import MIN_SHARED_BYTES, Group, Outgoing
from workers.collectives.memory import (
    LOCATOR,
    NO_LOCATOR,
    PAGE,
    PeerMemory,
    SharedMemory,
    discard_pages,
    map_peer_memory,
)
from workers.common.errors import PeerLost, WireError
from workers.numerics.flat_buffer import Floats


@pytest.fixture
def memory() -> Iterator[SharedMemory]:
    made = SharedMemory()
    yield made
    made.close()


def lent(memory: SharedMemory, values: Floats) -> bytes:
    loan = memory.loan(as_bytes(values))
    assert loan is not None
    return loan


def _reader(place: bytes, loan: bytes, end: Connection) -> None:
    borrowed = PeerMemory(place)
    view = np.frombuffer(borrowed.view(loan), np.float32)
    end.send(float(view.sum()))
    end.recv()
    end.send((float(view.sum()), borrowed.is_valid(7)))


@pytest.mark.slow
def test_peer_process_sees_the_writes_of_the_owner(memory: SharedMemory) -> None:
    values = memory.floats(1000)
    values[:] = 2
    memory.set_generation(7)
    ours, theirs = multiprocessing.Pipe()
    context = multiprocessing.get_context("spawn")
    reader = context.Process(target=_reader, args=(memory.place, lent(memory, values[10:20]), theirs))
    reader.start()
    assert ours.recv() == 20.0
    values[10:20] = 3
    memory.set_generation(8)
    ours.send("look again")
    assert ours.recv() == (30.0, False)
    reader.join()


def test_vectors_are_aligned_and_zeroed(memory: SharedMemory) -> None:
    for size in (1, 17, 100_000):
        values = memory.floats(size)
        assert (values.ctypes.data % 64, bool(values.any()), values.size) == (0, False, size)


def test_peers_cannot_write(memory: SharedMemory) -> None:
    values = memory.floats(10)
    view = np.frombuffer(PeerMemory(memory.place).view(lent(memory, values)), np.float32)
    assert not view.flags.writeable
    number = LOCATOR.unpack(memory.place)[2]
    opened = os.open(f"/proc/{os.getpid()}/fd/{number}", os.O_RDWR)
    with pytest.raises(PermissionError):
        mmap.mmap(opened, PAGE)
    os.close(opened)


def test_private_memory_is_not_shared(memory: SharedMemory) -> None:
    assert memory.loan(as_bytes(np.zeros(10, np.float32))) is None


def test_out_of_bounds_reference_is_refused(memory: SharedMemory) -> None:
    values = memory.floats(10)
    loan = bytearray(lent(memory, values))
    loan[-8:] = (1 << 20).to_bytes(8, "big")
    with pytest.raises(WireError, match="exceeds the segment size"):
        PeerMemory(memory.place).view(bytes(loan))


def test_invisible_segment_is_not_mapped(memory: SharedMemory) -> None:
    node, process, number, nonce = LOCATOR.unpack(memory.place)
    assert map_peer_memory(memory.place) is not None
    assert map_peer_memory(NO_LOCATOR) is None, "it has none"
    assert map_peer_memory(LOCATOR.pack(b"x" * 16, process, number, nonce)) is None, "another node"
    assert map_peer_memory(LOCATOR.pack(node, process, number, b"x" * 16)) is None, "another process of that number"
    assert map_peer_memory(LOCATOR.pack(node, process, 9999, nonce)) is None, "closed"


def test_large_buffer_is_read_in_place_and_small_one_is_sent() -> None:
    def act(rank: Rank, group: Group) -> tuple[bool, bool]:
        assert group.memory is not None
        peer = 1 - rank.rank
        size = MIN_SHARED_BYTES // 4
        mine = group.memory.floats(size)
        box = np.zeros(size, np.float32)
        group.exchange({peer: Outgoing(b"here")}, {peer: ()})
        mine[:] = rank.rank + 1
        came = group.exchange({peer: Outgoing(b"large", [as_bytes(mine)])}, {peer: [as_bytes(box)]})
        assert np.all(np.frombuffer(came[peer].buffers[0], np.float32) == peer + 1)
        is_lent = not box.any()
        group.confirm()
        group.exchange({peer: Outgoing(b"small", [as_bytes(mine[:8])])}, {peer: [as_bytes(box[:8])]})
        return is_lent, bool(np.all(box[:8] == peer + 1))

    with members(2, near=2) as ranks:
        assert together(ranks, act) == [(True, True), (True, True)]


def test_stale_read_is_discarded() -> None:
    """A rank that was stopped during an all-reduce resumes after the buffer has been reused for another step."""
    has_mapped = threading.Barrier(2)
    has_left = threading.Event()

    def act(rank: Rank, group: Group) -> str:
        assert group.memory is not None
        peer = 1 - rank.rank
        size = MIN_SHARED_BYTES // 4
        mine = group.memory.floats(size)
        box = np.zeros(size, np.float32)
        group.exchange({peer: Outgoing(b"here")}, {peer: ()})
        came = group.exchange({peer: Outgoing(b"part", [as_bytes(mine)])}, {peer: [as_bytes(box)]})
        has_mapped.wait(10)  # the owner's memory is freed when it returns
        if rank.rank == 1:
            group.close()
            mine[:] = 9
            has_left.set()
            return "left"
        assert has_left.wait(10)
        assert np.all(np.frombuffer(came[peer].buffers[0], np.float32) == 9), "it is the owner's own memory"
        with pytest.raises(PeerLost, match=pattern("left_reading")):
            group.confirm()
        return "not believed"

    with members(2, near=2) as ranks:
        assert together(ranks, act) == ["not believed", "left"]


def segment_inodes():
    """Return the segments that this process has open or mapped."""
    maps = Path("/proc/self/maps").read_text().splitlines()
    with os.scandir("/proc/self/fd") as entries:
        opened = {entry.stat().st_ino for entry in entries if "memfd:muster" in os.readlink(entry)}
    return opened | {int(line.split()[4]) for line in maps if "memfd:muster" in line}


def test_a_segment_is_freed_with_its_last_view(memory):
    peer = PeerMemory(memory.place)
    before = segment_inodes()
    view = memory.floats(1000)[10:20]
    loan = lent(memory, view)
    peer.view(loan)
    assert len(segment_inodes() - before) == 1
    del view
    peer.release()
    assert not segment_inodes() - before
    successor = memory.floats(1000)  # reuses the descriptor, and usually the address
    successor[:] = 4
    assert np.frombuffer(peer.view(lent(memory, successor)), np.float32)[0] == 4
    with pytest.raises((WireError, OSError)):
        peer.view(loan)


def test_discarding_pages_frees_the_segment_and_keeps_views_usable(memory):
    before = segment_inodes()
    values = memory.floats(10_000)
    view = values[5000:]
    old = segment_inodes() - before
    values[:] = 1
    discard_pages(values)
    assert not old & segment_inodes()
    view[0] = 2
    assert np.frombuffer(PeerMemory(memory.place).view(lent(memory, values)), np.float32).sum() == 2


def test_discarding_private_pages_spares_adjacent_memory():
    values = np.ones(100_000, np.float32)
    discard_pages(values[7:-7])
    assert (values[:7].all(), values[-7:].all(), values[50_000]) == (True, True, 0)
