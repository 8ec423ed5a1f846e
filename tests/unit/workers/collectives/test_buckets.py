"""The bucketed all-reduce overlaps the backward pass, works in place, and keeps the summation order."""

import threading
from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace

from tests.support.eventually import eventually
from tests.unit.workers.collectives.test_collectives import members, together
from workers.collectives.group import Outgoing
from workers.collectives.reduce import create_all_reduce
from workers.common.errors import PeerLost, StepAborted
from workers.common.wire.headers import Header, MicroBatchRecord
from workers.common.wire.protocol import Layout
from workers.numerics.flat_buffer import aligned_zeros, lay_out
from workers.numerics.mesh import find_groups
from workers.numerics.records import pack_records
from workers.numerics.reduction import cover, split
from workers.numerics.rounding import rounded

LAYOUT = lay_out(
    [
        ("narrow", "rounded", (150,)),
        ("empty", "gradient", (0,)),
        ("small", "gradient", (7, 3)),
        ("large", "gradient", (301,)),
        ("mean", "mean", (5,)),
        ("count", "sum", (3,)),
        ("peak", "max", (2, 2)),
    ]
)
SLOTS = {slot.name: slot for slot in LAYOUT.slots}
BACKWARD = list(reversed(SLOTS))
INSIDE_LARGE = slice(256, 384)
"""A bucket that holds only values of the slot "large"."""


@pytest.fixture(autouse=True)
def small_messages(monkeypatch):
    monkeypatch.setattr("workers.collectives.buckets.BUCKET", 128)
    monkeypatch.setattr("workers.collectives.tree.PIECE", 16)
    monkeypatch.setattr("workers.collectives.group.MIN_SHARED_BYTES", 1)


LEAVES = np.random.default_rng(0).standard_normal((3, 7, LAYOUT.size), np.float32)
"""Gradients by step and micro-batch."""


def partial_sum(slot, step, begin, end):
    if end - begin == 1:
        values = slot.cut(LEAVES[step, begin])
    else:
        middle = split(begin, end)
        add = np.maximum if slot.kind == "max" else np.add
        values = add(partial_sum(slot, step, begin, middle), partial_sum(slot, step, middle, end))
    return rounded(values) if slot.kind == "rounded" else values


def expected(step, micro_batch_count):
    flat = LAYOUT.empty()
    divisors = {"rounded": 3 * micro_batch_count, "gradient": 3 * micro_batch_count, "mean": 5 * micro_batch_count}
    for slot in LAYOUT.slots:
        values = partial_sum(slot, step, 0, micro_batch_count) / np.float32(divisors.get(slot.kind, 1))
        slot.cut(flat)[:] = rounded(values) if slot.kind == "rounded" else values
    return flat.tobytes()


class Worker:
    """A rank whose first accumulation buffer is also its result."""

    def __init__(self, rank, group, micro_batch_count, *, overlaps=True):
        self.groups = find_groups(rank.plan, rank.rank)
        self.micro_batch_count = micro_batch_count
        zeros = group.memory.floats if group.memory else aligned_zeros
        self.reduce = create_all_reduce(rank.plan, group, self.groups, LAYOUT, zeros, overlaps=overlaps)
        self.mine = {node: LAYOUT.empty(zeros) for node in cover(micro_batch_count, *self.groups.micro_batches)}
        self.result = next(iter(self.mine.values()), LAYOUT.empty())

    def begin(self, step):
        self.step = step
        for slot in LAYOUT.slots:
            slot.cut(self.result)[:] = np.nan  # as an optimizer may, while a peer is still in the previous step
        self.sums = SimpleNamespace(sums=self.mine, on_ready=lambda name: None)
        self.reduce.begin((0, step), self.micro_batch_count, self.result, self.sums)

    def produce(self, names):
        for name in names:
            for node, flat in self.mine.items():
                SLOTS[name].cut(flat)[:] = partial_sum(SLOTS[name], self.step, *node)
            if self.mine:
                self.sums.on_ready(name)

    def finish(self):
        records = pack_records(
            MicroBatchRecord(micro_batch, 5, 0.0, 3.0, b"", {}) for node in self.mine for micro_batch in range(*node)
        )
        header = Header(0, 0, 1, False, b"", records if self.groups.reports_loss else ())
        self.totals = self.reduce.collect(header, self.micro_batch_count, self.mine)
        self.reduce.finish(self.totals, self.result)
        return self.result.tobytes()

    def run(self, step, names):
        self.begin(step)
        self.produce(names)
        return self.finish()

    def barrier(self):
        self.reduce.gather_headers(Header(0, 0, 1, False, b"", ()))


@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize(
    ("count", "occupied", "transport"),
    [
        (2, 7, {"nodes": 2}),
        (4, 7, {"near": 4}),
        (3, 2, {"near": 3, "nodes": 2}),
        (5, 7, {"near": 5, "is_grid": True}),
        (5, 3, {"nodes": 2, "is_grid": True}),
    ],
)
def test_the_sum_is_exact_in_place_whatever_order_each_rank_produces(count, occupied, transport, overlaps):
    def act(rank, group):
        worker = Worker(rank, group, occupied, overlaps=overlaps)
        rng = np.random.default_rng(rank.rank)
        found = [worker.run(step, rng.permutation(BACKWARD)) for step in range(3)]
        worker.barrier()
        return found

    with members(count, 7, **transport) as ranks:
        assert together(ranks, act) == [[expected(step, occupied) for step in range(3)]] * count


@pytest.mark.parametrize("transport", [{"nodes": 2}, {"nodes": 2, "near": 2}])
@pytest.mark.parametrize(("order", "step"), [(BACKWARD, 0), (list(SLOTS), 1)], ids=["reversed", "observed order"])
def test_a_peers_gradients_arrive_before_the_backward_pass_ends(transport, order, step):
    def act(rank, group):
        worker = Worker(rank, group, 2)
        for earlier in range(step):
            worker.run(earlier, order)
        worker.begin(step)
        worker.produce(order[:-1])
        total = LEAVES[step, 0, INSIDE_LARGE] + LEAVES[step, 1, INSIDE_LARGE]
        eventually(lambda: np.array_equal(worker.result[INSIDE_LARGE], total))
        worker.produce(order[-1:])
        found = worker.finish()
        worker.barrier()
        return found

    with members(2, 2, **transport) as ranks:
        assert together(ranks, act) == [expected(step, 2)] * 2


def test_one_rank_sends_the_order_of_the_buckets_once():
    def act(rank, group):
        worker = Worker(rank, group, 3)
        senders = []
        for step in range(2):
            worker.run(step, BACKWARD)
            senders.append([bool(header.bucket_order) for header in worker.totals.headers])
        worker.barrier()
        return senders

    with members(3, 3) as ranks:
        assert together(ranks, act) == [[[True, False, False], [False] * 3]] * 3


def test_model_parallel_traffic_continues_while_a_bucket_waits():
    first_replica_done = threading.Event()

    def act(rank, group):
        worker = Worker(rank, group, 2)
        neighbour = rank.rank ^ 1
        assert rank.rank < 2 or first_replica_done.wait(10)
        worker.begin(0)
        for name in BACKWARD:
            worker.produce([name])
            received = group.exchange({neighbour: Outgoing(name.encode())}, {neighbour: ()})
            assert received[neighbour].header == name.encode()
        first_replica_done.set()
        return worker.finish()

    with members(4, nodes=4, layout=Layout(tensor=2)) as ranks:
        plan = ranks[0].plan
        assigned = tuple(replace(each, begin=each.rank // 2, end=each.rank // 2 + 1) for each in plan.members)
        for rank in ranks:
            rank.plan = replace(plan, members=assigned)
        assert together(ranks, act) == [expected(0, 2)] * 4


@pytest.mark.parametrize("error", [PeerLost, StepAborted, ArithmeticError])
def test_a_failure_with_buckets_in_flight_ends_the_step_and_the_thread(error):
    may_leave = threading.Event()

    def act(rank, group):
        if rank.rank == 1:
            return may_leave.wait(10)
        worker = Worker(rank, group, 2)
        worker.begin(0)
        worker.produce(BACKWARD)
        try:
            if error is ArithmeticError:
                raise error  # in user code, while the peer is stalled
            may_leave.set() if error is PeerLost else group._abort_signal.set("a newer plan")
            return worker.finish()
        finally:
            group.close()
            may_leave.set()

    with members(2, 2, nodes=2) as ranks:
        raised, was_released = together(ranks, act)
    assert (type(raised), was_released) == (error, True)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("muster-communication")]
