"""All all-reduces on up to 24 ranks and three nodes, with each modeled version of CANN.

The ranks are forked processes with the real communicators and the emulator's library. NumPy adds instead of MindSpore.
"""

import ctypes
import gc
import hashlib
import multiprocessing
import os
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from itertools import accumulate, pairwise

import numpy as np
import pytest

from tests.cann.node import VERSIONS, create_node
from tests.cann.traces import read_trace
from workers.collectives.links import listen
from workers.collectives.rendezvous import form_group
from workers.collectives.side_channel import all_gather
from workers.common.wire.activity import ActivityPage
from workers.common.wire.hccl import MESH_CHIP, MESH_DEVICES, name_mesh
from workers.common.wire.protocol import Member, Plan
from workers.compute.transport import all_reduce, hccl, hccl_group, sums
from workers.compute.transport import hccl_library as cann
from workers.numerics.reduction import combine, combine_below, cover
from workers.numerics.rounds import Buckets, plan_level, plan_two_levels

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]

RANK_COUNTS = 5, 8, 9, 12, 24
MICRO_BATCHES = 24
SIZES = 20_001, 3, 700, 9000
ROUND_ELEMENTS = 15_000
TIMEOUT_SECONDS = 120
FLOAT32 = np.dtype(np.float32)


@dataclass(eq=False)
class Vector:
    """What the transport needs of a DeviceArray and its tensor."""

    address: int
    size: int
    dtype = FLOAT32
    device = "Ascend"
    ndim = 1

    @property
    def tensor(self):
        return self

    @property
    def nbytes(self):
        return self.size * FLOAT32.itemsize

    def data_ptr(self):
        return self.address

    def is_contiguous(self):
        return True

    def read(self):
        values = np.empty(self.size, FLOAT32)
        cann.call("aclrtMemcpy", values.ctypes.data, self.nbytes, self.address, self.nbytes, cann.TO_HOST)
        return values

    def write(self, values):
        cann.call("aclrtMemcpy", self.address, self.nbytes, values.ctypes.data, self.nbytes, cann.TO_DEVICE)
        return self

    def __setitem__(self, _, other):
        self.write(other.read())

    def __add__(self, other):
        return upload(self.read() + other.read())

    def add_(self, other):
        self.write(self.read() + other.read())


def make_empty(shape, dtype=FLOAT32):
    return Vector(cann.create("aclrtMalloc", dtype.itemsize * max(1, *shape), 0), *shape)


def upload(values):
    return make_empty(values.shape).write(values)


def view_range(vector, begin, end):
    return Vector(vector.address + begin * FLOAT32.itemsize, end - begin)


def split_rows(vector, sizes):
    return [view_range(vector, *bounds) for bounds in pairwise(accumulate(sizes, initial=0))]


def open_device(node, device):
    os.environ.update(node.variables, ASCEND_RT_VISIBLE_DEVICES=str(device))
    cann.RUNTIME_LIBRARY = str(node.home / "lib64" / cann.RUNTIME_LIBRARY)
    cann.HCCL_LIBRARY = cann.RUNTIME_LIBRARY
    assert ctypes.CDLL(cann.RUNTIME_LIBRARY).aclrtSetDevice(0) == 0
    compute_stream = cann.create("aclrtCreateStream")
    hccl.get_compute_stream = lambda: compute_stream
    hccl.DeviceArray = Vector
    sums.split_rows = split_rows
    for module in all_reduce, sums:
        module.make_empty = make_empty
        module.view_range = view_range


def save_cpu_time():
    """The ranks share few cores, so they poll rarely. A collection would copy all pages of the parent."""
    gc.disable()
    hccl_group.POLL_SECONDS = 0.03
    hccl.SLEEP_SHARE = 1
    hccl.MAX_SLEEP_SECONDS = 0.03


def hash_totals(totals):
    return hashlib.sha256(b"".join(total.tobytes() for total in totals)).hexdigest()


def list_blocks(count):
    return [tuple(range(count)[begin : begin + MESH_DEVICES]) for begin in range(0, count, MESH_DEVICES)]


def create_two_levels(communicators, rank, nodes, buckets, own):
    levels = plan_two_levels(rank, nodes, buckets, ROUND_ELEMENTS, list_blocks(len(nodes)))
    whole = communicators[tuple(nodes)]
    return all_reduce.TwoLevelAllReduce((communicators.get(tuple(levels[0].nodes)), whole), levels, own, FLOAT32)


def reduce_each_way(communicators, rank, ranks, leaves):
    """Return the hashes of the tensor-parallel all-reduce, and of the gradients' ones, which overwrite the sums."""
    communicator = communicators[ranks]
    bounds = [MICRO_BATCHES * index // len(ranks) for index in range(len(ranks) + 1)]
    nodes = {member: cover(MICRO_BATCHES, *span) for member, span in enumerate(pairwise(bounds))}
    own, again = (
        [{node: upload(combine_below(node, each, np.add)) for node in nodes[rank]} for each in leaves] for _ in range(2)
    )
    reduction = sums.AllReduce(sums.SumTree(communicator, rank, MICRO_BATCHES, nodes), [[*x.values()] for x in own])
    reduction.add()
    first = hash_totals(total.read() for total in reduction.finish())
    buckets = Buckets(SIZES, [ranks] * len(SIZES), range(len(SIZES)))
    found = []
    if len(ranks) > MESH_DEVICES:
        found.append(create_two_levels(communicators, rank, nodes, buckets, again).finish())
    level = plan_level(rank, nodes, buckets, ROUND_ELEMENTS)
    found.append(all_reduce.DeviceAllReduce(communicator, level, own, FLOAT32).finish())
    return {first, *(hash_totals(totals[bucket].read() for bucket in range(len(SIZES))) for totals in found)}


def run_rank(nodes, rank, listeners, leaves, expected):
    index, device = divmod(rank, MESH_DEVICES)
    node = nodes[index]
    open_device(node, device)
    save_cpu_time()
    members = tuple(Member(number, number, main.address, 0, 0) for number, (main, _) in enumerate(listeners))
    plan = Plan("job", 1, 1, members, "00", None)
    group = form_group(plan, rank, listeners[rank][0], timedelta(seconds=TIMEOUT_SECONDS))
    wanted = [tuple(range(count)) for count in RANK_COUNTS if rank < count]
    wanted += {block for count in RANK_COUNTS for block in list_blocks(count)[1:] if rank in block and len(block) > 1}
    page = ActivityPage(node.home / f"phase-{rank}")
    mesh = name_mesh(MESH_CHIP, str(index), str(device))
    opening = hccl_group.HcclGroup(group, wanted, page, TIMEOUT_SECONDS, mesh)
    opening.start(plan, [side.address for _, side in listeners], listeners[rank][1])
    assert opening.is_settled.wait(TIMEOUT_SECONDS)
    assert opening.error is None, opening.error
    communicators = opening.create_communicators()
    for count in RANK_COUNTS:
        all_gather(group, 0, int)  # the other ranks wait without polling
        if rank < count:
            ranks = tuple(range(count))
            assert reduce_each_way(communicators, rank, ranks, leaves) == {expected}, f"{count} ranks"
        if rank == 0:
            events = read_trace(node.home / f"emulator/traces/{os.getpid()}.jsonl").events
            assert [each for each in events if each.is_transfer][-1].is_concurrent == (count <= MESH_DEVICES)
            assert "wait" not in {each.kind for each in events}, "no call has blocked the host"
    return group


@pytest.mark.sample(1)
@pytest.mark.parametrize("version", VERSIONS)
def test_every_rank_count_has_one_ranks_hash(tmp_path, version):
    count = max(RANK_COUNTS)
    nodes = [create_node(tmp_path / str(index), MESH_DEVICES, version=version) for index in range(3)]
    random = np.random.default_rng(0)
    values = [random.standard_normal((MICRO_BATCHES, size), np.float32) for size in SIZES]
    leaves = [{(index, index + 1): row for index, row in enumerate(each)} for each in values]
    expected = hash_totals(combine(MICRO_BATCHES, each, np.add) for each in leaves)
    assert expected != hash_totals(map(sum, values)), "the order of the additions matters"
    listeners = [(listen("127.0.0.1"), listen("127.0.0.1")) for _ in range(count)]
    context = multiprocessing.get_context("fork")
    ended = context.Barrier(count, timeout=TIMEOUT_SECONDS)

    def run(rank):
        with closing(run_rank(nodes, rank, listeners, leaves, expected)):
            ended.wait()  # an earlier exit would look like a lost peer

    children = [context.Process(target=run, args=[rank]) for rank in range(count)]
    try:
        for child in children:
            child.start()
        for child in children:
            child.join(2 * TIMEOUT_SECONDS)
            assert child.exitcode == 0
    finally:
        for child in children:
            child.kill()
        for pair in listeners:
            for listener in pair:
                listener.socket.close()
