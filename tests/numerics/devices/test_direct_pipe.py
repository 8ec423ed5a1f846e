"""The pipeline's protocol for direct transfers, with threads as ranks and a communicator as strict as HCCL's."""

import threading
from collections import defaultdict, deque
from types import SimpleNamespace

import numpy as np
import pytest

from tests.support.eventually import eventually
from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.group import Outgoing
from workers.collectives.pipe import MAX_UNREAD
from workers.collectives.transport import Transport
from workers.common.wire.activity import ActivityPage
from workers.common.wire.protocol import Layout
from workers.compute.transport import pipeline
from workers.compute.transport.pipeline import MAX_PREFETCHED, PackedTensors, Pipe
from workers.numerics.mesh import find_groups, find_mesh, list_communicators
from workers.numerics.schedules import Forward, schedule_passes

pytestmark = pytest.mark.slow


class Rendezvous:
    """One direction between two ranks. An exchange completes only when the other side has started its own."""

    def __init__(self):
        self._lock = threading.Lock()
        self.sends = deque()
        self.receives = deque()
        self.delivered = 0
        self.most_pending = 0

    def start(self, sends, receives):
        done = threading.Event()
        [values] = (sends or receives).values()
        with self._lock:
            (self.sends if sends else self.receives).append((values, done))
            self.most_pending = max(self.most_pending, len(self.sends))
            while self.sends and self.receives:
                self._deliver(*self.sends.popleft(), *self.receives.popleft())

        def wait():
            assert done.wait(10), "deadlock"

        return SimpleNamespace(wait=wait)

    def _deliver(self, sources, sent, targets, received):
        for source, target in zip(sources, targets, strict=True):
            target[...] = source
        self.delivered += 1
        sent.set()
        received.set()


@pytest.fixture(autouse=True)
def _host_memory(monkeypatch):
    monkeypatch.setattr(pipeline, "make_empty", np.empty)


def attach(rank, group, links, folder):
    transport = Transport(group, None)
    transport.direct = {ranks: links[ranks] for ranks in list_communicators(rank.plan, group.rank)}
    pipe = Pipe()
    pipe.attach(transport, find_groups(rank.plan, group.rank), ActivityPage(folder / str(group.rank)))
    return pipe


def make_boundary(what):
    return PackedTensors(what[0].encode(), [np.array(what[1:]), np.empty((0, 2)), np.array(what[2], np.float16)])


def run_schedule(pipe, mesh, count):
    """Send and receive as the passes do, with a divisor through the host after each gradient."""

    def check(peer, what):
        assert pipe.receive(peer, what).join().tobytes() == make_boundary(what).join().tobytes()

    last = mesh.stage_count - 1
    for each in schedule_passes(mesh.layout.schedule, mesh.layout.stages, mesh.stage, range(count)):
        stage = mesh.virtual_stages[each.run]
        index = each.micro_batch
        is_forward = isinstance(each, Forward)
        if stage > 0 and is_forward != (stage == last):
            check(pipe.before, ("input", stage, index))
        if stage < last and is_forward:
            pipe.send(pipe.after, ("input", stage + 1, index), make_boundary(("input", stage + 1, index)))
        elif stage < last:
            check(pipe.after, ("gradient", stage, index))
            assert pipe.receive(pipe.after, ("divisor", stage, index)).item() == index
        if stage > 0 and not is_forward:
            pipe.send(pipe.before, ("gradient", stage - 1, index), make_boundary(("gradient", stage - 1, index)))
            pipe.send(pipe.before, ("divisor", stage - 1, index), np.array([index], np.float64))
    pipe.drain()


@pytest.mark.parametrize("schedule", ["1f1b", "gpipe", "interleaved"])
@pytest.mark.parametrize("stages", [2, 3])
def test_no_schedule_deadlocks_or_reads_the_next_collectives_message(schedule, stages, tmp_path):
    counts = 1, 2, 5, 2 * MAX_UNREAD + 1
    links = {(sender, receiver): Rendezvous() for sender in range(stages) for receiver in range(stages)}

    def act(rank, group):
        pipe = attach(rank, group, defaultdict(Rendezvous, links), tmp_path)
        for count in counts:
            run_schedule(pipe, find_mesh(rank.plan, group.rank), count)
            headers = group.exchange(dict.fromkeys(group.links, Outgoing(b"step")), dict.fromkeys(group.links, ()))
            assert {each.header for each in headers.values()} == {b"step"}

    with members(stages, layout=Layout(stages=stages, schedule=schedule)) as ranks:
        assert together(ranks, act) == [None] * stages
    boundaries = find_mesh(ranks[0].plan, 0).stage_count - 1
    assert sum(link.delivered for link in links.values()) == 2 * boundaries * sum(counts)
    assert max(link.most_pending for link in links.values()) <= MAX_UNREAD


def test_a_receive_starts_the_next_announced_ones(tmp_path):
    links = {(0, 1): Rendezvous(), (1, 0): Rendezvous()}
    names = [("input", 1, index) for index in range(6)]
    announced = threading.Event()

    def act(rank, group):
        pipe = attach(rank, group, links, tmp_path)
        if group.rank == 0:
            for what in names:
                pipe.send(1, what, make_boundary(what))
            announced.set()
            return pipe.drain()
        eventually(announced.is_set)
        pipe.receive(0, names[0])
        started = links[0, 1].delivered
        for what in names[1:]:
            pipe.receive(0, what)
        return started

    with members(2, layout=Layout(stages=2)) as ranks:
        assert together(ranks, act) == [None, 1 + MAX_PREFETCHED]
