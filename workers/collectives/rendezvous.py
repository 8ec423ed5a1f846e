"""Rendezvous: connects each member of a generation to its peers.

The higher rank of each pair opens the connection. Meanwhile the lower rank opens a probe connection to detect a dead
peer, which would never connect. One non-blocking loop serves all sockets, so a stopped peer delays no other connection
and a newer plan aborts the rendezvous immediately. Authentication is in links.py.
"""

import errno
import resource
import selectors
import socket
import time
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from workers.collectives.group import Group
from workers.collectives.links import (
    AbortSignal,
    Handshake,
    Listener,
    family_of,
    keep_alive,
    run_client_handshake,
    run_server_handshake,
)
from workers.collectives.memory import NO_LOCATOR, map_peer_memory
from workers.common.errors import PeerLost, StepAborted, UnfitNode, WireError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Plan
from workers.numerics.grid import peers_of

CONNECT_TIMEOUT_SECONDS = 5.0
"""A peer that does not accept a connection within this time is unreachable."""
REDIAL_SECONDS = 0.02
"""Retry delay after a peer closes the connection. The peer may not have received the plan yet."""
PROBE_AFTER_SECONDS = 0.1
"""Time that the lower rank waits for a connection before it probes the peer."""
SOCKET_BUFFER_BYTES = 4 << 20
DEFAULT_LIMIT = 1024
"""The usual soft limit, which stays available to the program, its data and its checkpoints."""
MIN_SPARE = 128
"""The descriptors that a rank needs besides its connections."""
PER_PEER = 4
"""A connection and a liveness probe, in the process group and in HCCL's side channel."""


def form_group(
    plan: Plan, rank: int, listener: Listener, limit: timedelta, abort_signal: AbortSignal | None = None
) -> Group:
    """Connect a member to its peers and return the process group, which takes ownership of `abort_signal`.

    Raises PeerLost if a member is dead or times out, and StepAborted if `abort_signal` is signalled.
    """
    rendezvous = _Rendezvous(plan, rank, listener, abort_signal or AbortSignal(), peers_of(plan, rank))
    try:
        reserve_descriptors(len(rendezvous.peers))
        rendezvous.run(time.monotonic() + limit.total_seconds())
    except BaseException:
        for link in rendezvous.links.values():
            link.close()
        rendezvous.abort_signal.close()
        raise
    finally:
        rendezvous.selector.close()
        for unverified in (*rendezvous.handshakes, *rendezvous.probes):
            unverified.close()
    near = {peer: memory for peer, place in rendezvous.places.items() if (memory := map_peer_memory(place)) is not None}
    return Group(plan, rank, rendezvous.links, near, listener.memory, rendezvous.abort_signal)


@dataclass(slots=True)
class _Rendezvous:
    plan: Plan
    rank: int
    listener: Listener
    abort_signal: AbortSignal
    peers: frozenset[int]
    selector: selectors.BaseSelector = field(default_factory=selectors.DefaultSelector)
    links: dict[int, socket.socket] = field(default_factory=dict)
    places: dict[int, bytes] = field(default_factory=dict)
    handshakes: dict[socket.socket, Handshake | None] = field(default_factory=dict)
    """Handshakes in progress. None while the socket is still connecting."""
    dialled: dict[socket.socket, int] = field(default_factory=dict)
    """The peer of each outgoing connection."""
    give_up_at: dict[int, float] = field(default_factory=dict)
    """Time at which each peer that was dialled, and has not been reached yet, counts as unreachable."""
    retry_at: dict[int, float] = field(default_factory=dict)
    """Time of the next connection attempt or probe, by peer."""
    probes: dict[socket.socket, int] = field(default_factory=dict)
    """Liveness probes: idle connections that close when the peer exits."""

    def run(self, deadline: float) -> None:
        """Wait for connections until every peer is linked."""
        self.selector.register(self.listener.socket, selectors.EVENT_READ)
        self.selector.register(self.abort_signal.reader, selectors.EVENT_READ)
        probe_at = time.monotonic() + PROBE_AFTER_SECONDS
        self.retry_at = {peer: 0.0 if peer < self.rank else probe_at for peer in sorted(self.peers)}
        while len(self.links) < len(self.peers):
            now = time.monotonic()
            if now > deadline:
                raise PeerLost(min(self.peers - self.links.keys()), Reason.of("not_connected"))
            for peer in [peer for peer, when in self.retry_at.items() if when <= now]:
                del self.retry_at[peer]
                if peer not in self.links:
                    self._dial(peer)
            due = min([deadline, *self.retry_at.values(), *self.give_up_at.values()])
            polled_at = time.monotonic()
            for key, _ in self.selector.select(max(0.0, due - polled_at)):
                self._serve(key.fileobj)
            self._refuse_unreached(polled_at)

    def _refuse_unreached(self, polled_at: float) -> None:
        """Raise PeerLost for a timeout that had expired before the last poll, so that a pause here blames no peer."""
        for peer, when in self.give_up_at.items():
            if when <= polled_at:
                why = Reason.of("heard_unreached", seconds=f"{CONNECT_TIMEOUT_SECONDS:g}")
                raise PeerLost(peer, why, is_cut=True)

    def _serve(self, ready: Any) -> None:
        if ready is self.abort_signal.reader:
            raise StepAborted(self.abort_signal.why or "the rendezvous was aborted")
        if ready is self.listener.socket:
            self._accept()
        elif ready in self.probes:
            self._check_probe(ready)
        elif ready in self.handshakes:
            self._advance_handshake(ready)
        else:
            self._watch(ready)

    def _dial(self, peer: int) -> None:
        host, port = self.plan.members[peer].address.rsplit(":", 1)
        sock = socket.socket(family_of(host))
        sock.setblocking(False)
        self.give_up_at.setdefault(peer, time.monotonic() + CONNECT_TIMEOUT_SECONDS)
        code = sock.connect_ex((host, int(port)))
        if code not in (0, errno.EINPROGRESS):
            sock.close()
            self._try_later(peer, code)
            return
        if peer > self.rank:
            self.probes[sock] = peer
        else:
            self.handshakes[sock] = None
            self.dialled[sock] = peer
        self.selector.register(sock, selectors.EVENT_WRITE)

    def _check_probe(self, sock: socket.socket) -> None:
        """Keep a probe connection open, and schedule another probe when it closes."""
        peer = self.probes[sock]
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code == 0 and self.selector.get_key(sock).events == selectors.EVENT_WRITE:
            self.give_up_at.pop(peer, None)
            self.selector.modify(sock, selectors.EVENT_READ)
            return
        del self.probes[sock]
        self._drop_socket(sock)
        if peer not in self.links:
            self._try_later(peer, code)

    def _try_later(self, peer: int, code: int | None) -> None:
        """Schedule a retry. Raise PeerLost if the connection was refused."""
        if code == errno.ECONNREFUSED:  # a live member always listens
            raise PeerLost(peer, Reason.of("heard_nobody", address=self.plan.members[peer].address), is_cut=True)
        self.retry_at[peer] = time.monotonic() + REDIAL_SECONDS

    def _accept(self) -> None:
        try:
            sock, _ = self.listener.socket.accept()
        except OSError:
            return  # the caller has closed the connection already
        sock.setblocking(False)
        self.handshakes[sock] = Handshake(sock, run_server_handshake(self.plan, self.rank, self.place))
        self.selector.register(sock, selectors.EVENT_READ)

    def _advance_handshake(self, sock: socket.socket) -> None:
        try:
            handshake = self.handshakes[sock]
            if handshake is None:
                if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise OSError(code, errno.errorcode.get(code, "?"))
                # The peer is alive, so the connect timeout no longer applies. It may have to finish a step first.
                self.give_up_at.pop(self.dialled[sock], None)
                calls = run_client_handshake(self.plan, self.rank, self.dialled[sock], self.place)
                handshake = Handshake(sock, calls)
                self.handshakes[sock] = handshake
            authenticated = handshake.advance()
            if authenticated is not None:
                self._link(sock, *authenticated)
            else:
                events = selectors.EVENT_WRITE if handshake.wants_to_send else selectors.EVENT_READ
                self.selector.modify(sock, events)
        except (OSError, WireError) as error:
            del self.handshakes[sock]
            self._drop_socket(sock)
            if sock in self.dialled:  # otherwise the client is not a member of this generation
                self._try_later(self.dialled.pop(sock), getattr(error, "errno", None))

    @property
    def place(self) -> bytes:
        """The locator of this rank's shared memory."""
        return self.listener.memory.place if self.listener.memory is not None else NO_LOCATOR

    def _link(self, sock: socket.socket, peer: int, place: bytes) -> None:
        if peer not in self.peers:
            raise WireError(f"an authenticated peer sent the unexpected rank {peer}")
        del self.handshakes[sock]
        self.dialled.pop(sock, None)
        self.give_up_at.pop(peer, None)
        before = self.links.get(peer)
        if before is not None:
            # The authenticated peer has abandoned its earlier connection.
            self._drop_socket(before)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        keep_alive(sock)
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
        self.links[peer] = sock
        self.places[peer] = place
        self.selector.modify(sock, selectors.EVENT_READ)

    def _watch(self, sock: socket.socket) -> None:
        """Raise PeerLost if a connected peer's socket is readable because it closed. Leave early data unread."""
        try:
            is_open = bool(sock.recv(1, socket.MSG_PEEK))
        except BlockingIOError:
            return
        except OSError:
            is_open = False
        if not is_open:
            peer = next(rank for rank, link in self.links.items() if link is sock)
            raise PeerLost(peer, Reason.of("left_forming"))
        self.selector.unregister(sock)

    def _drop_socket(self, sock: socket.socket) -> None:
        if sock in self.selector.get_map():
            self.selector.unregister(sock)
        sock.close()


def reserve_descriptors(peers: int) -> None:
    """Raise the soft limit for a process group. Raise UnfitNode if the hard limit is too low for it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DEFAULT_LIMIT + PER_PEER * peers
    if hard < MIN_SPARE + 2 * peers:
        raise UnfitNode(Reason.of(Code.OPEN_FILE_LIMIT, count=peers, limit=hard, wanted=wanted))
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(wanted, hard), hard))
