"""Gradient accumulation in device memory, compared with the summation tree in NumPy."""

import ctypes
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from mindspore import Tensor

from workers.compute.device import arithmetic
from workers.compute.device.arrays import LINK, DeviceArray, download, set_copying, to_host, upload
from workers.compute.device.downloads import CopyStream, delivers_values
from workers.compute.engine.accumulation import DeviceAccumulator, Pool, assign_buckets, find_device_kinds
from workers.numerics.flat_buffer import lay_out, merged
from workers.numerics.reduction import combine_below, cover
from workers.numerics.rounding import rounded

pytestmark = pytest.mark.slow
LAYOUT = lay_out(
    [("plain", "gradient", (7, 13)), ("joined", "gradient", ()), ("half", "rounded", (33,)), ("peak", "max", ())]
)
ON_DEVICE = frozenset({"gradient", "rounded"})
TINY = np.finfo(np.float32).tiny


@pytest.fixture(autouse=True)
def _copying():
    set_copying(True)
    yield
    set_copying(False)
    arithmetic.adds_like_host.cache_clear()


class SlowStream(CopyStream):
    """Copies only when the host waits, as if the device were far behind."""

    def __init__(self):
        self._queued = []

    def copy(self, after, value, into):
        self._queued.append((value.tensor, into))
        return self._queued[-1]

    def is_done(self, event, *, waits):
        while waits and any(copy is event for copy in self._queued):
            download(*self._queued.pop(0))
        return waits


def create_accumulator(nodes, stream):
    return DeviceAccumulator(Pool(LAYOUT, LAYOUT.empty, LAYOUT.empty()), nodes, ON_DEVICE, stream)


def draw(slot, micro_batch):
    rng = np.random.default_rng([micro_batch, slot.begin])
    return np.array(rng.standard_normal(slot.shape) * 10.0 ** rng.integers(-4, 4, slot.shape), np.float32)


def sum_in_numpy(slot, node):
    leaves = {(micro_batch, micro_batch + 1): draw(slot, micro_batch).reshape(-1) for micro_batch in range(*node)}
    leaves = {key: rounded(value) if slot.kind == "rounded" else value for key, value in leaves.items()}
    return combine_below(node, leaves, lambda left, right: merged(slot.kind, left, right, None))


@pytest.mark.parametrize("stream", [CopyStream(), SlowStream()], ids=["blocking", "asynchronous"])
@pytest.mark.parametrize(("micro_batch_count", "begin", "end"), [(1, 0, 1), (11, 0, 11), (13, 3, 12)])
def test_each_subtree_is_summed_in_tree_order_and_downloaded_once(micro_batch_count, begin, end, stream):
    nodes = cover(micro_batch_count, begin, end)
    reported = {}
    before = LINK.downloaded
    sums = create_accumulator(nodes, stream)
    slots = {slot.name: slot for slot in LAYOUT.slots}
    sums.on_ready = lambda name: reported.setdefault(name, [slots[name].cut(sums.sums[x]).tobytes() for x in nodes])
    for micro_batch in range(begin, end):
        for slot in LAYOUT.slots:
            sums.push(micro_batch, slot.name, upload(draw(slot, micro_batch)))
            sums.advance()
    sums.finish()
    assert reported == {slot.name: [sum_in_numpy(slot, node).tobytes() for node in nodes] for slot in LAYOUT.slots}
    assert LINK.downloaded - before == 4 * (7 * 13 + 1 + 33) * len(nodes) + 4 * (end - begin)


def test_buckets_join_adjacent_small_gradients_up_to_a_limit():
    sizes = [5, 7, (1 << 20) + 1, *[1 << 20] * 9]
    buckets = assign_buckets(lay_out([(str(index), "gradient", (size,)) for index, size in enumerate(sizes)]).slots)
    assert [len(bucket.slots) for bucket in {id(each): each for each in buckets.values()}.values()] == [2, 1, 4, 4, 1]


def test_a_complete_slot_is_reported_while_others_are_still_computed():
    sums = create_accumulator([(0, 1)], CopyStream())
    reported = []
    (first, second, *_) = LAYOUT.slots
    sums.on_ready = reported.append
    sums.push(0, first.name, upload(draw(first, 0)))
    assert reported == []  # the next block is launched first
    sums.advance()
    sums.push(0, second.name, upload(draw(second, 0)))
    assert reported == [first.name]


def test_an_aborted_step_waits_for_its_copies_and_reports_nothing():
    sums = create_accumulator([(0, 1)], SlowStream())
    reported = []
    slot = LAYOUT.slots[0]  # rounded, and a bucket of its own
    sums.on_ready = reported.append
    sums.push(0, slot.name, upload(draw(slot, 0)))
    sums.advance()
    sums.release()
    assert reported == []
    assert (slot.view(sums.sums[0, 1]) == rounded(draw(slot, 0))).all()


def test_a_stream_that_loses_its_copies_is_detected():
    class Lossy(CopyStream):
        def copy(self, after, value, into):
            download(value.tensor, into.copy())

    assert delivers_values(SlowStream())
    assert not delivers_values(Lossy())


@pytest.mark.parametrize("size", [4, 100_003])
def test_no_tensor_aliases_an_array_and_every_copy_is_counted(size):
    array = np.ones(size, np.float32)
    before = (LINK.uploaded, LINK.downloaded)
    tensor = Tensor.from_numpy(array)
    value = upload(array)
    array[...] = 0
    tensor.asnumpy()[...] = 0
    to_host(value)[...] = 0
    assert (LINK.uploaded - before[0], LINK.downloaded - before[1]) == (8 * size, 8 * size)
    assert tensor.asnumpy().tolist() == to_host(value).tolist() == [1] * size
    with pytest.raises(TypeError):
        np.copyto(array, value)


def flush(values):
    bits = values.view(np.uint32)
    return np.where(bits & 0x7F800000, bits, bits & 0x80000000).astype(np.uint32).view(np.float32)


def add_exactly(left, right):
    """IEEE addition, whatever this thread's flags are."""
    libm = ctypes.CDLL("libm.so.6")
    saved = (ctypes.c_uint32 * 8)()
    libm.fegetenv(saved)
    libm.fesetenv(ctypes.c_void_p(-1))  # FE_DFL_ENV
    total = left + right
    libm.fesetenv(saved)
    return total


DEVICES = {
    "exact": add_exactly,
    "flushing": lambda left, right: flush(add_exactly(flush(left), flush(right))),
    "saturating": lambda left, right: np.nan_to_num(add_exactly(left, right), nan=np.nan),
}


@pytest.mark.parametrize(
    ("device", "is_used", "host_flushes"),
    [("exact", True, False), ("flushing", True, True), ("saturating", False, False)],
)
def test_the_device_adds_only_if_the_host_can_match_it(device, is_used, host_flushes, monkeypatch):
    monkeypatch.setattr(DeviceArray, "__add__", lambda a, b: upload(DEVICES[device](to_host(a), to_host(b))))
    arithmetic.adds_like_host.cache_clear()

    def match():
        ctypes.CDLL("libm.so.6").fesetenv(ctypes.c_void_p(-1))
        arithmetic.match_host_to_device()
        return "gradient" in find_device_kinds(LAYOUT), bool(np.float32(1.5) * TINY - TINY == 0)

    with ThreadPoolExecutor(1) as pool:  # the flags belong to a thread
        assert pool.submit(match).result() == (is_used, host_flushes)
