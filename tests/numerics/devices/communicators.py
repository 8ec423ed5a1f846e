"""Functions that run in the processes of one group on the CANN emulator; see test_communicators.py."""

import os
import time
from datetime import timedelta
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import mindspore as ms
import numpy as np

from tests.cann.traces import read_trace, record
from tests.support.eventually import eventually
from workers.collectives import side_channel
from workers.collectives.links import listen
from workers.collectives.rendezvous import form_group
from workers.common.errors import DeviceUnusable, PeerLost
from workers.common.messages.reason import Reason, kinds_in
from workers.common.wire.activity import Activity, ActivityPage
from workers.common.wire.protocol import Member, Plan
from workers.compute.checks import exchanges
from workers.compute.device.arrays import DeviceArray, borrow, make_empty, make_zeros, to_host, upload
from workers.compute.device.transfer import configure_transfer
from workers.compute.transport import hccl_group
from workers.compute.transport.hccl import TRAFFIC, addresses_views
from workers.compute.transport.host import HostCommunicator
from workers.compute.transport.sums import view_range

TYPES = "float32", "float16", "bfloat16", "float64", "int8", "uint8", "int16", "int32", "int64", "bool"
SHAPES = (), (1,), (0,), (7, 3), (2, 0), (16411,)
RANK = SimpleNamespace()
READS = {
    "none": id,
    "asnumpy": lambda x: x.asnumpy(),
    "bool": bool,
    "nonzero": lambda x: ms.mint.nonzero(x).shape,
    "full queue": lambda x: [x + 1 for _ in range(2500)],
}
"""What a program may do while its compute stream is blocked."""


def start():
    """Open the device, with MindSpore's launch threads, which a rank uses only on five or more cores."""
    ms.set_context(mode=ms.PYNATIVE_MODE)
    configure_transfer()
    RANK.page = ActivityPage(Path(f"phase-{os.getpid()}"))
    side_channel.HEARTBEAT_SECONDS = 0.25
    hccl_group.HEARTBEAT_SECONDS = 0.25
    assert addresses_views()


def open_listeners():
    RANK.listeners = listen("127.0.0.1"), listen("127.0.0.1")
    return [listener.address for listener in RANK.listeners]


def connect(rank, addresses, step_timeout, mesh, closes=False):
    """Form a group with both communicators."""
    main, side = zip(*addresses, strict=True)
    members = tuple(Member(index, index, address, 0, 0) for index, address in enumerate(main))
    plan = Plan("job", 1, 1, members, "00", None)
    ranks = tuple(range(len(members)))
    with RANK.listeners[0].socket:
        RANK.group = form_group(plan, rank, RANK.listeners[0], timedelta(seconds=60))
    RANK.hccl = hccl_group.HcclGroup(RANK.group, [ranks], RANK.page, step_timeout, mesh)
    if closes:
        return close_during_set_up(plan, side)
    RANK.hccl.start(plan, side, RANK.listeners[1])
    assert RANK.hccl.is_settled.wait(60)
    assert RANK.hccl.error is None, RANK.hccl.error
    RANK.communicators = {"host": HostCommunicator(RANK.group), "hccl": RANK.hccl.create_communicators()[ranks]}
    RANK.peers = [peer for peer in ranks if peer != rank]
    return None


def close_during_set_up(plan, side):
    """The last rank closes just before the root info is exchanged, which the others could otherwise finish alone."""
    gather = hccl_group.all_gather

    def close_and_gather(group, value, kind):
        if kind is bytes and group.rank == group.size - 1:
            RANK.hccl.close()
        elif kind is bytes:
            time.sleep(0.2)
        return gather(group, value, kind)

    with patch.object(hccl_group, "all_gather", close_and_gather):
        RANK.hccl.start(plan, side, RANK.listeners[1])
        eventually(lambda: RANK.hccl.error or RANK.hccl._streams, 10)
        eventually(lambda: not RANK.hccl._is_initializing, 10)
    return disconnect()


def disconnect():
    """End the generation as the session does. Return the codes of the reason to exit, if there is one."""
    RANK.group.close()
    hccl_group.close_groups()
    try:
        hccl_group.confirm_device()
    except DeviceUnusable as error:
        return kinds_in(Reason.from_error(error))
    return None


def read_own_trace():
    return read_trace(Path(os.environ["ASCEND_HOME_PATH"], f"emulator/traces/{os.getpid()}.jsonl"))


def was_concurrent():
    """Return whether the latest transfer served its peers concurrently."""
    return [event for event in read_own_trace().events if event.is_transfer][-1].is_concurrent


def count_communicators():
    eventually(lambda: not any(group._closer.is_alive() for group in hccl_group._groups), 30)
    return read_own_trace().resources["communicators"]


def draw(sender, receiver, shape, dtype):
    values = np.random.default_rng([sender, receiver, *shape]).integers(0, 2 if dtype == "bool" else 100, shape)
    return np.asarray(values, np.float32).astype(dtype)


def exchange_arrays(transport, source, destination):
    """Exchange arrays of all types and shapes with all peers. Return the number of right ones."""
    rank = RANK.group.rank
    cases = [(shape, dtype) for dtype in TYPES for shape in SHAPES]
    place = {"host": np.copy, "device": upload, "borrowed": borrow}
    sends = {peer: [place[source](draw(rank, peer, *case)) for case in cases] for peer in RANK.peers}
    receives = {peer: [place[destination](np.zeros(*case)) for case in cases] for peer in RANK.peers}
    RANK.communicators[transport].start(sends, receives, len(cases) if source == "device" else 0).wait()
    found = {peer: [to_host(item).tobytes() for item in items] for peer, items in receives.items()}
    return sum(
        data == draw(peer, rank, *case).tobytes()
        for peer in found
        for data, case in zip(found[peer], cases, strict=True)
    )


def exchange_views(transport):
    """Each peer fills three elements in the middle of this rank's vector."""
    values = upload(np.arange(10, dtype=np.float16) + 100 * RANK.group.rank)
    into = make_zeros((13,), np.float16)
    sends = {peer: [view_range(values, 1, 2), view_range(values, 5, 7)] for peer in RANK.peers}
    receives = {
        peer: [view_range(into, 4 * peer + 1, 4 * peer + 2), view_range(into, 4 * peer + 2, 4 * peer + 4)]
        for peer in RANK.peers
    }
    RANK.communicators[transport].start(sends, receives, 3).wait()
    return to_host(into).tolist()


def pass_around(transport, turns):
    """Pass a value around the ring, with queued kernels that produce each array and that read each buffer before it."""
    group = RANK.group
    one = upload(np.ones(1000, np.float32))
    value = upload(np.full(1000, 1000 * group.rank, np.float32))
    into = make_zeros((1000,), np.float32)
    total = make_zeros((1000,), np.float32)
    for turn in range(turns):
        total = total + into
        for _ in range(20):
            value = value + one
        sends = {(group.rank + 1) % group.size: [value]}
        RANK.communicators[transport].start(sends, {(group.rank - 1) % group.size: [into]}, turn % 2).wait()
        value = into + one
    return set(to_host(value).tolist()), set(to_host(total).tolist())


def pass_around_without_host(turns):
    """Also return the waits of the compute stream, and how many exchanges the host has awaited before the last."""
    with record() as trace, RANK.communicators["hccl"].queueing_waits():
        values = pass_around("hccl", turns)
    waits = [event for event in trace.events if event.kind in ("stream_wait", "poll")]
    queued = [event.operation for event in waits if event.kind == "stream_wait"]
    polled = [event.operation for event in takewhile(lambda event: event.operation != queued[-1], waits)]
    return values, len(queued), max(each for each in queued if polled.count(each) > 1) - queued[0] + 1


def queue_behind(peer, read):
    """Add to a tensor before and after a stream wait. Return whether a peer was lost, and the tensor or why to exit."""
    communicator = RANK.communicators["hccl"]
    state = upload(np.ones(1, np.float32)).tensor
    is_lost = False
    try:
        with communicator.queueing_waits():
            state.add_(1)
            communicator.start({}, {peer: [make_empty((3,), np.float32)]}).wait()
            state.add_(10)
            Path(os.environ["ASCEND_HOME_PATH"], f"queued-{os.getpid()}").touch()
            READS[read](state)
    except PeerLost:
        is_lost = True
    return is_lost, disconnect() or state.item()


def leave_queued_peers():
    home = Path(os.environ["ASCEND_HOME_PATH"])
    eventually(lambda: len([*home.glob("queued-*")]) == len(RANK.peers), 30)
    for path in home.glob("queued-*"):
        path.unlink()
    return disconnect()


def overlap_exchanges(transport):
    """Start exchanges of temporary arrays, reuse the free memory, and wait only for an empty exchange after them."""
    communicator = RANK.communicators[transport]
    receives = [{peer: [np.zeros(500, np.int32)] for peer in RANK.peers} for _ in range(4)]
    before = TRAFFIC.sent
    for number, into in enumerate(receives):
        communicator.start({peer: [upload(np.full(500, number + 1, np.int32))] for peer in RANK.peers}, into)
        upload(np.full(500, -1, np.int32))
    communicator.start({}, {}).wait()
    return [
        {*np.concatenate([array for [array] in into.values()]).tolist()} for into in receives
    ], TRAFFIC.sent - before


def exchange_layer():
    """Run the doctor's all-to-all. Return the senders of each tensor's ends, and whether all bytes were sent."""
    ring = exchanges.Ring(RANK.group.rank, RANK.group.size, 1 << 26)
    received = ring.create_layer()
    sent = [upload(np.full(each.shape, ring.rank, np.float32)) for each in received]
    before = TRAFFIC.sent
    exchanges.time_exchange(lambda: ring.start_all_to_all(RANK.communicators["hccl"], sent, received), received)
    ends = {(*to_host(each).flat[[0, -1]].tolist(),) for each in received}
    return ends, TRAFFIC.sent - before == sum(each.nbytes for each in sent), was_concurrent()


def transfer_large(transport, size):
    """Rank 0 sends one array to rank 1, which returns its ends."""
    if RANK.group.rank > 1:
        return None
    array = make_empty((size,), np.uint8)
    ends = view_range(array, 0, 3), view_range(array, size - 3, size)
    for number, end in enumerate(ends):
        end[...] = np.full(3, (number + 1) * (1 - RANK.group.rank), np.uint8)
    parts = {1 - RANK.group.rank: [array]}
    RANK.communicators[transport].start(*((parts, {}) if RANK.group.rank == 0 else ({}, parts))).wait()
    return [to_host(end).tolist() for end in ends]


def receive_from(transport, peer, max_arrays=0):
    """Return the value, or else the lost rank and the codes of the reason. Also the activities and the CPU share."""
    into = make_zeros((3,), np.float32)
    activities = []
    RANK.page.enter(Activity.COMPUTE, 0)
    RANK.page.on_change = activities.append
    began = time.monotonic(), time.thread_time()
    try:
        RANK.communicators[transport].start({}, {peer: [into]}, max_arrays).wait()
        outcome = to_host(into).tolist()
    except PeerLost as error:
        outcome = error.rank, kinds_in(Reason.from_error(error))
    return outcome, activities, (time.thread_time() - began[1]) / (time.monotonic() - began[0])


def work_and_send(seconds):
    time.sleep(seconds)
    RANK.communicators["hccl"].start({peer: [np.ones(3, np.float32)] for peer in RANK.peers}, {}).wait()


def synchronize_during_receive(peer):
    """Block outside of `wait`, where only the background threads can end the transfer."""
    exchange = RANK.communicators["hccl"].start({}, {peer: [make_empty((3,), np.float32)]})
    ms.runtime.synchronize()
    try:
        exchange.wait()
    except PeerLost as error:
        return error.rank
    return None


def add_on_device():
    value = upload(np.ones(2, np.float32))
    assert isinstance(value, DeviceArray)
    return to_host(value + value).tolist()
