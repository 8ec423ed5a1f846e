"""Process group over TCP and shared memory.

Each pair of peers has one connection. All sends and receives progress concurrently, so no send order can deadlock. A
closed connection raises PeerLost immediately. Within a node, only headers use the socket: large buffers are read
directly from the peer's memory. Headers and payloads are opaque to this module.
"""

import contextlib
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from workers.collectives.background import CommunicationThread
from workers.collectives.links import SILENCE_SECONDS, AbortSignal, is_silent
from workers.collectives.memory import LOAN, PeerMemory, SharedMemory
from workers.common.errors import MessageTooLarge, PeerLost, StepAborted, WireError
from workers.common.messages.reason import Reason
from workers.common.wire.protocol import Plan

MIN_SHARED_BYTES = 1 << 15
"""Minimum payload for shared memory. Smaller payloads are cheaper to send over the socket."""
SILENCE_POLL_SECONDS = 1.0
"""Idle time after which the TCP state is checked for unreachable nodes."""
DONE = object()
FRAME = struct.Struct("!4sIQIQB")
"""MAGIC, generation, sequence number, header size, payload size, flags."""
READS = 1
"""A flag: the sender can read the receiver's memory."""
LENT = 2
"""A flag: the payload consists of shared-memory handles."""
MAGIC = b"MUST"
MAX_HEADER_BYTES = 16 << 20
MAX_VECTORS = 64


class Outgoing(NamedTuple):
    """An outgoing message: a header and raw buffers.

    Peers may read the buffers in place, so they must not change until each peer has sent a message after its last read.
    """

    header: bytes
    buffers: Sequence[memoryview] = ()


class Received(NamedTuple):
    """A received message.

    The buffers are either the caller's receive buffers or views of the peer's shared memory. Data read from a view is
    valid only if `Group.confirm` succeeds after the last read.
    """

    header: bytes
    buffers: Sequence[memoryview]


class PendingSend:
    """A send in progress."""

    __slots__ = ("_pieces",)
    interest = select.POLLOUT

    def __init__(self, pieces: list[memoryview | bytes]) -> None:
        self._pieces = pieces

    def advance(self, sock: socket.socket) -> bool:
        """Send without blocking and return whether the message is complete."""
        pieces = self._pieces
        while pieces:
            try:
                sent = sock.sendmsg(pieces[:MAX_VECTORS])
            except BlockingIOError:
                return False
            _drop_bytes(pieces, sent)
        return True


def _drop_bytes(pieces: list[Any], count: int) -> None:
    """Remove the first `count` bytes. The list is shifted only once, because a state copy has a piece per tensor."""
    done = 0
    for piece in pieces:
        if count < len(piece):
            break
        count -= len(piece)
        done += 1
    del pieces[:done]
    if count:
        pieces[0] = memoryview(pieces[0])[count:]


class PendingReceive:
    """A receive in progress.

    `number` is the expected (generation, sequence number). `near` is the peer's shared memory, if mapped.
    """

    __slots__ = ("_buffers", "_frame", "_header", "_loans", "_near", "_number", "_pieces", "flags")
    interest = select.POLLIN

    def __init__(self, number: tuple[int, int], buffers: Sequence[memoryview], near: PeerMemory | None) -> None:
        self._number = number
        self._buffers = buffers
        self._near = near
        self.flags = 0
        self._loans = bytearray()
        self._header = bytearray()
        self._frame: bytearray | None = bytearray(FRAME.size)
        self._pieces: list[bytearray | memoryview] = [self._frame]

    def advance(self, sock: socket.socket) -> bool:
        """Receive without blocking and return whether the message is complete."""
        pieces = self._pieces
        while pieces:
            try:
                taken = sock.recvmsg_into(pieces[:MAX_VECTORS])[0]
            except BlockingIOError:
                return False
            if taken == 0:
                raise ConnectionResetError(Reason.of("closed_connection"))
            _drop_bytes(pieces, taken)
            if not pieces and self._frame is not None:
                self._open(self._frame)
        return True

    def _open(self, frame: bytearray) -> None:
        """Validate the frame and queue receive buffers for the header and payload."""
        magic, generation, sequence, header, payload, self.flags = FRAME.unpack(frame)
        is_lent = self.flags & LENT
        expected = LOAN.size * len(self._buffers) if is_lent else sum(map(len, self._buffers))
        if magic != MAGIC or (generation, sequence) != self._number:
            wanted = "{1} of {0}".format(*self._number)
            raise WireError(f"message {sequence} of generation {generation}, not {wanted}")
        if header > MAX_HEADER_BYTES or payload != expected:
            raise WireError(f"sizes {header} + {payload} bytes, expected at most {MAX_HEADER_BYTES} + {expected}")
        self._frame = None
        if header:
            self._header = bytearray(header)
            self._pieces.append(self._header)
        if is_lent:
            self._loans = bytearray(payload)
            self._pieces.append(self._loans)
        elif payload:
            self._pieces += [buffer for buffer in self._buffers if len(buffer)]

    def arrival(self) -> Received:
        """Return the complete message. Raise OSError or WireError if its shared memory is unreadable."""
        header = bytes(self._header)
        if not self._loans:
            return Received(header, self._buffers)
        if self._near is None:
            raise WireError("the peer sent shared-memory ranges that this rank cannot read")
        loans = [bytes(self._loans[at : at + LOAN.size]) for at in range(0, len(self._loans), LOAN.size)]
        views = [self._near.view(loan) for loan in loans]
        if [len(view) for view in views] != [len(buffer) for buffer in self._buffers]:
            raise WireError(
                f"shared-memory ranges of {[len(view) for view in views]} bytes do not match the expected size"
            )
        return Received(header, views)


class Group:
    """The process group of one generation. A rank that leaves cannot rejoin it.

    `links` has an authenticated connection to each peer; workers/numerics/grid.py defines which members are connected.
    `near` has the memory of the peers on this node, and `memory` is this rank's own, if available.
    """

    def __init__(
        self,
        plan: Plan,
        rank: int,
        links: Mapping[int, socket.socket],
        near: Mapping[int, PeerMemory],
        memory: SharedMemory | None,
        abort_signal: AbortSignal,
    ) -> None:
        self.rank = rank
        self.size = len(plan.members)
        nodes = [member.address.rpartition(":")[0] for member in plan.members]
        self.far = frozenset(peer for peer, node in enumerate(nodes) if node != nodes[rank])
        """The members on other nodes."""
        self._generation = plan.generation
        self._sent_counts = dict.fromkeys(links, 0)
        """Messages sent per peer."""
        self._received_counts = dict.fromkeys(links, 0)
        """Messages received per peer."""
        self.links = dict(links)
        self.near = near
        self.memory = memory
        self._readers: set[int] = set()
        """Peers that have reported that they can read this rank's shared memory."""
        self._borrowed: set[int] = set()
        """Peers whose shared memory this rank has read."""
        self._posting: dict[int, threading.Thread] = {}
        """The thread of the latest asynchronous send, by peer."""
        self._background = CommunicationThread()
        if self.memory is not None:
            self.memory.set_generation(plan.generation)
        self.waiting = 0.0
        """Seconds that the training thread has been blocked on peers."""
        self._abort_signal = abort_signal
        # Polled by `poll` between micro-batches to detect a closed connection without consuming pending data.
        self._ends = select.poll()
        self._peers = {link.fileno(): peer for peer, link in self.links.items()}
        for number in self._peers:
            self._ends.register(number, select.POLLRDHUP)

    def exchange(
        self, outgoing: Mapping[int, Outgoing], incoming: Mapping[int, Sequence[memoryview]], work: Iterable[None] = ()
    ) -> dict[int, Received]:
        """Send `outgoing` and receive into `incoming`, except where the data can be read in place.

        Advances `work` while waiting; the caller must run the remainder. Raises PeerLost if a connection closes, and
        StepAborted if the group is aborted.
        """
        for peer in self._posting.keys() & outgoing.keys():
            self._posting.pop(peer).join()
        open_parts: dict[int, list[PendingSend | PendingReceive]] = {}
        for peer, message in outgoing.items():
            # Most small messages complete without blocking.
            send = PendingSend(self._frame_message(peer, message))
            if not self._advance(peer, send):
                open_parts[peer] = [send]
        receives = {}
        for peer, buffers in incoming.items():
            number = self._generation, self._next_sequence(peer, self._received_counts)
            receive = PendingReceive(number, buffers, self.near.get(peer))
            receives[peer] = receive
            if not self._advance(peer, receive):
                open_parts.setdefault(peer, []).append(receive)
        if open_parts:
            self._wait_for(open_parts, iter(work), has_work=work != ())
        return {peer: self._complete_receive(peer, receive) for peer, receive in receives.items()}

    def post(self, peer: int, parcel: Outgoing) -> None:
        """Send a message asynchronously."""
        send = PendingSend(self._frame_message(peer, parcel))
        before = self._posting.get(peer)
        if before is None or not before.is_alive():
            try:
                if send.advance(self.links[peer]):
                    return
            except OSError as error:
                raise PeerLost(peer, str(error)) from error
        self._posting[peer] = threading.Thread(target=self._post, args=(peer, send, before), daemon=True)
        self._posting[peer].start()

    def _post(self, peer: int, send: PendingSend, before: threading.Thread | None) -> None:
        """Send in the background, in order. A lost connection is noticed by the next exchange, which raises."""
        if before is not None:
            before.join()
        ready = select.poll()
        ready.register(self.links[peer], select.POLLOUT)
        with contextlib.suppress(OSError, ValueError):
            while not send.advance(self.links[peer]):
                ready.poll()

    def submit(self, collective: Callable[[], None]) -> None:
        """Queue a collective for the communication thread, which has the sole use of its peers until `join`.

        If it fails, later ones are skipped, and `poll` and `join` raise its error.
        """
        self._background.submit(collective)

    def join(self) -> None:
        """Wait for all submitted collectives."""
        self._background.join()

    def confirm(self) -> None:
        """Raise PeerLost if a peer left the generation while its shared memory was being read."""
        for peer in tuple(self._borrowed):  # the other thread may add to it
            if not self.near[peer].is_valid(self._generation):
                raise PeerLost(peer, Reason.of("left_reading"))

    def poll(self) -> None:
        """Check for a lost peer or an abort without blocking, and raise as `exchange` would."""
        if self._abort_signal.why is not None:
            raise StepAborted(self._abort_signal.why)
        self._background.raise_error()
        for number, _ in self._ends.poll(0):
            raise PeerLost(self._peers[number], Reason.of("closed_connection"))

    def close(self) -> None:
        """Close all connections, stop submitted collectives, and invalidate this rank's shared buffers."""
        # Invalidate the shared buffers first: a peer that is still reading must find out before they are overwritten.
        if self.memory is not None:
            self.memory.set_generation(0)
        for sock in self.links.values():
            with contextlib.suppress(OSError):  # the peer has closed it
                sock.shutdown(socket.SHUT_RDWR)  # a background send would otherwise keep it open
        self._background.close()  # the shutdown has woken it
        for sock in self.links.values():
            sock.close()
        for memory in self.near.values():
            memory.release()
        self._abort_signal.close()

    def _next_sequence(self, peer: int, counts: dict[int, int]) -> int:
        """Return the sequence number of the next message to or from a peer."""
        counts[peer] += 1
        return counts[peer]

    def _frame_message(self, peer: int, parcel: Outgoing) -> list[memoryview | bytes]:
        if len(parcel.header) > MAX_HEADER_BYTES:  # the peer would drop the connection, and the job would retry
            raise MessageTooLarge(Reason.of("message_too_large", size=len(parcel.header), most=MAX_HEADER_BYTES))
        buffers = [buffer for buffer in parcel.buffers if len(buffer)]
        payload = sum(map(len, buffers))
        flags = READS if peer in self.near else 0
        may_lend = payload >= MIN_SHARED_BYTES and peer in self._readers
        loans = self._loans(parcel.buffers) if may_lend else None
        if loans is not None:
            payload = len(loans)
            flags |= LENT
            buffers = [memoryview(loans)]
        frame = FRAME.pack(
            MAGIC, self._generation, self._next_sequence(peer, self._sent_counts), len(parcel.header), payload, flags
        )
        return [frame + parcel.header, *buffers]

    def _loans(self, buffers: Sequence[memoryview]) -> bytes | None:
        """Return shared-memory handles for the buffers, or None if any is in private memory."""
        if self.memory is None:
            return None
        loans = [self.memory.loan(buffer) for buffer in buffers]
        return b"".join(loan for loan in loans if loan) if all(loans) else None

    def _complete_receive(self, peer: int, receive: PendingReceive) -> Received:
        if receive.flags & READS:
            self._readers.add(peer)
        if receive.flags & LENT:
            self._borrowed.add(peer)
        try:
            return receive.arrival()
        except (OSError, WireError) as error:
            raise PeerLost(peer, Reason.of("peer_memory_unreadable", why=error)) from error

    def _wait_for(
        self, open_parts: dict[int, list[PendingSend | PendingReceive]], work: Iterator[None], *, has_work: bool
    ) -> None:
        """Complete all pending sends and receives, overlapping them with `work`."""
        silent: set[int] = set()
        ready = select.poll()
        ready.register(self._abort_signal.reader, select.POLLIN)
        for peer, parts in open_parts.items():
            ready.register(self.links[peer], _interest(parts))
        while open_parts:
            began = time.perf_counter()
            events = ready.poll(0 if has_work else 1000 * SILENCE_POLL_SECONDS)
            self.waiting += self._background.get_exposed_seconds(began)
            if not events and not has_work:
                silent = self._refuse_silent(open_parts, silent)
            for number, _ in events:
                if number not in self._peers:
                    raise StepAborted(self._abort_signal.why or "aborted")
                self._serve(self._peers[number], open_parts, ready)
            has_work = has_work and next(work, DONE) is not DONE

    def _refuse_silent(self, peers: Iterable[int], before: set[int]) -> set[int]:
        """Return the peers on unresponsive nodes. Raise PeerLost if one also failed the previous check."""
        silent = {peer for peer in peers if is_silent(self.links[peer])}
        if lost := sorted(silent & before):  # several if they are on one machine
            text = Reason.of("heard_unanswered", seconds=f"{SILENCE_SECONDS:g}")
            raise PeerLost(lost[0], text, is_cut=True, also=tuple(lost[1:]))
        return silent

    def _serve(self, peer: int, open_parts: dict[int, list[PendingSend | PendingReceive]], ready: select.poll) -> None:
        """Advance the pending send and receive of one peer."""
        unfinished = [part for part in open_parts[peer] if not self._advance(peer, part)]
        if not unfinished:
            ready.unregister(self.links[peer])
            del open_parts[peer]
        elif len(unfinished) < len(open_parts[peer]):
            open_parts[peer] = unfinished
            ready.modify(self.links[peer], _interest(unfinished))

    def _advance(self, peer: int, part: PendingSend | PendingReceive) -> bool:
        try:
            return part.advance(self.links[peer])
        except (OSError, WireError) as error:
            raise PeerLost(peer, str(error)) from error


def _interest(parts: Sequence[PendingSend | PendingReceive]) -> int:
    return parts[0].interest | parts[-1].interest
