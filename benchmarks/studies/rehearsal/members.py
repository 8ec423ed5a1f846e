"""Processes that run members of a job as threads, each with the session of a real rank, and that act as their hosts.

The members pause between steps, so that the costs of each phase can be read while nothing runs.
"""

import os
import resource
import selectors
import socket
import struct
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Literal, cast

from benchmarks.studies.rehearsal import engine
from workers.collectives import group, links, rendezvous
from workers.collectives.side_channel import Heartbeat, agree_on_stall
from workers.common.storage.checkpoints import checkpoint
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.activity import ActivityPage
from workers.common.wire.frames import read_frame, send_frame, unpack
from workers.common.wire.protocol import Work, encode
from workers.common.wire.reports import RankReport, Record
from workers.numerics.sampling import Sampling
from workers.rank.generation import Generation
from workers.rank.hooks import PROGRAM_HOOKS, Hook
from workers.rank.host_channel import HostChannel
from workers.rank.rank_main import run_generation
from workers.rank.session import Session

RANKS_PER_NODE = 8
TCP_BYTES = struct.Struct("=128xQ64xQ")
"""Fields of tcp_info in linux/tcp.h: the bytes received and sent."""
REPEATS = {"header exchange": 10, "heartbeat": 2}
Action = Literal["continue", "header exchange", "heartbeat"]
Command = Action | Literal["read"] | bytes
"""What the paused members do next, a request for their readings, or an encoded plan."""


@dataclass
class Reading:
    """What a member has done since its previous reading."""

    host: int
    seconds: float = 0.0
    """The CPU time of its training thread."""
    rendezvous_seconds: float = 0.0
    """The part of it until its process group was formed."""
    sent: int = 0
    received: int = 0
    """Bytes on its connections to peers and to its host."""
    connections: int = 0
    report_bytes: int = 0
    """The size of its largest report."""
    report: RankReport = field(default_factory=RankReport)
    records: list[Record] = field(default_factory=list)
    error: str = ""


@dataclass(frozen=True)
class Readings:
    """The readings of one or more processes."""

    members: list[Reading]
    seconds: float
    """The CPU time of all threads of the members."""
    threads: int


class Member(threading.Thread):
    """A rank's training thread, and the host's end of its channel."""

    def __init__(self, work: Work, partition: engine.Partition, folder: Path) -> None:
        super().__init__(daemon=True)
        self.host_socket, rank_socket = socket.socketpair()
        send_frame(self.host_socket, encode(work))
        self.listener = links.listen(work.listen)
        self.channel = HostChannel(rank_socket, host_gone=lambda: None)
        self.reading = Reading(work.host)
        self.is_paused = threading.Event()
        self._partition = partition
        self._page = ActivityPage(folder / f"phase-{work.host}")
        self._action: Action = "continue"
        self._is_resumed = threading.Semaphore(0)
        self._resumed_at = 0.0
        self._links: Sequence[socket.socket] = ()
        self._counted = 0, 0

    def run(self) -> None:
        """Do what a rank process does once it has built its program."""
        try:
            session = self._create_session()
            generation = 0
            is_done = False
            while not is_done:
                self.pause()
                plan = session.wait_plan(generation)
                generation = plan.generation
                is_done = run_generation(session, plan, self.listener, self.channel)
        except Exception:  # noqa: BLE001 - the benchmark raises it
            self.reading.error = traceback.format_exc()
            sys.stderr.write(self.reading.error)  # its peers may wait for it, so that the phase never ends
        self.pause()

    def _create_session(self) -> Session:
        work = self.channel.take_work()
        sampling = Sampling(10**9, work.shards, work.shard_batch, work.seed, shuffle=False)
        prepared = engine.prepare(self._partition, sampling, is_newcomer=work.is_newcomer)
        identity = {"probe": prepared.probe(self._page), "numeric_class": prepared.numeric_class}
        self.channel.update_report(state="ready", address=self.listener.address, pid=os.getpid(), **identity)
        return Session(work, prepared, self.channel, open_job_storage(work.storage), self._page)

    def pause(self) -> Action:
        """Wait for `resume`, and return its action."""
        self.reading.seconds += time.thread_time() - self._resumed_at
        self.is_paused.set()
        self._is_resumed.acquire()
        self._resumed_at = time.thread_time()
        return self._action

    def resume(self, action: Action) -> None:
        """End the pause."""
        self._action = action
        self.is_paused.clear()
        self._is_resumed.release()

    def note_group(self, generation: Generation) -> None:
        """Begin to count the bytes of a process group that has just been formed."""
        self.reading.rendezvous_seconds = time.thread_time() - self._resumed_at
        self._links = list(generation.group.links.values())
        self._counted = 0, 0

    def send_plan(self, plan: bytes) -> None:
        """Forward a plan as the host does."""
        send_frame(self.host_socket, plan)
        self.reading.received += len(plan)

    def receive_frame(self) -> None:
        """Read a report or records as the host does."""
        frame = read_frame(self.host_socket)
        assert frame is not None, "a member never closes its channel"
        self.reading.sent += len(frame)
        if isinstance(message := unpack(frame), RankReport):
            self.reading.report = message
            self.reading.report_bytes = max(self.reading.report_bytes, len(frame))
        else:
            self.reading.records += message

    def take_reading(self) -> Reading:
        """Return the reading, with the kernel's byte counts of the connections that are still open."""
        reading = self.reading
        self.reading = Reading(reading.host, report=reading.report)
        counts = [_count_bytes(link) for link in self._links if link.fileno() >= 0]
        if counts:
            received, sent = map(sum, zip(*counts, strict=True))
            reading.received += received - self._counted[0]
            reading.sent += sent - self._counted[1]
            reading.connections = len(counts)
            self._counted = received, sent
        return reading


def _count_bytes(link: socket.socket) -> tuple[int, ...]:
    return TCP_BYTES.unpack(link.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_BYTES.size))


class Gate(Hook):
    """Pauses a member at the start of each generation, and after each step."""

    def __init__(self, generation: Generation) -> None:
        super().__init__(generation)
        self._member = cast(Member, threading.current_thread())
        self._member.note_group(generation)

    def after_step(self) -> None:
        """Repeat single exchanges on request, until the member may continue."""
        while (action := self._member.pause()) != "continue":
            exchange = self._select_exchange(action)
            for _ in range(REPEATS[action]):
                exchange()

    def _select_exchange(self, action: Action) -> Callable[[], object]:
        generation = self._generation
        if action == "heartbeat":
            return lambda: agree_on_stall(generation.group, Heartbeat(is_blocked=False, awaits_transfer=True))
        rank_state = self._rank_state
        computed = rank_state.engine.compute(0, generation.groups.micro_batches, rank_state.page, lambda: None)
        return lambda: generation.gather_records(computed.records)


class MemberProcess:
    """The members of one process."""

    def __init__(self, members: Sequence[Member], control: Connection) -> None:
        self._members = members
        self._control = control
        self._selector = selectors.DefaultSelector()
        self._seconds = 0.0
        for member in members:
            self._selector.register(member.host_socket, selectors.EVENT_READ, member)
            member.start()

    def serve(self) -> None:
        """Send the members' addresses, and then reply to each command once all members have paused again."""
        self._wait_for_pauses()
        self._control.send({member.reading.host: member.listener.address for member in self._members})
        while True:
            command: Command = self._control.recv()
            if command == "read":
                self._control.send(self._take_readings())
            else:
                self._advance(command)
                self._control.send(None)

    def _advance(self, command: Action | bytes) -> None:
        for member in self._members:
            if isinstance(command, bytes):
                member.send_plan(command)
            member.resume("continue" if isinstance(command, bytes) else command)
        self._wait_for_pauses()

    def _wait_for_pauses(self) -> None:
        while True:
            are_paused = all(member.is_paused.is_set() for member in self._members)
            events = self._selector.select(0 if are_paused else 0.02)
            if are_paused and not events:
                return
            if self._control.poll():  # no command is due, so the benchmark has exited
                raise EOFError
            for key, _ in events:
                key.data.receive_frame()

    def _take_readings(self) -> Readings:
        before = self._seconds
        self._seconds = time.process_time() - time.thread_time()
        members = [member.take_reading() for member in self._members]
        return Readings(members, self._seconds - before, threading.active_count() - 1)


def run_members(
    works: Sequence[Work], partitions: Mapping[int, engine.Partition], slowdown: int, control: Connection
) -> None:
    """Run members in this process. `slowdown` is the factor by which sharing the cores slows them down."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    sys.setswitchinterval(60)  # each thread that waits for the GIL would wake up at this interval
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # a woken thread would preempt the GIL's holder
    _stretch_intervals(slowdown)
    _unlock_properties()
    PROGRAM_HOOKS.append(Gate)
    members = [Member(work, partitions[work.mesh_position], Path(work.code)) for work in works]
    MemberProcess(members, control).serve()


def _unlock_properties() -> None:
    """Let members be in a collective `cached_property` together. Before Python 3.12, all instances share its lock."""
    for value in vars(Generation).values():
        if isinstance(value, cached_property):
            vars(value)["lock"] = nullcontext()


def _stretch_intervals(factor: int) -> None:
    """Make periodic work, which would otherwise saturate the cores, about as frequent per step as on real nodes."""
    links.KEEPALIVE_SECONDS *= factor
    rendezvous.PROBE_AFTER_SECONDS *= factor
    group.SILENCE_POLL_SECONDS *= factor
    checkpoint.POLL_SECONDS *= factor
