"""The emulator's HCCL, called through its C interface in forked ranks without MindSpore."""

import ctypes
import multiprocessing
import os
import select
import signal
import struct
import time
from concurrent.futures import ThreadPoolExecutor, wait
from ctypes import byref, c_int, c_uint32, c_uint64, c_void_p

import numpy as np
import pytest

from tests.cann.node import create_node
from tests.cann.tensors import round_to_bfloat16, widen
from tests.cann.test_runtime import DOWNLOAD, DRIVER_ERROR, MIB, SQUARE, SYNC_TIMEOUT, UPLOAD, Runtime
from tests.cann.traces import read_trace
from tests.support.eventually import eventually

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]

SEND = 0
RECEIVE = 1
FLOAT16 = 3
FLOAT32 = 4
FLOAT64 = 10
BFLOAT16 = 11
SUM = 0
INT128 = 12
PARAMETER = 1
POINTER = 2
INTERNAL = 4
UNSUPPORTED = 5
TIMEOUT = 9
RUNTIME = 15
NETWORK = 19
AGAIN = 20
OUT_OF_MEMORY = 24
STREAM_ABORTED = 107023
EVENT_TIMEOUT = 507047
TRANSFER_TIMEOUT = 507048
TRANSFER_EXCEPTION = 507049
STOP_ON_FAILURE = 1
WITHIN_DEVICE = 3
ROOT_INFO_BYTES = 4108
VALUES = np.arange(4, dtype=np.float32)


class Item(ctypes.Structure):
    _fields_ = ("direction", c_int), ("address", c_void_p), ("count", c_uint64), ("type", c_int), ("peer", c_uint32)


def encode_config(buffer_mib=1, timeout_s=-1, magic=0xF0F0F0F0):
    """Return version 10 of HcclCommConfig."""
    return struct.pack("NII8xII256x28xi1912x", 2240, magic, 10, buffer_mib, 0, timeout_s)


class Rank(Runtime):
    def __init__(self, node, rank, barrier, root):
        super().__init__(node)
        self.rank = rank
        self.count = barrier.parties
        self.meet = barrier.wait
        self.root = root
        assert self.aclrtSetDevice(0) == 0
        self.stream = self.create("aclrtCreateStream")
        self.communicator = c_void_p()

    def share_root(self):
        self.meet()
        if self.rank == 0:
            assert self.HcclGetRootInfo(self.root) == 0
        self.meet()

    def join(self, **config):
        config = encode_config(**config)
        return self.HcclCommInitRootInfoConfig(self.count, self.root, self.rank, config, byref(self.communicator))

    def open(self, **config):
        """Create the communicator with the links to all peers."""
        self.share_root()
        assert self.join(**config) == 0
        address = self.upload(VALUES)
        assert self.start(*[(SEND, address, peer, 0) for peer in range(self.count) if peer != self.rank]) == 0
        assert self.wait() == 0
        self.meet()

    def start(self, *items, dtype=FLOAT32):
        """Queue a batch of (direction, address, peer, count), in which the count defaults to 4."""
        batch = [Item(direction, address, *(count or [4]), dtype, peer) for direction, address, peer, *count in items]
        return self.HcclBatchSendRecv((Item * len(batch))(*batch), len(batch), self.communicator, self.stream)

    def start_group(self, *items):
        """Queue (direction, address, peer, count) as a group."""
        assert self.HcclGroupStart() == 0
        for direction, address, peer, count in items:
            call = self.HcclSend if direction == SEND else self.HcclRecv
            assert call(address, count, FLOAT32, peer, self.communicator, self.stream) == 0
        assert self.start((SEND, address, peer)) == UNSUPPORTED
        return self.HcclGroupEnd()

    def start_all_to_all(self, source, sends, target, receives):
        """Queue an all-to-all of float32, with the (offset, count) of each peer that has any."""

        def pack(spans):
            offsets, counts = zip(*(spans.get(peer, (0, 0)) for peer in range(self.count)), strict=True)
            return (c_uint64 * self.count)(*counts), (c_uint64 * self.count)(*offsets), FLOAT32

        return self.HcclAlltoAllV(source, *pack(sends), target, *pack(receives), self.communicator, self.stream)

    def wait(self, timeout_ms=60_000):
        return self.aclrtSynchronizeStreamWithTimeout(self.stream, timeout_ms)

    def record_event(self, stream):
        event = self.create("aclrtCreateEventExWithFlag", 1)
        assert self.aclrtRecordEvent(event, stream) == 0
        return event

    def poll(self, event):
        """Return whether one of three queries finds the event complete."""
        is_complete = c_int()
        assert [self.aclrtQueryEventStatus(event, byref(is_complete)) for _ in range(3)] == [0] * 3
        return bool(is_complete)

    def read_trace(self):
        return read_trace(self.node.home / f"emulator/traces/{os.getpid()}.jsonl")


def on_ranks(places=((0, 0), (0, 1)), killed=None, **settings):
    """Run a test in a forked child for each (node, device). The rank `killed` must die of SIGKILL."""

    def decorate(test):
        def run_in_child(node, device, rank, barrier, root):
            os.environ.update(node.variables, ASCEND_RT_VISIBLE_DEVICES=str(device))
            try:
                test(Rank(node, rank, barrier, root))
            except BaseException:
                barrier.abort()
                raise

        def run(tmp_path):
            context = multiprocessing.get_context("fork")
            nodes = {index: create_node(tmp_path / str(index), 8, **settings) for index in dict(places)}
            shared = context.Barrier(len(places), timeout=60), context.RawArray("c", ROOT_INFO_BYTES)
            children = [
                context.Process(target=run_in_child, args=[nodes[node], device, rank, *shared])
                for rank, (node, device) in enumerate(places)
            ]
            for child in children:
                child.start()
            for child in children:
                child.join(120)
                child.kill()
            expected = [-signal.SIGKILL if rank == killed else 0 for rank in range(len(places))]
            assert [child.exitcode for child in children] == expected

        return run

    return decorate


@on_ranks(places=[(0, 0), (0, 1), (1, 0)])
def test_a_batch_moves_several_items_per_peer_across_nodes_and_is_traced(acl):
    before = acl.read_trace().resources
    acl.open(buffer_mib=3)
    assert acl.read_trace().resources["memory"] // MIB == 6
    pairs = [(peer, part) for part in range(2) for peer in range(3)]
    sends = [(SEND, acl.upload(VALUES + 100 * acl.rank + 10 * part), peer) for peer, part in pairs]
    receives = [(RECEIVE, acl.upload(VALUES), peer) for peer, _ in pairs]
    assert acl.start(*receives, *sends) == 0
    event = acl.record_event(acl.stream)
    eventually(lambda: acl.poll(event))
    assert [acl.download(address)[1] for _, address, _ in receives] == [100 * peer + 10 * i + 1 for peer, i in pairs]
    trace = acl.read_trace()
    assert trace.sent_bytes == trace.received_bytes == ({0: 64} if acl.rank == 1 else {0: 32, 1: 32})
    assert {(each.stream, each.operation) for each in trace.events if each.is_transfer} == {(1, 2)}
    assert [each.operation for each in trace.events if each.kind == "poll"] == [2]
    assert (trace.resources["communicators"], trace.resources["events"]) == (1, 1)
    assert acl.HcclCommDestroy(acl.communicator) == acl.aclrtDestroyEvent(event) == 0
    assert acl.read_trace().resources == before | {"memory": 13 * 64}


@on_ranks()
def test_a_transfer_needs_its_match_but_not_the_peers_host_and_moves_bytes_late(acl):
    acl.open()
    x, out = acl.prepare_product()
    if acl.rank == 0:
        compute = acl.create("aclrtCreateStream")
        acl.multiply(x, out, compute)
        acl.meet()
        acl.start((SEND, out, 1))
        acl.aclrtStreamWaitEvent(acl.stream, acl.record_event(compute))
        acl.start((SEND, out, 1))
        acl.meet()  # the peer receives meanwhile
        acl.start((SEND, x, 1))
        acl.aclrtMemcpy(x, 16, (VALUES + 1).tobytes(), 16, UPLOAD)
        assert acl.wait() == 0
        acl.meet()
        return
    acl.start((RECEIVE, x, 0))
    assert not acl.poll(acl.record_event(acl.stream))
    assert acl.wait(30) == SYNC_TIMEOUT
    assert acl.HcclCommDestroy(acl.communicator) == AGAIN
    acl.meet()
    acl.start((RECEIVE, out, 0))
    assert acl.wait() == 0
    assert np.isnan(acl.download(x)).all()  # sent without waiting for the kernel
    assert acl.download(out).tolist() == SQUARE
    acl.start((RECEIVE, out, 0))
    acl.meet()
    acl.meet()  # the peer's send has completed
    assert np.isnan(acl.download(out)).all()
    assert acl.wait() == 0
    assert acl.download(out).tolist() == [1, 2, 3, 4]


@on_ranks()
def test_operations_of_a_communicator_run_in_order_even_on_two_streams(acl):
    acl.open()
    acl.start((SEND, acl.upload(VALUES), 1 - acl.rank))
    acl.stream = acl.create("aclrtCreateStream")
    acl.start((RECEIVE, acl.upload(VALUES), 1 - acl.rank))
    assert acl.wait(100) == SYNC_TIMEOUT
    acl.meet()


@on_ranks(places=[(0, 0), (0, 1), (0, 2)], version="9.0.0")
def test_only_a_group_with_a_large_item_serves_a_peer_while_another_is_late(acl):
    acl.open(buffer_mib=2)
    x = acl.upload(np.full(1 << 16, acl.rank, np.float32))
    assert acl.start_group(*[(SEND, x, peer, 0) for peer in range(3) if peer != acl.rank]) == 0
    for count, status in (1 << 16, 0), (1 << 15, SYNC_TIMEOUT):
        if acl.rank == 0:
            acl.start_group((SEND, x, 2, count), (SEND, x, 1, count))
        if acl.rank == 1:
            acl.start_group((RECEIVE, x, 0, count))
            assert acl.wait(100 if status else 60_000) == status
        acl.meet()
        if acl.rank == 2:
            acl.start_group((RECEIVE, x, 0, count))
        assert acl.wait() == 0
        assert not acl.download(x, count).any()
    transfers = {(each.operation, each.is_concurrent) for each in acl.read_trace().events if each.is_transfer}
    assert transfers == {(3, True), (4, False)}
    assert acl.start_group((SEND, x, acl.rank, 4)) == 0  # an unmatched item, whose launch fails


NINE_RANKS = [divmod(rank, 8) for rank in range(9)]


def start_group_with_all(acl):
    """Exchange two large items with each peer. The ranks 0 and 8 share a lane."""
    acl.share_root()
    assert acl.join(buffer_mib=2) == 0
    count = 1 << 16
    x, out = (acl.upload(np.zeros(count, np.float32)) for _ in range(2))
    peers = [peer for peer in range(acl.count) if peer != acl.rank] * 2
    acl.start_group(*[(SEND, x, peer, count) for peer in peers], *[(RECEIVE, out, peer, count) for peer in peers])


@on_ranks(places=NINE_RANKS, version="9.0.0")
def test_the_lanes_of_cann_9_0_deadlock_on_nine_ranks(acl):
    start_group_with_all(acl)
    assert acl.wait(500) == SYNC_TIMEOUT
    acl.meet()


@on_ranks(places=NINE_RANKS)
def test_a_group_of_cann_9_1_is_a_batch(acl):
    start_group_with_all(acl)
    assert acl.wait() == 0
    assert {each.is_concurrent for each in acl.read_trace().events if each.is_transfer} == {False}
    acl.meet()


@on_ranks(places=[(0, 0)], version="8.5.0")
def test_cann_8_5_has_no_groups(acl):
    assert acl.HcclGroupStart() == UNSUPPORTED


@on_ranks(places=[(0, 0), (0, 1), (0, 2)])
def test_an_all_to_all_in_a_mesh_serves_a_peer_while_another_is_late_but_needs_every_call(acl):
    acl.open()
    x = acl.upload(VALUES + 10 * acl.rank)
    out = acl.upload(0 * VALUES)
    assert acl.start_all_to_all(x, {}, x, {}) == acl.start_all_to_all(x, {1: (0, 1 << 35)}, out, {}) == PARAMETER
    assert acl.start_all_to_all(None, {1: (0, 1)}, out, {}) == POINTER
    assert acl.start_all_to_all(None, {}, None, {}) == 0
    if acl.rank == 2:
        acl.meet()
    sends, receives = ({}, {0: (acl.rank, 2)}) if acl.rank else ({1: (1, 2), 2: (2, 2)}, {})
    assert acl.start_all_to_all(x, sends, out, receives) == 0
    if acl.rank == 1:
        assert acl.wait() == 0
    if acl.rank != 2:
        acl.meet()
    assert acl.wait() == 0
    assert acl.download(out).tolist() == [[0, 0, 0, 0], [0, 1, 2, 0], [0, 0, 2, 3]][acl.rank]
    transfers = [each for each in acl.read_trace().events if each.is_transfer]
    assert [(each.size, each.is_concurrent) for each in transfers[:3]] == [(0, True), (0, True), (8, True)]
    if acl.rank == 0:
        acl.start_all_to_all(None, {}, None, {})  # rank 1 omits this call
        acl.start_all_to_all(x, {1: (0, 1)}, out, {})
    if acl.rank == 1:
        acl.start_all_to_all(x, {}, out, {0: (0, 1)})
    assert acl.wait() == (0 if acl.rank == 2 else TRANSFER_EXCEPTION)
    acl.meet()


@on_ranks(places=[(0, 0), (1, 0)])
def test_an_all_to_all_across_nodes_blocks_the_host_in_every_call(acl):
    acl.open()
    assert acl.start_all_to_all(None, {}, None, {}) == 0
    with ThreadPoolExecutor(1, initializer=acl.aclrtSetDevice, initargs=[0]) as pool:
        if acl.rank:
            acl.meet()
        started = pool.submit(acl.start_all_to_all, None, {}, None, {})
        if not acl.rank:
            assert wait([started], 0.1).not_done
            acl.meet()
        assert started.result() == 0
    acl.meet()


@on_ranks(places=[(0, 0), (0, 1), (0, 2)])
def test_an_all_reduce_rounds_each_addition_in_ring_order(acl):
    acl.open()
    random = np.random.default_rng(0)
    values = random.normal(size=(3, 3, 400)) * 2.0 ** random.integers(-26, 13, 400)  # rank, chunk, element
    for code, encode, decode in (
        (FLOAT32, np.float32, np.float32),
        (FLOAT16, np.float16, np.float32),
        (BFLOAT16, lambda x: round_to_bfloat16(x).astype(np.uint16), lambda bits: widen(bits, "bfloat16")),
    ):
        terms = encode(values.astype(np.float32))
        sums = [
            encode(decode(encode(decode(terms[i - 2]) + decode(terms[i - 1]))) + decode(terms[i])) for i in range(3)
        ]
        x = acl.upload(terms[acl.rank])
        assert acl.HcclAllReduce(x, x, 1200, code, SUM, acl.communicator, acl.stream) == acl.wait() == 0
        expected = np.array([sums[chunk][chunk] for chunk in range(3)])
        assert acl.download(x, expected.nbytes // 4).tobytes() == expected.tobytes()
        assert expected.tobytes() != sums[0].tobytes()
    assert acl.HcclAllReduce(x, x, 4, FLOAT64, SUM, acl.communicator, acl.stream) == UNSUPPORTED


@on_ranks()
def test_bad_items_are_refused_a_fault_flips_one_bit_and_sizes_must_match(acl):
    acl.open()
    peer = 1 - acl.rank
    x = acl.upload(VALUES)
    assert acl.start((SEND, VALUES.ctypes.data, peer)) == PARAMETER
    assert acl.start((SEND, None, peer, 0)) == POINTER
    assert acl.start((SEND, x, 2)) == acl.start((SEND, x, acl.rank)) == acl.start() == PARAMETER
    assert acl.start((SEND, x, peer), dtype=INT128) == UNSUPPORTED
    assert acl.HcclSend(x, 4, FLOAT32, peer, acl.communicator, None) == POINTER
    for count, status in (0, 0), (1 << 35, PARAMETER):
        assert acl.HcclAllGather(x, x, count, FLOAT32, acl.communicator, acl.stream) == status
        assert acl.HcclBroadcast(x, count, FLOAT32, acl.rank, acl.communicator, acl.stream) == status
    if acl.rank:
        acl.node.inject("hccl_flip", device=1)
    assert (acl.HcclRecv if acl.rank else acl.HcclSend)(x, 4, FLOAT32, peer, acl.communicator, acl.stream) == 0
    assert acl.wait() == 0
    assert np.unpackbits(acl.download(x).view(np.uint8) ^ VALUES.view(np.uint8)).sum() == acl.rank
    acl.start((acl.rank, x, peer, 3 + acl.rank))
    assert acl.wait() == TRANSFER_EXCEPTION


@on_ranks(places=[(0, 0), (0, 0)])
def test_two_ranks_on_one_device_are_refused(acl):
    acl.share_root()
    assert acl.join() == PARAMETER


@on_ranks(places=[(0, 0)], memory_gib=1 / 4)
def test_setup_checks_its_configuration_thread_and_memory(acl):
    assert acl.HcclGetCommConfigCapability() > 8
    assert acl.join() == PARAMETER  # no root info
    acl.share_root()
    assert acl.join(magic=0) == acl.join(buffer_mib=0) == PARAMETER
    with ThreadPoolExecutor() as pool:
        assert pool.submit(acl.join).result() == RUNTIME
    assert acl.HcclCommInitRootInfo(1, acl.root, 0, byref(acl.communicator)) == OUT_OF_MEMORY
    assert acl.join() == PARAMETER  # a used root info


@on_ranks(connect_timeout_s=0.2)
def test_setup_waits_for_all_ranks_until_the_timeout(acl):
    acl.share_root()
    if acl.rank:
        acl.node.inject("hccl_setup_fails", device=1)
    assert acl.join() == (NETWORK if acl.rank else TIMEOUT)
    os.environ["HCCL_CONNECT_TIMEOUT"] = "119"
    acl.share_root()
    assert acl.rank or acl.join() == PARAMETER


@on_ranks()
def test_setup_and_the_first_use_of_a_link_block_only_their_thread(acl):
    x = acl.upload(VALUES)
    if acl.rank:
        acl.node.inject("hccl_setup_hangs", device=1)
    acl.share_root()
    with ThreadPoolExecutor(1, initializer=acl.aclrtSetDevice, initargs=[0]) as pool:
        joined = pool.submit(acl.join)
        assert wait([joined], 0.1).not_done
        assert acl.download(x).tolist() == VALUES.tolist()
        acl.meet()
        if acl.rank:
            acl.node.repair()
        assert joined.result() == 0
        if acl.rank:
            started = pool.submit(acl.start, (SEND, x, 0))
            assert wait([started], 0.3).not_done
            assert acl.HcclCommDestroy(acl.communicator) == 0
            assert started.result() in (INTERNAL, PARAMETER)
    acl.meet()


def block_on_dead_peer(acl, **config):
    """Kill rank 1 after it has begun to send. In rank 0, return the buffer and the event of the blocked receive."""
    acl.aclrtSetStreamFailureMode(acl.stream, STOP_ON_FAILURE)
    acl.open(**config)
    x = acl.upload(VALUES)
    [peer] = {int(file.stem) for file in (acl.node.home / "emulator/traces").iterdir()} - {os.getpid()}
    peer_exit = os.pidfd_open(peer)
    acl.meet()
    if acl.rank:
        acl.start((SEND, x, 0))
        acl.wait(1)
        os.kill(os.getpid(), signal.SIGKILL)
    select.select([peer_exit], [], [])
    assert acl.start((RECEIVE, x, 1)) == 0
    event = acl.record_event(acl.stream)
    assert not acl.poll(event)
    return x, event


@on_ranks(killed=1)
def test_a_dead_peer_blocks_the_stream_until_the_timeout_fails_the_device(acl):
    start = time.monotonic()
    block_on_dead_peer(acl, timeout_s=1)
    error = c_int(-1)
    assert acl.HcclGetCommAsyncError(acl.communicator, byref(error)) == error.value == 0
    cpu_seconds = time.process_time()
    assert acl.wait() == acl.aclrtSynchronizeStream(None) == TRANSFER_TIMEOUT
    assert time.monotonic() - start > 1
    assert time.process_time() - cpu_seconds < 0.2


@on_ranks(killed=1)
def test_an_abort_frees_the_stream_but_not_its_events_or_communicator(acl):
    x, event = block_on_dead_peer(acl)
    dependent = acl.create("aclrtCreateStream")
    acl.aclrtStreamWaitEvent(dependent, event)
    assert acl.aclrtStreamAbort(acl.stream) == acl.wait() == 0
    assert not acl.poll(event)
    assert acl.aclrtSynchronizeEvent(event) == STREAM_ABORTED
    assert acl.aclrtSynchronizeStreamWithTimeout(dependent, 30) == SYNC_TIMEOUT
    assert acl.start((SEND, x, 1)) == INTERNAL
    assert acl.aclrtDestroyStreamForce(dependent) == acl.HcclCommDestroy(acl.communicator) == 0
    assert acl.aclrtMemsetAsync(x, 16, 0, 16, acl.stream) == acl.aclrtSynchronizeDevice() == 0
    assert acl.download(x).tolist() == [0] * 4


@on_ranks()
def test_another_stream_reads_stale_bytes_unless_it_waits_for_the_transfer(acl):
    acl.open()
    x, early, late = (acl.upload(VALUES + 10 * acl.rank) for _ in range(3))
    reader = acl.create("aclrtCreateStream")
    assert acl.start((RECEIVE if acl.rank == 0 else SEND, x, 1 - acl.rank)) == 0
    assert acl.aclrtMemcpyAsync(early, 16, x, 16, WITHIN_DEVICE, reader) == 0
    assert acl.aclrtStreamWaitEvent(reader, acl.record_event(acl.stream)) == 0
    assert acl.aclrtMemcpyAsync(late, 16, x, 16, WITHIN_DEVICE, reader) == acl.aclrtSynchronizeStream(reader) == 0
    assert [acl.download(each)[1] == 11 for each in (early, late)] == [acl.rank == 1, True]
    assert [each.operation for each in acl.read_trace().events if each.kind == "stream_wait"] == [2]


@on_ranks(killed=1)
def test_the_abort_of_a_waiting_stream_discards_its_tasks_and_a_wait_can_time_out(acl):
    _, event = block_on_dead_peer(acl)
    acl.aclrtStreamAbort(acl.stream)
    y = acl.upload(VALUES)
    first, second = (acl.create("aclrtCreateStream") for _ in range(2))
    for stream in first, second:
        assert acl.aclrtStreamWaitEvent(stream, event) == acl.aclrtMemsetAsync(y, 16, 0, 16, stream) == 0
    assert acl.aclrtStreamAbort(first) == acl.aclrtSynchronizeStream(first) == 0
    assert acl.download(y).tolist() == VALUES.tolist()
    assert acl.aclrtSetOpWaitTimeout(1) == 0
    assert acl.aclrtSynchronizeStream(second) == EVENT_TIMEOUT


@on_ranks(killed=1)
def test_a_failed_abort_leaves_the_device_unusable(acl):
    x, _ = block_on_dead_peer(acl)
    acl.node.inject("abort_fails")
    assert acl.aclrtStreamAbort(acl.stream) == DRIVER_ERROR
    acl.node.repair()
    assert acl.aclrtSynchronizeStream(acl.create("aclrtCreateStream")) == DRIVER_ERROR
    assert acl.aclrtMemcpy(bytes(16), 16, x, 16, DOWNLOAD) == DRIVER_ERROR


@on_ranks(killed=1)
def test_a_hanging_abort_blocks_the_device(acl):
    x, _ = block_on_dead_peer(acl)
    acl.node.inject("abort_hangs")
    aborted = ThreadPoolExecutor().submit(acl.aclrtDestroyStreamForce, acl.stream)
    eventually(lambda: acl.aclrtMemsetAsync(x, 16, 0, 16, None) or acl.aclrtSynchronizeStreamWithTimeout(None, 50))
    acl.node.repair()
    assert acl.aclrtSynchronizeStreamWithTimeout(None, 50) == SYNC_TIMEOUT
    assert not aborted.done()
    os._exit(0)  # a normal exit would wait for the thread


@on_ranks(shapes_only=True)
def test_the_shapes_only_mode_counts_large_payloads_and_moves_small_ones(acl):
    acl.open()
    size = 32 << 30
    large = acl.create("aclrtMalloc", size, 0)
    small = acl.upload(VALUES + acl.rank)
    acl.start((acl.rank, large, 1 - acl.rank, size // 4), (acl.rank, small, 1 - acl.rank))
    assert acl.wait() == 0
    assert acl.download(small).tolist() == VALUES.tolist()
    trace = acl.read_trace()
    assert (trace.received_bytes if acl.rank else trace.sent_bytes) == {1 - acl.rank: size + 16}
