"""Transfers between NPUs, with which `muster doctor` tests HCCL's ordering, speed and use of resources."""

import ctypes
import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import mindspore as ms
from mindspore import Tensor, mint

from workers.collectives.transport import Communicator, Exchange
from workers.compute.device.arrays import DeviceArray, allocate_tensor, may_differ, wait_for
from workers.compute.transport.sums import view_range
from workers.numerics.flat_buffer import slices

LAYER_SHAPES = ((4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096), (12288, 4096), (12288, 4096), (4096, 12288))
"""The matrices of one layer of Qwen3-8B."""
LAYER_BYTES = 4 * sum(map(math.prod, LAYER_SHAPES))
LAYERS = 36
MIN_LAYERS = 4
MEMORY_SHARE = 1 / 16
"""The most of a rank's memory for the layer that it sends and the one that it receives. 32 GB allow the full size."""
ORDERING_TRANSFERS = 6
DELAY_KERNELS = 16
BALLAST_BLOCKS = 32
ACL_HBM_MEM = 1


@dataclass(frozen=True, slots=True)
class Ring:
    """This rank's place among ranks that each send to the next."""

    rank: int
    size: int
    memory: int
    """The bytes that each of them may use, on its device and on its host."""

    @property
    def before(self) -> int:
        """The rank that sends to this one."""
        return (self.rank - 1) % self.size

    @property
    def divisor(self) -> int:
        """The power of two by which each dimension of the model is divided, so that it fits."""
        excess = 2 * LAYER_BYTES / (MEMORY_SHARE * self.memory)
        return 1 << max(0, math.ceil(math.log2(excess) / 2))

    @property
    def layers(self) -> int:
        """The number of layers to time."""
        return max(MIN_LAYERS, LAYERS // self.divisor**2)

    def create_layer(self) -> list[DeviceArray]:
        """Return the float32 gradients of one layer."""
        shapes = [(rows // self.divisor, columns // self.divisor) for rows, columns in LAYER_SHAPES]
        layer = [DeviceArray(mint.zeros(shape, dtype=ms.float32)) for shape in shapes]
        wait_for(layer[-1].tensor)
        return layer

    def start(self, communicator: Communicator, sent: list[DeviceArray], received: list[DeviceArray]) -> Exchange:
        """Begin to send to the next rank, and to receive from the previous one."""
        return communicator.start({(self.rank + 1) % self.size: sent}, {self.before: received})

    def start_all_to_all(
        self, communicator: Communicator, sent: list[DeviceArray], received: list[DeviceArray]
    ) -> Exchange:
        """Move as many bytes as `start`, but exchange an equal part of each tensor with every other rank."""
        return communicator.start(self._deal(sent, 1), self._deal(received, -1), len(sent))

    def _deal(self, arrays: list[DeviceArray], direction: int) -> dict[int, list[DeviceArray]]:
        cuts = [[view_range(array, *cut) for cut in slices(array.size, self.size - 1)] for array in arrays]
        parts = enumerate(zip(*cuts, strict=True), 1)
        return {(self.rank + direction * distance) % self.size: [*views] for distance, views in parts}


def measure_rank_memory(ranks: int) -> int:
    """Return the size of this rank's device, or its share of the host's memory if that is smaller."""
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min(_read_device_memory()[1], host_bytes // ranks)


def time_exchange(start: Callable[[], Exchange], into: list[DeviceArray]) -> float:
    """Return the seconds until the received tensors are on this rank's device."""
    began = time.perf_counter()
    start().wait()
    wait_for(into[-1].tensor)
    return time.perf_counter() - began


def check_ordering(ring: Ring, communicator: Communicator) -> tuple[int, int]:
    """Transfer while half of the memory is taken. Return the numbers of wrong transfers and of moved tensors."""
    block_bytes = ring.memory // 2 // BALLAST_BLOCKS
    ballast = [allocate_tensor((block_bytes,), ms.uint8) for _ in range(BALLAST_BLOCKS)]
    wrong = 0
    moved = 0
    for number in range(ORDERING_TRANSFERS):
        del ballast[3 * number]  # leaves a hole, which the allocator may fill or return to the driver
        is_wrong, has_moved = _transfer_among_kernels(ring, communicator, number)
        wrong += is_wrong
        moved += has_moved
    ballast.clear()
    ms.runtime.empty_cache()
    return wrong, moved


def _transfer_among_kernels(ring: Ring, communicator: Communicator, number: int) -> tuple[bool, bool]:
    """Send a tensor that is not computed yet, into memory that queued kernels still write, while allocating more."""
    count = math.prod(LAYER_SHAPES[-1]) // ring.divisor**2 + number
    indices = mint.arange(count, dtype=ms.int32)
    sent = mint.zeros(count, dtype=ms.int32)
    scratch = mint.zeros(count, dtype=ms.int32)
    for _ in range(DELAY_KERNELS):
        scratch.copy_(indices)
    sent.copy_(indices + (number * ring.size + ring.rank))
    scratch.fill_(-1)
    del scratch
    received = allocate_tensor((count,), ms.int32)
    addresses = _list_addresses(sent, received)
    max_arrays = number // 2 % 2  # some transfers are all-to-alls
    sends = {(ring.rank + 1) % ring.size: [DeviceArray(sent)]}
    exchange = communicator.start(sends, {ring.before: [DeviceArray(received)]}, max_arrays)
    for _ in range(DELAY_KERNELS):
        allocate_tensor((count,), ms.int32).fill_(-1)
    if number % 2:  # not always, because it waits for the kernels
        ms.runtime.empty_cache()
    exchange.wait()
    sent.fill_(-1)  # a send that ended too early would deliver this
    expected = indices + (number * ring.size + ring.before)
    is_wrong = may_differ([(DeviceArray(received), DeviceArray(expected))])
    return is_wrong, addresses != _list_addresses(sent, received)


def _list_addresses(*tensors: Tensor) -> list[int]:
    return [tensor.data_ptr() for tensor in tensors]


def measure_usage() -> dict[str, int]:
    """Return the resources that a communicator may leak. Only their changes are meaningful."""
    ms.runtime.synchronize()
    free, total = _read_device_memory()
    available_streams = ctypes.c_uint32()
    _call_runtime("aclrtGetStreamAvailableNum", ctypes.byref(available_streams))
    cached = ms.runtime.memory_reserved() - ms.runtime.memory_allocated()
    return {
        "device_mib": (total - free - cached) >> 20,
        "streams": -available_streams.value,
        "threads": len(os.listdir("/proc/self/task")),
        "sockets": _count_sockets(),
    }


def _count_sockets() -> int:
    count = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # it was closed
            count += os.readlink(f"/proc/self/fd/{name}").startswith("socket:")
    return count


def _read_device_memory() -> tuple[int, int]:
    """Return the device's free and total bytes. Unlike MindSpore's statistics, they include HCCL's buffers."""
    free = ctypes.c_size_t()
    total = ctypes.c_size_t()
    _call_runtime("aclrtGetMemInfo", ACL_HBM_MEM, ctypes.byref(free), ctypes.byref(total))
    return free.value, total.value


def _call_runtime(name: str, *arguments: object) -> None:
    if status := getattr(ctypes.CDLL("libascendcl.so"), name)(*arguments):
        raise RuntimeError(f"{name} failed with error {status}")
