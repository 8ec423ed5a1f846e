"""Process group over TCP and shared memory.

Each pair of peers has one connection. All sends and receives progress concurrently, so no send order can deadlock. A
closed connection raises PeerLost immediately. Within a node, only headers use the socket: large buffers are read
directly from the peer's memory. Headers and payloads are opaque to this module.
"""

import contextlib
import select
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from workers.collectives.links import SILENCE_SECONDS, Bell, is_silent
from workers.collectives.memory import Borrowed, Memory
from workers.collectives.message import FRAME, LENT, MAGIC, READS, Receiving, Sending
from workers.collectives.port import Arrival, Parcel
from workers.errors import PeerLost, StepAborted, WireError
from workers.messages.reason import Reason
from workers.wire.protocol import Plan

MIN_LENT_BYTES = 1 << 15
"""Minimum payload for shared memory. Smaller payloads are cheaper to send over the socket."""
SILENCE_POLL_SECONDS = 1.0
"""Idle time after which the TCP state is checked for unreachable nodes."""
DONE = object()


@dataclass(frozen=True, slots=True)
class Connections:
    """A rank's sockets and shared-memory mappings."""

    links: Mapping[int, socket.socket]
    """An authenticated connection to each peer."""
    near: Mapping[int, Borrowed]
    """The memory of the peers on the same node."""
    memory: Memory | None
    """This rank's shared memory, if available."""


class HostGroup:
    """The Group of one generation over TCP and shared memory (see port.Group for the contract)."""

    def __init__(self, plan: Plan, rank: int, connections: Connections, bell: Bell) -> None:
        self.rank = rank
        self.size = len(plan.members)
        nodes = [member.address.rpartition(":")[0] for member in plan.members]
        self.far = frozenset(peer for peer, node in enumerate(nodes) if node != nodes[rank])
        self._generation = plan.generation
        self._sequence = 0
        """Sequence number for generations in which every member joins every exchange, as earlier releases expect."""
        is_whole = plan.layout.ranks == 1 and not plan.givers and not plan.is_grid
        self._sent = None if is_whole else dict.fromkeys(connections.links, 0)
        """Messages sent per peer. Replaces `_sequence` when subgroups communicate."""
        self._taken = None if is_whole else dict.fromkeys(connections.links, 0)
        """Messages received per peer."""
        self.links = dict(connections.links)
        self.near, self.memory = connections.near, connections.memory
        self._readers: set[int] = set()
        """Peers that have reported that they can read this rank's shared memory."""
        self._borrowed: set[int] = set()
        """Peers whose shared memory this rank has read."""
        self._posting: dict[int, threading.Thread] = {}
        """The thread of the latest asynchronous send, by peer."""
        if self.memory is not None:
            self.memory.lend_in(plan.generation)
        self.waiting = 0.0
        """Seconds spent blocked on peers."""
        self._bell = bell
        # Polled by `look` between micro-batches to detect a closed connection without consuming pending data.
        self._ends = select.poll()
        self._peers = {link.fileno(): peer for peer, link in self.links.items()}
        for number in self._peers:
            self._ends.register(number, select.POLLRDHUP)

    def exchange(
        self, outgoing: Mapping[int, Parcel], incoming: Mapping[int, Sequence[memoryview]], work: Iterable[None] = ()
    ) -> dict[int, Arrival]:
        """See port.Group.exchange."""
        self._sequence += 1
        for peer in self._posting.keys() & outgoing.keys():
            self._posting.pop(peer).join()
        open_parts: dict[int, list[Sending | Receiving]] = {}
        for peer, parcel in outgoing.items():
            # Most small messages complete without blocking.
            send = Sending(self._message(peer, parcel))
            if not self._advance(peer, send):
                open_parts[peer] = [send]
        takes = {}
        for peer, buffers in incoming.items():
            number = self._generation, self._turn(peer, self._taken)
            take = takes[peer] = Receiving(number, buffers, self.near.get(peer))
            if not self._advance(peer, take):
                open_parts.setdefault(peer, []).append(take)
        if open_parts:
            self._wait_for(open_parts, iter(work), has_work=work != ())
        return {peer: self._arrival(peer, take) for peer, take in takes.items()}

    def post(self, peer: int, parcel: Parcel) -> None:
        """See port.Group.post."""
        send, before = Sending(self._message(peer, parcel)), self._posting.get(peer)
        if before is None or not before.is_alive():
            try:
                if send.advance(self.links[peer]):
                    return
            except OSError as error:
                raise PeerLost(peer, str(error)) from error
        self._posting[peer] = threading.Thread(target=self._post, args=(peer, send, before), daemon=True)
        self._posting[peer].start()

    def _post(self, peer: int, send: Sending, before: threading.Thread | None) -> None:
        """Send in the background, in order. A lost connection is noticed by the next exchange, which raises."""
        if before is not None:
            before.join()
        ready = select.poll()
        ready.register(self.links[peer], select.POLLOUT)
        with contextlib.suppress(OSError, ValueError):
            while not send.advance(self.links[peer]):
                ready.poll()

    def confirm(self) -> None:
        """See port.Group.confirm."""
        for peer in self._borrowed:
            if not self.near[peer].stands(self._generation):
                raise PeerLost(peer, Reason.of("left_reading"))

    def look(self) -> None:
        """See port.Group.look."""
        if self._bell.why is not None:
            raise StepAborted(self._bell.why)
        for number, _ in self._ends.poll(0):
            raise PeerLost(self._peers[number], Reason.of("closed_connection"))

    def abort(self, why: str) -> None:
        """See port.Group.abort."""
        self._bell.ring(why)

    def close(self) -> None:
        """See port.Group.close."""
        # Invalidate the shared buffers first: a peer that is still reading must find out before they are overwritten.
        if self.memory is not None:
            self.memory.lend_in(0)
        for sock in self.links.values():
            with contextlib.suppress(OSError):  # the peer has closed it
                sock.shutdown(socket.SHUT_RDWR)  # a background send would otherwise keep it open
            sock.close()
        self._bell.close()

    def _turn(self, peer: int, turns: dict[int, int] | None) -> int:
        """Return the sequence number of the next message to or from a peer."""
        if turns is None:
            return self._sequence
        turns[peer] += 1
        return turns[peer]

    def _message(self, peer: int, parcel: Parcel) -> list[memoryview | bytes]:
        rest = [buffer for buffer in parcel.buffers if len(buffer)]
        payload, flags = sum(map(len, rest)), READS if peer in self.near else 0
        if payload >= MIN_LENT_BYTES and peer in self._readers and (loans := self._loans(parcel.buffers)) is not None:
            payload, flags, rest = len(loans), flags | LENT, [memoryview(loans)]
        frame = FRAME.pack(MAGIC, self._generation, self._turn(peer, self._sent), len(parcel.header), payload, flags)
        return [frame + parcel.header, *rest]

    def _loans(self, buffers: Sequence[memoryview]) -> bytes | None:
        """Return shared-memory handles for the buffers, or None if any is in private memory."""
        if self.memory is None:
            return None
        loans = [self.memory.loan(buffer) for buffer in buffers]
        return b"".join(loan for loan in loans if loan) if all(loans) else None

    def _arrival(self, peer: int, take: Receiving) -> Arrival:
        if take.flags & READS:
            self._readers.add(peer)
        if take.flags & LENT:
            self._borrowed.add(peer)
        try:
            return take.arrival()
        except (OSError, WireError) as error:
            raise PeerLost(peer, Reason.of("peer_memory_unreadable", why=error)) from error

    def _wait_for(
        self, open_parts: dict[int, list[Sending | Receiving]], work: Iterator[None], *, has_work: bool
    ) -> None:
        """Complete all pending sends and receives, overlapping them with `work`."""
        silent, ready = set[int](), select.poll()
        ready.register(self._bell.ear, select.POLLIN)
        for peer, parts in open_parts.items():
            ready.register(self.links[peer], _interest(parts))
        while open_parts:
            began = time.perf_counter()
            events = ready.poll(0 if has_work else 1000 * SILENCE_POLL_SECONDS)
            self.waiting += time.perf_counter() - began
            if not events and not has_work:
                silent = self._refuse_silent(open_parts, silent)
            for number, _ in events:
                if number not in self._peers:
                    raise StepAborted(self._bell.why or "aborted")
                self._serve(self._peers[number], open_parts, ready)
            has_work = has_work and next(work, DONE) is not DONE

    def _refuse_silent(self, peers: Iterable[int], before: set[int]) -> set[int]:
        """Return the peers on unresponsive nodes. Raise PeerLost if one also failed the previous check."""
        silent = {peer for peer in peers if is_silent(self.links[peer])}
        if lost := sorted(silent & before):  # several if they are on one machine
            text = Reason.of("heard_unanswered", seconds=f"{SILENCE_SECONDS:g}")
            raise PeerLost(lost[0], text, is_cut=True, also=tuple(lost[1:]))
        return silent

    def _serve(self, peer: int, open_parts: dict[int, list[Sending | Receiving]], ready: select.poll) -> None:
        """Advance the pending send and receive of one peer."""
        left = [part for part in open_parts[peer] if not self._advance(peer, part)]
        if not left:
            ready.unregister(self.links[peer])
            del open_parts[peer]
        elif len(left) < len(open_parts[peer]):
            open_parts[peer] = left
            ready.modify(self.links[peer], _interest(left))

    def _advance(self, peer: int, part: Sending | Receiving) -> bool:
        try:
            return part.advance(self.links[peer])
        except (OSError, WireError) as error:
            raise PeerLost(peer, str(error)) from error


def _interest(parts: Sequence[Sending | Receiving]) -> int:
    return parts[0].interest | parts[-1].interest
