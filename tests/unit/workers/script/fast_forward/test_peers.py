"""The all-gather of an own loop, with a thread for each rank."""

import os
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

from workers.common.storage.folder import FolderStorage
from workers.common.wire.protocol import Member, Plan
from workers.script.agreement import agree_on_reason
from workers.script.fast_forward import peers as subject
from workers.script.fast_forward.peers import FANOUT, Peers, PeersLost, find_neighbors

WAIT_SECONDS = 20
"""Less than the timeout of an all-gather, so that a rank which only times out fails a test."""


class Ranks:
    """The ranks of one generation."""

    def __init__(self, folder, pool):
        self.storage = FolderStorage(folder)
        self.pool = pool
        self.device_waits = []
        self.wait_for_device = self.device_waits.append
        self.created = []

    def create(self, rank, count, host="127.0.0.1", secret="ab"):
        plan = Plan("j", 3, 1, tuple(Member(n, n, f"{host}:0", 0, 0) for n in range(count)), secret, None)
        attempt = SimpleNamespace(work=SimpleNamespace(job="j"), plan=plan, rank=rank, storage=self.storage)
        self.created.append(Peers(attempt, lambda: self.wait_for_device(rank)))
        return self.created[-1]

    def create_all(self, count, host="127.0.0.1"):
        return [self.create(rank, count, host) for rank in range(count)]

    def start(self, peers, size=1, **options):
        return [self.pool.submit(each.gather, np.full(size, n), **options) for n, each in enumerate(peers)]


@pytest.fixture
def ranks(tmp_path):
    with ThreadPoolExecutor(32) as pool:
        ranks = Ranks(tmp_path, pool)
        yield ranks
        for each in ranks.created:
            each.close()


def finish(calls):
    return [call.result(WAIT_SECONDS).tolist() for call in calls]


def are_lost(calls):
    return all(isinstance(call.exception(WAIT_SECONDS), PeersLost) for call in calls)


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize(("count", "host"), [(1, "127.0.0.1"), (2, "::1"), (20, "127.0.0.1")])
def test_all_ranks_get_all_rows(ranks, count, host):
    if host == "::1" and not has_ipv6():
        pytest.skip("the loopback interface has no IPv6 address")
    peers = ranks.create_all(count, host)
    for shape in [(), (0, 2), (2, 3), (1 << 22) // count**2]:  # with two ranks, it exceeds the buffers
        expected = np.stack([np.full(shape, rank, np.float32) for rank in range(count)])
        for call in ranks.start(peers, shape):
            np.testing.assert_array_equal(call.result(WAIT_SECONDS), expected, strict=True)

    def agree_and_close(rank):
        reason = agree_on_reason("last" if rank == count - 1 else "", peers[rank].gather)
        peers[rank].close()
        return reason

    assert set(ranks.pool.map(agree_and_close, range(count))) == {"last"}


def test_the_tree_of_1024_ranks_is_shallow_and_has_few_connections_per_rank():
    depths = {0: 0}
    for rank in range(1024):
        _, subtree, children = find_neighbors(rank, 1024)
        assert len(children) <= FANOUT
        assert [rank, *(each for child in children for each in child)] == list(subtree)
        for child in children:
            assert find_neighbors(child.start, 1024)[:2] == (rank, child)
            depths[child.start] = depths[rank] + 1
    assert (len(depths), max(depths.values())) == (1024, 4)


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("ended", [0, 1, 2], ids=["root", "inner", "leaf"])
def test_a_rank_that_ends_releases_all_others(ranks, ended, is_connected):
    peers = ranks.create_all(12)
    if is_connected:
        finish(ranks.start(peers))
    calls = ranks.start(peers[:ended] + peers[ended + 1 :], patient=True)
    peers[ended].close()
    assert are_lost(calls)
    assert are_lost(ranks.start(peers))
    for each in peers:
        each.reconnect()
    assert are_lost(ranks.start(peers, patient=True))


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("late", [0, 1])
def test_a_late_rank_learns_that_the_other_has_given_up_and_both_reconnect(ranks, monkeypatch, late, is_connected):
    peers = ranks.create_all(2)
    if is_connected:
        finish(ranks.start(peers))
    monkeypatch.setattr(subject, "LATE_SECONDS", 0.01)
    monkeypatch.setattr(subject, "TIMEOUT_SECONDS", 0.1)
    with pytest.raises(PeersLost, match=rf"rank {late}.* 0\.1 s"):
        peers[1 - late].gather(np.zeros(1))
    assert are_lost(ranks.start([peers[late]], patient=True))
    for each in peers:
        each.reconnect()
    assert finish(ranks.start(peers, patient=True)) == [[[0], [1]]] * 2


def test_only_a_late_peer_causes_a_wait_for_the_device_which_the_timeout_excludes(ranks, monkeypatch):
    monkeypatch.setattr(subject, "LATE_SECONDS", WAIT_SECONDS)
    peers = ranks.create_all(2)
    finish(ranks.start(peers))
    assert not ranks.device_waits
    monkeypatch.setattr(subject, "LATE_SECONDS", 0.01)
    monkeypatch.setattr(subject, "TIMEOUT_SECONDS", 1.0)
    is_idle = threading.Event()

    def wait_for_device(rank):
        if rank == 0:
            time.sleep(1.1)
            is_idle.set()

    ranks.wait_for_device = wait_for_device
    calls = ranks.start(peers[:1])
    assert is_idle.wait(WAIT_SECONDS)
    time.sleep(0.15)  # rank 0 polls again
    assert peers[1].gather(np.ones(1), patient=True).tolist() == finish(calls)[0] == [[0], [1]]


def test_a_patient_rank_outwaits_the_timeout_and_leaves_the_device_alone(ranks, monkeypatch):
    monkeypatch.setattr(subject, "LATE_SECONDS", 0.01)
    monkeypatch.setattr(subject, "TIMEOUT_SECONDS", 0.01)
    peers = ranks.create_all(2)
    calls = ranks.start(peers[:1], patient=True)
    time.sleep(0.3)
    assert finish(calls + ranks.start(peers[1:], patient=True)) == [[[0], [0]]] * 2
    assert not ranks.device_waits


def test_arrays_of_different_sizes_are_not_mixed(ranks):
    first, second = ranks.create_all(2)
    assert are_lost(ranks.start([first], 2) + ranks.start([second], 3))


def test_a_rank_with_another_secret_is_refused_and_disturbs_no_member(ranks):
    calls = ranks.start([ranks.create(0, 2)])
    stranger = ranks.create(1, 2, secret="cd")
    stranger._publish_closed = lambda number: None  # it must not close for rank 1
    with pytest.raises(PeersLost, match="wrong secret"):
        stranger.gather(np.full(1, 9))
    assert ranks.create(1, 2).gather(np.ones(1)).tolist() == finish(calls)[0] == [[0], [1]]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_neither_closes_a_connection_nor_keeps_it_open(ranks):
    peers = ranks.create_all(2)
    finish(ranks.start(peers))
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            peers[0].close()
            os.write(writer, b"!")
            signal.pause()
        finally:
            os._exit(0)
    try:
        os.read(reader, 1)
        assert finish(ranks.start(peers)) == [[[0], [1]]] * 2
        peers[1]._links[0].close()  # as the kernel does for a killed rank
        assert are_lost(ranks.start(peers[:1], patient=True))
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        os.close(reader)
        os.close(writer)
