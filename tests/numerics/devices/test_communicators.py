"""One contract for the host's and HCCL's communicators, and HCCL's failures, with three ranks on the CANN emulator."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cann.node import create_node
from tests.cann.worker import Worker
from tests.numerics.devices import communicators as ranks
from workers.collectives.side_channel import MIN_STALL_SECONDS
from workers.common.wire.activity import Activity
from workers.compute.transport.hccl import MAX_QUEUED_WAITS

pytestmark = pytest.mark.mindspore
SIZE = 3
BOTH = pytest.mark.parametrize("transport", ["host", "hccl"])


class Members:
    def __init__(self, node):
        self.node = node
        self.workers = [Worker(node, device) for device in range(SIZE)]
        self.pool = ThreadPoolExecutor(SIZE)
        self.call_all(ranks.start)

    def call_each(self, *calls):
        """Make a call, given as a function and its arguments, on each of the first ranks."""
        futures = [self.pool.submit(worker.call, *call) for worker, call in zip(self.workers, calls, strict=False)]
        return [future.result(120) for future in futures]

    def call_all(self, *call):
        return self.call_each(*[call] * len(self.workers))

    def replace_first(self):
        self.workers[0].close()
        self.node.repair()
        self.workers[0] = Worker(self.node, 0)
        self.workers[0].call(ranks.start)

    def connect(self, step_timeout=60.0, meshes=("a",) * SIZE):
        addresses = self.call_all(ranks.open_listeners)
        self.call_each(*((ranks.connect, rank, addresses, step_timeout, mesh) for rank, mesh in enumerate(meshes)))


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    members = Members(create_node(tmp_path_factory.mktemp("npu"), SIZE))
    yield members
    for worker in members.workers:
        worker.close()
    members.pool.shutdown()


@pytest.fixture
def group(members):
    members.connect()
    yield members
    assert members.call_all(ranks.disconnect) == [None] * SIZE


@BOTH
@pytest.mark.parametrize(("source", "destination"), [("device", "host"), ("host", "device"), ("borrowed", "device")])
def test_arrays_of_all_types_and_sizes_arrive(group, transport, source, destination):
    count = (SIZE - 1) * len(ranks.TYPES) * len(ranks.SHAPES)
    assert group.call_all(ranks.exchange_arrays, transport, source, destination) == [count] * SIZE


@BOTH
def test_views_are_read_and_written_at_their_offsets(group, transport):
    assert group.call_all(ranks.exchange_views, transport)[1] == [0, 1, 5, 6, 0, 0, 0, 0, 0, 201, 205, 206, 0]


@pytest.mark.parametrize(("last_mesh", "is_concurrent"), [("a", True), ("b", False)])
def test_peers_are_served_concurrently_within_a_mesh(members, last_mesh, is_concurrent):
    members.connect(meshes=("a", "a", last_mesh))
    assert members.call_all(ranks.was_concurrent) == [is_concurrent] * SIZE  # the self-test
    assert members.call_all(ranks.exchange_views, "hccl")[0] == [0, 0, 0, 0, 0, 101, 105, 106, 0, 201, 205, 206, 0]
    assert members.call_all(ranks.was_concurrent) == [is_concurrent] * SIZE
    assert members.call_all(ranks.disconnect) == [None] * SIZE


@BOTH
def test_transfers_are_ordered_with_kernels(group, transport):
    value, total = group.call_all(ranks.pass_around, transport, SIZE)[0]
    assert value == {SIZE * 21}
    assert total == {2020 + 1041}


@BOTH
def test_a_wait_completes_earlier_exchanges_whose_arrays_the_caller_has_dropped(group, transport):
    sent = 4 * (SIZE - 1) * 2000 if transport == "hccl" else 0
    assert group.call_all(ranks.overlap_exchanges, transport) == [([{1}, {2}, {3}, {4}], sent)] * SIZE


def test_the_host_waits_only_for_old_exchanges_if_the_compute_stream_waits(group):
    turns = MAX_QUEUED_WAITS + 2
    expected = group.call_all(ranks.pass_around, "hccl", turns)
    assert group.call_all(ranks.pass_around_without_host, turns) == [
        (x, turns, MAX_QUEUED_WAITS // 2) for x in expected
    ]


@pytest.mark.parametrize("reads", [("none", "asnumpy"), ("bool", "nonzero")], ids=", ".join)
def test_a_lost_peer_discards_only_the_kernels_after_a_stream_wait(members, reads):
    members.connect()
    calls = [(ranks.queue_behind, 2, read) for read in reads]
    assert members.call_each(*calls, (ranks.leave_queued_peers,)) == [(True, 2), (True, 2), None]
    assert members.call_all(ranks.count_communicators) == [0] * SIZE


def test_the_abort_waits_for_a_slow_device_to_run_the_earlier_kernels(members):
    members.connect()
    members.node.inject("hang", 0)
    repair = threading.Timer(2, members.node.repair)
    repair.start()
    outcomes = members.call_each(*[(ranks.queue_behind, 2, "none")] * 2, (ranks.leave_queued_peers,))
    repair.join()
    assert outcomes == [(True, 2), (True, 2), None]


@pytest.mark.sample(1)
@pytest.mark.parametrize(("read", "fault"), [("full queue", ""), ("none", "compute_abort_fails")])
def test_a_rank_must_exit_if_the_abort_of_its_compute_stream_fails_or_interrupts_a_launch(members, read, fault):
    members.connect()
    if fault:
        members.node.inject(fault, 0)
    calls = (ranks.queue_behind, 2, read), (ranks.queue_behind, 2, "none"), (ranks.leave_queued_peers,)
    (is_lost, codes), other, _ = members.call_each(*calls)
    members.replace_first()
    assert (is_lost, other) == (True, (True, 2))
    assert "hccl_device_unusable" in codes


def test_the_doctor_times_an_all_to_all(group):
    assert group.call_all(ranks.exchange_layer)[0] == ({(2, 1)}, True, True)


@pytest.mark.endurance
@BOTH
def test_an_array_above_two_gibibytes_arrives(group, transport):
    assert group.call_all(ranks.transfer_large, transport, 2**31 + 5)[1] == [[1, 1, 1], [2, 2, 2]]


@pytest.mark.parametrize(
    ("transport", "max_arrays"), [("host", 0), ("hccl", 0), ("hccl", 2)], ids=["host", "hccl", "all-to-all"]
)
def test_a_lost_peer_ends_the_wait_and_the_device_still_works(members, transport, max_arrays):
    members.connect()
    first, second, _ = members.call_each(*[(ranks.receive_from, transport, 2, max_arrays)] * 2, (ranks.disconnect,))
    assert first[0][0] == second[0][0] == 2
    assert members.call_each(*[(ranks.disconnect,)] * 2) == [None, None]
    assert members.call_all(ranks.add_on_device) == [[2, 2]] * SIZE
    assert members.call_all(ranks.count_communicators) == [0] * SIZE


def test_a_rank_that_closes_during_the_set_up_leaves_no_peer_blocked_in_it(members):
    addresses = members.call_all(ranks.open_listeners)
    calls = [(ranks.connect, rank, addresses, 60.0, "a", True) for rank in range(SIZE)]
    assert members.call_each(*calls) == [None] * SIZE
    assert members.call_all(ranks.count_communicators) == [0] * SIZE


def test_a_lost_peer_ends_a_synchronization_of_the_device(members):
    members.connect()
    assert members.call_each(*[(ranks.synchronize_during_receive, 2)] * 2, (ranks.disconnect,)) == [2, 2, None]
    assert members.call_each(*[(ranks.disconnect,)] * 2) == [None, None]


def test_a_peer_may_work_for_longer_than_the_timeout_but_a_stall_ends(members):
    members.connect(step_timeout=1.0)
    waits = [(ranks.receive_from, "hccl", 2)] * 2
    (value, activities, cpu_share), _, _ = members.call_each(*waits, (ranks.work_and_send, 1.5 * MIN_STALL_SECONDS))
    assert value == [1, 1, 1]
    assert activities[-2:] == [Activity.SEND, Activity.COMPUTE]
    assert cpu_share < 0.1
    outcomes = members.call_each(*waits, (ranks.receive_from, "hccl", 0))
    for rank, ((lost, codes), _, _) in enumerate(outcomes):
        assert lost == rank
        assert {"hccl_broken", "hccl_stalled"} <= codes
    assert members.call_all(ranks.disconnect) == [None] * SIZE


def test_a_rank_whose_abort_fails_or_hangs_must_exit(members):
    """The last test, because it leaves two devices unusable."""
    members.connect(step_timeout=1.0)
    members.node.inject("abort_fails", 0)
    members.node.inject("abort_hangs", 1)
    members.call_each(*[(ranks.receive_from, "hccl", 2)] * 2, (ranks.disconnect,))
    failed, hung = members.call_each(*[(ranks.disconnect,)] * 2)
    assert {"hccl_device_unusable", "hccl_call_failed"} <= failed
    assert {"hccl_device_unusable", "hccl_abort_timeout"} <= hung
    assert "hccl_broken" not in failed | hung
