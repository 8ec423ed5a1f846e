"""An all-gather among the ranks of an own loop that uses neither the script's process group nor the device.

The ranks of an own loop may make different numbers of steps, so an extra all-reduce could pair with one of the
script's. They form a tree of authenticated TCP connections instead, and find their parents through the storage. A rank
that gives up closes its connections, and each neighbor does the same when it notices.
"""

import contextlib
import errno
import math
import os
import select
import socket
import time
import weakref
from collections.abc import Callable, Mapping

import numpy as np

from workers.collectives.group import FRAME, MAGIC, PendingReceive, PendingSend
from workers.collectives.links import (
    Handshake,
    family_of,
    keep_alive,
    listen,
    run_client_handshake,
    run_server_handshake,
)
from workers.collectives.memory import NO_LOCATOR
from workers.common.errors import PeerLost, StorageError, WireError, WorkerError
from workers.common.messages.reason import Reason
from workers.common.storage.retrying import poll_intervals
from workers.numerics.sampling import split_evenly
from workers.numerics.state import Array
from workers.script.attempt import Attempt
from workers.script.rank_environment import list_nodes
from workers.script.snapshots import resume_folder

FANOUT = 8
"""The most children of a rank. Each receives the whole result, and 1,024 ranks need four levels below the root."""
LATE_SECONDS = 1.0
TIMEOUT_SECONDS = 30.0
POLL_SECONDS = 0.05
CLOSED = b"closed"
"""Replaces the address of a rank that no longer accepts or opens connections."""
Transfer = PendingSend | PendingReceive


class PeersLost(WorkerError):
    """A peer has ended, given up, or not arrived in time."""


def find_neighbors(rank: int, ranks: int) -> tuple[int | None, range, list[range]]:
    """Return a rank's parent, its subtree and its children's subtrees. A subtree is a range led by its root."""
    parent = None
    subtree = range(ranks)
    while True:
        below = subtree[1:]
        parts = split_evenly(len(below), min(FANOUT, len(below))) if below else ()
        children = [below[begin:end] for begin, end in parts]
        if subtree.start == rank:
            return parent, subtree, children
        parent = subtree.start
        subtree = next(child for child in children if rank in child)


class _Deadline:
    """The time limit of one all-gather. It starts once the device is idle, because the host may be far ahead of it."""

    def __init__(self, wait_for_device: Callable[[], None], *, is_unlimited: bool) -> None:
        self._wait_for_device = wait_for_device
        self._due = math.inf if is_unlimited else time.monotonic() + LATE_SECONDS
        self._is_late = False

    def check(self, awaited: int) -> None:
        """Raise PeerLost if the time is up."""
        if time.monotonic() < self._due:
            return
        if self._is_late:
            raise PeerLost(awaited, Reason.of("peer_late", seconds=f"{TIMEOUT_SECONDS:g}"))
        self._is_late = True
        self._wait_for_device()
        self._due = time.monotonic() + TIMEOUT_SECONDS


class Peers:
    """One rank's connections to its neighbors in the tree. The first all-gather opens them."""

    def __init__(self, attempt: Attempt, wait_for_device: Callable[[], None], tree: str = "steps") -> None:
        self._attempt = attempt
        self._folder = f"{resume_folder(attempt.work.job)}/peers/{tree}"
        self._wait_for_device = wait_for_device
        self._ranks = len(attempt.plan.members)
        self._parent, self._subtree, children = find_neighbors(attempt.rank, self._ranks)
        self._children = {child.start: child for child in children}
        self._links: dict[int, socket.socket] = {}
        self._sockets: list[socket.socket] = []
        """The links, the listener, and the connections that are not authenticated yet."""
        self._sequence = 0
        self._round = 0
        """The number of reconnections."""
        self._is_closed = False
        self._is_connected = self._ranks == 1
        self._lost: Reason | None = None
        _INSTANCES.add(self)

    def gather(self, values: Array, *, patient: bool = False) -> Array:
        """All-gather an array as float32, stacked in rank order.

        If `patient`, wait for late peers without a limit, and never for the device. After MindSpore's exit handlers, a
        wait for an NPU would crash the process.

        Raises PeersLost, as does every call until `reconnect`. A peer that was about to complete this call raises in
        its next one.
        """
        if self._lost is not None:
            raise PeersLost(self._lost)
        rows = np.empty((self._ranks, *values.shape), np.float32)
        rows[self._attempt.rank] = values
        deadline = _Deadline(self._wait_for_device, is_unlimited=patient)
        try:
            if not self._is_connected:
                self._connect(deadline)
            self._exchange(rows, deadline)
        except (PeerLost, StorageError, OSError) as error:
            reason = Reason.from_error(error)
            self._give_up(reason)
            raise PeersLost(reason) from error
        except BaseException:  # a message may be half sent
            self.close()
            raise
        return rows

    def close(self) -> None:
        """Close the connections for good, so that no peer waits for this rank."""
        self._give_up(self._describe_closed())
        if not self._is_closed and self._ranks > 1:
            self._publish_closed(self._round + 1)  # the neighbors may reconnect
        self._is_closed = True

    def reconnect(self) -> None:
        """After PeersLost, let the next all-gather open new connections. It succeeds only if all ranks do so."""
        if self._lost is not None and not self._is_closed:
            self._round += 1
            self._links = {}
            self._sockets = []
            self._sequence = 0
            self._is_connected = False
            self._lost = None

    def _describe_closed(self) -> Reason:
        return Reason.of("of_rank", rank=self._attempt.rank, why=Reason.of("closed_connection"))

    def _give_up(self, reason: Reason) -> None:
        if self._lost is not None:
            return
        self._lost = reason
        for sock in self._sockets:
            with contextlib.suppress(OSError):  # it is not connected
                sock.shutdown(socket.SHUT_RDWR)  # native code may have forked a process that shares it
            sock.close()
        if not self._is_connected:
            self._publish_closed(self._round)

    def _publish_closed(self, number: int) -> None:
        with contextlib.suppress(StorageError):  # the neighbors time out instead
            self._attempt.storage.put(self._key(self._attempt.rank, number), CLOSED)

    def _detach(self) -> None:
        """Close a forked child's copies of the sockets, which would hide the rank's exit from its peers."""
        self._lost = self._lost or self._describe_closed()
        self._is_closed = True
        for sock in self._sockets:
            sock.close()

    def _key(self, rank: int, number: int) -> str:
        return f"{self._folder}/{self._attempt.plan.generation}-{number}-{rank}"

    def _connect(self, deadline: _Deadline) -> None:
        attempt = self._attempt
        listener = listen(list_nodes(attempt.plan)[attempt.rank]) if self._children else None
        if listener is not None:
            self._sockets.append(listener.socket)
            attempt.storage.put(self._key(attempt.rank, self._round), listener.address.encode())
        if self._parent is not None:
            self._dial(self._parent, deadline)
        if listener is not None:
            self._accept_children(listener.socket, deadline)
        for sock in set(self._sockets) - set(self._links.values()):
            sock.close()
        for sock in self._links.values():
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            keep_alive(sock)
        self._is_connected = True

    def _read_address(self, rank: int) -> bytes | None:
        """Return the address that a rank has published, if any. Raise PeerLost if the rank has closed."""
        address = self._attempt.storage.read(self._key(rank, self._round))
        if address == CLOSED:
            raise PeerLost(rank, Reason.of("closed_connection"))
        return address

    def _dial(self, parent: int, deadline: _Deadline) -> None:
        attempt = self._attempt
        intervals = poll_intervals(attempt.storage, POLL_SECONDS)
        while (address := self._read_address(parent)) is None:
            deadline.check(parent)
            time.sleep(next(intervals))
        host, port = address.decode().rsplit(":", 1)
        sock = socket.socket(family_of(host))
        self._sockets.append(sock)
        sock.setblocking(False)
        handshake = Handshake(sock, run_client_handshake(attempt.plan, attempt.rank, parent, NO_LOCATOR))
        try:
            if (code := sock.connect_ex((host, int(port)))) not in (0, errno.EINPROGRESS):
                raise OSError(code, os.strerror(code))
            while handshake.advance() is None:
                self._wait({sock: _get_interest(handshake)}, parent, deadline)
        except (OSError, WireError) as error:
            raise PeerLost(parent, str(error)) from error
        self._links[parent] = sock

    def _accept_children(self, listener: socket.socket, deadline: _Deadline) -> None:
        attempt = self._attempt
        intervals = poll_intervals(attempt.storage, POLL_SECONDS)
        read_at = 0.0
        handshakes: list[Handshake] = []
        while missing := self._children.keys() - self._links.keys():
            if time.monotonic() >= read_at:
                self._read_address(min(missing))
                read_at = time.monotonic() + next(intervals)
            interests = {each.socket: _get_interest(each) for each in handshakes}
            self._wait(interests | {listener: select.POLLIN}, min(missing), deadline)
            with contextlib.suppress(BlockingIOError, ConnectionError):
                sock, _ = listener.accept()
                self._sockets.append(sock)
                sock.setblocking(False)
                handshakes.append(Handshake(sock, run_server_handshake(attempt.plan, attempt.rank, NO_LOCATOR)))
            handshakes = [each for each in handshakes if not self._admit(each)]

    def _admit(self, handshake: Handshake) -> bool:
        """Advance the handshake of an incoming connection, and return whether it has ended."""
        try:
            peer = handshake.advance()
        except (OSError, WireError):  # the caller is not a member of this generation
            handshake.socket.close()
            return True
        if peer is not None:
            self._links[peer[0]] = handshake.socket
        return peer is not None

    def _exchange(self, rows: Array, deadline: _Deadline) -> None:
        """Collect the rows at the root, and pass all of them back down."""
        self._sequence += 1
        number = self._attempt.plan.generation, self._sequence

        def view(ranks: range) -> memoryview:
            return rows[ranks.start : ranks.stop].reshape(-1).view(np.uint8).data

        def send(ranks: range) -> Transfer:
            return PendingSend([FRAME.pack(MAGIC, *number, 0, len(view(ranks)), 0), view(ranks)])

        def receive(ranks: range) -> Transfer:
            return PendingReceive(number, [view(ranks)], None)

        everyone = range(self._ranks)
        self._complete({child: receive(subtree) for child, subtree in self._children.items()}, deadline)
        self._wait({}, None, deadline)  # a child may have sent its rows and then given up
        if self._parent is not None:
            self._complete({self._parent: send(self._subtree)}, deadline)
            self._complete({self._parent: receive(everyone)}, deadline)
        self._complete({child: send(everyone) for child in self._children}, deadline, is_last=True)

    def _complete(self, transfers: dict[int, Transfer], deadline: _Deadline, *, is_last: bool = False) -> None:
        """Complete one transfer per peer. A peer may close its connection after the last transfer of an all-gather."""
        while True:
            for peer, transfer in list(transfers.items()):
                try:
                    if transfer.advance(self._links[peer]):
                        del transfers[peer]
                except (OSError, WireError) as error:
                    raise PeerLost(peer, str(error)) from error
            if not transfers:
                return
            interests = {self._links[peer]: transfer.interest for peer, transfer in transfers.items()}
            self._wait(interests, min(transfers), deadline, watches_others=not is_last)

    def _wait(
        self,
        interests: Mapping[socket.socket, int],
        awaited: int | None,
        deadline: _Deadline,
        *,
        watches_others: bool = True,
    ) -> None:
        """Wait briefly for the sockets, unless no peer is awaited. Raise PeerLost if another link has closed."""
        others = {sock.fileno(): peer for peer, sock in self._links.items() if watches_others and sock not in interests}
        poller = select.poll()
        for descriptor in others:
            poller.register(descriptor, select.POLLRDHUP)
        for sock, interest in interests.items():
            poller.register(sock, interest)
        events = poller.poll(0 if awaited is None else 1000 * POLL_SECONDS)
        for descriptor, _ in events:
            if descriptor in others:
                raise PeerLost(others[descriptor], Reason.of("closed_connection"))
        if awaited is not None and not events:
            deadline.check(awaited)


def _get_interest(handshake: Handshake) -> int:
    return select.POLLOUT if handshake.wants_to_send else select.POLLIN


def _detach_all() -> None:
    for peers in _INSTANCES:
        peers._detach()  # noqa: SLF001 - only a fork may call it


_INSTANCES = weakref.WeakSet[Peers]()
os.register_at_fork(after_in_child=_detach_all)
