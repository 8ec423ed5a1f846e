"""Listening sockets, keepalive and mutual HMAC authentication between ranks.

Each rank listens on an ephemeral port listed in the plan. In a non-blocking challenge-response handshake, both sides
sign (job, generation, ranks) with the plan's secret and exchange their shared-memory locators.

All releases share this handshake, so that a rank can tell a peer of another release from one that lacks the plan. Each
nonce begins with a digest of its sender's release, where those of 0.4.0 and earlier have random bytes.
"""

import hashlib
import hmac
import secrets
import socket
import struct
from collections.abc import Generator
from dataclasses import dataclass

from workers.collectives.memory import LOCATOR, SharedMemory
from workers.common.errors import PeerLost, WireError
from workers.common.messages.reason import Reason
from workers.common.release import RELEASE
from workers.common.wire.protocol import Plan

NONCE_BYTES = 16
RELEASE_TAG = hashlib.sha256(RELEASE.encode()).digest()[:4]
DIGEST_BYTES = 32
HELLO = struct.Struct("!4sIII")
MAGIC = b"MSTR"
ACK = b"\1"
BACKLOG = 65_535
"""All peers may connect at once, and before this rank accepts. The kernel lowers it to net.core.somaxconn."""
AuthenticatedPeer = tuple[int, bytes]
"""A peer's rank and shared-memory locator."""
HandshakeSteps = Generator[bytes | int, bytes, AuthenticatedPeer]
"""One side of the handshake. Yields bytes to send or a byte count to receive, and returns the peer."""


@dataclass(frozen=True, slots=True)
class Listener:
    """A rank's listening socket and optional shared memory. Unlike connections, both outlive a generation."""

    socket: socket.socket
    memory: SharedMemory | None = None

    @property
    def address(self) -> str:
        """Return the host:port to which peers must connect."""
        host, port = self.socket.getsockname()[:2]
        return f"{host}:{port}"


def listen(host: str, memory: SharedMemory | None = None) -> Listener:
    """Bind a listener on a free port of `host`."""
    sock = socket.create_server((host, 0), family=family_of(host), backlog=BACKLOG)
    sock.setblocking(False)
    return Listener(sock, memory)


def family_of(host: str) -> socket.AddressFamily:
    """Return the address family of a host."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


KEEPALIVE_SECONDS = 1
SILENCE_SECONDS = 5.0
"""A machine that has not acknowledged anything for this long cannot be reached."""
TCP_INFO = struct.Struct("=xxBB52xI")
"""Fields of tcp_info in linux/tcp.h: unanswered retransmits and probes, and milliseconds since the last answer."""


def keep_alive(sock: socket.socket) -> None:
    """Enable TCP keepalive."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
        sock.setsockopt(socket.IPPROTO_TCP, option, KEEPALIVE_SECONDS)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 100)  # `is_silent` notices it sooner, and gives a reason


def is_silent(sock: socket.socket) -> bool:
    """Return whether the peer's node has stopped acknowledging packets.

    The kernel of a stopped or busy process still acknowledges. TCP_USER_TIMEOUT is unsuitable because it also closes a
    connection whose peer is merely slow to read.
    """
    state = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
    if len(state) < TCP_INFO.size:  # as under QEMU; the keepalive then closes a dead connection
        return False
    retransmits, probes, since = TCP_INFO.unpack(state)
    return bool((retransmits or probes) and since > SILENCE_SECONDS * 1000)


class AbortSignal:
    """A pollable signal that aborts a wait for peers. Any thread can set it, and it stays set."""

    def __init__(self) -> None:
        self.why: str | None = None
        self.reader, self._writer = socket.socketpair()

    def set(self, why: str) -> None:
        """Abort current and future waits with the given reason."""
        self.why = why
        try:
            self._writer.send(b"!")
        except OSError:
            return  # already closed, so no thread is waiting

    def close(self) -> None:
        """Close both ends."""
        self.reader.close()
        self._writer.close()


def run_client_handshake(plan: Plan, rank: int, peer: int, place: bytes) -> HandshakeSteps:
    """Run the client side of the handshake. Raise WireError if authentication fails."""
    nonce = _create_nonce()
    yield HELLO.pack(MAGIC, plan.generation, rank, peer) + nonce
    answer = yield NONCE_BYTES + LOCATOR.size + DIGEST_BYTES
    theirs = answer[NONCE_BYTES : NONCE_BYTES + LOCATOR.size]
    proof = answer[NONCE_BYTES + LOCATOR.size :]
    if not hmac.compare_digest(proof, _sign(plan, peer, rank, nonce + theirs)):
        raise WireError("authentication failed: the peer has the wrong secret")
    _require_own_release(peer, answer[:NONCE_BYTES])
    yield place + _sign(plan, rank, peer, answer[:NONCE_BYTES] + place)
    if (yield len(ACK)) != ACK:
        raise WireError("the peer refused the handshake")
    return peer, theirs


def run_server_handshake(plan: Plan, rank: int, place: bytes) -> HandshakeSteps:
    """Run the server side of the handshake. Raise WireError if the client is not a member of the plan."""
    hello = yield HELLO.size + NONCE_BYTES
    magic, generation, peer, receiver = HELLO.unpack(hello[: HELLO.size])
    if magic != MAGIC or generation != plan.generation or receiver != rank:
        raise WireError(f"unexpected handshake of generation {generation} for rank {receiver}")
    nonce = _create_nonce()
    yield nonce + place + _sign(plan, rank, peer, hello[HELLO.size :] + place)
    answer = yield LOCATOR.size + DIGEST_BYTES
    theirs = answer[: LOCATOR.size]
    proof = answer[LOCATOR.size :]
    if not hmac.compare_digest(proof, _sign(plan, peer, rank, nonce + theirs)):
        raise WireError("authentication failed: the caller has the wrong secret")
    _require_own_release(peer, hello[HELLO.size :])
    yield ACK
    return int(peer), theirs


def _create_nonce() -> bytes:
    return RELEASE_TAG + secrets.token_bytes(NONCE_BYTES - len(RELEASE_TAG))


def _require_own_release(peer: int, nonce: bytes) -> None:
    """Raise PeerLost if an authenticated peer runs another release, whose messages this rank would misread."""
    if not nonce.startswith(RELEASE_TAG):
        raise PeerLost(peer, Reason.of("peer_release_differs", release=RELEASE), is_cut=True)


def _sign(plan: Plan, sender: int, receiver: int, payload: bytes) -> bytes:
    """Return the sender's HMAC over the receiver's nonce and the sender's shared-memory locator."""
    text = f"{plan.job}|{plan.generation}|{sender}|{receiver}|".encode() + payload
    return hmac.digest(bytes.fromhex(plan.secret), text, "sha256")


class Handshake:
    """A handshake in progress on a non-blocking socket."""

    def __init__(self, sock: socket.socket, steps: HandshakeSteps) -> None:
        self.socket = sock
        self._steps = steps
        self._out = bytearray()
        self._got = bytearray()
        self._want = 0
        self._peer: AuthenticatedPeer | None = None
        self._resume(None)

    @property
    def wants_to_send(self) -> bool:
        """Whether outgoing data is pending."""
        return bool(self._out)

    def advance(self) -> AuthenticatedPeer | None:
        """Advance without blocking and return the peer once authenticated. May raise OSError or WorkerError."""
        try:
            while self._peer is None or self._out:
                if self._out:
                    del self._out[: self.socket.send(self._out)]
                    continue
                piece = self.socket.recv(self._want - len(self._got))
                if not piece:
                    raise WireError("the connection closed during the handshake")
                self._got += piece
                if len(self._got) == self._want:
                    self._resume(bytes(self._got))
        except BlockingIOError:
            return None
        return self._peer

    def _resume(self, data: bytes | None) -> None:
        """Resume the handshake generator until it needs input."""
        self._got.clear()
        try:
            asked = next(self._steps) if data is None else self._steps.send(data)
            while isinstance(asked, bytes):
                self._out += asked
                asked = self._steps.send(b"")
            self._want = asked
        except StopIteration as done:
            self._peer = done.value
