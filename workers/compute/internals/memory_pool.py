"""Usage statistics of MindSpore's memory pool.

The CPU pool never returns pages to the OS, so the RSS does not show what is in use, and `ms.runtime.memory_allocated`
is always 0 there. Its C++ accessors are exported, but its instance is not: it is found by its run-time type.
"""

import ctypes
import mmap
import struct
from collections.abc import Iterator, Sequence
from functools import cache

import mindspore as ms
from mindspore import Tensor

from workers.compute.internals.linking import Region, list_regions, open_loaded

LIBRARY = "libmindspore_cpu.so"
TYPE_NAME = b"N9mindspore6device3cpu13CPUMemoryPoolE\0"
USED = "_ZNK9mindspore6device21DynamicMemPoolBestFit22TotalUsedMemStatisticsEv"
PEAK = "_ZNK9mindspore6device21DynamicMemPoolBestFit25MaxMemAllocatedStatisticsEv"
RESET_PEAK = "_ZN9mindspore6device21DynamicMemPoolBestFit20ResetMaxMemAllocatedEv"
HIGH_WATER_MARK = "_ZNK9mindspore6device21DynamicMemPoolBestFit20ActualPeakStatisticsEv"
ON_ACCELERATORS = {
    USED: "memory_allocated",
    PEAK: "max_memory_allocated",
    RESET_PEAK: "reset_max_memory_allocated",
    HIGH_WATER_MARK: "max_memory_allocated",
}
"""The functions of `ms.runtime` that replace the accessors."""
SET_BLOCK_SIZES = "_ZN9mindspore6device21DynamicMemPoolBestFit19SetMemAllocUintSizeEmm"
DEFAULT_BLOCK_BYTES = 1 << 30
PT_LOAD = 1
PF_X = 1
PF_W = 2


def read_pool(accessor: str) -> int:
    """Call one of the accessors above. Return bytes, or 0 if this build of MindSpore has a different pool."""
    if ms.get_current_device().device_target != "CPU":
        return int(getattr(ms.runtime, ON_ACCELERATORS[accessor])() or 0)
    if (found := _find_pool()) is None or not hasattr(found[0], accessor):
        return 0
    return int(ctypes.CFUNCTYPE(ctypes.c_size_t, ctypes.c_void_p)((accessor, found[0]))(found[1]))


def enlarge_pool_blocks(size: int) -> None:
    """Make the CPU pool grow by `size` bytes after its first block. Pages take memory only once they are used.

    With its default of equal 1 GiB blocks, a second pass fills them in another order, and so touches all their pages.
    The public `set_memory` can be called only once, which is left to the program.
    """
    if (found := _find_pool()) is not None and hasattr(found[0], SET_BLOCK_SIZES):
        signature = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t)
        signature((SET_BLOCK_SIZES, found[0]))(
            found[1], max(1, size // DEFAULT_BLOCK_BYTES) * DEFAULT_BLOCK_BYTES, DEFAULT_BLOCK_BYTES
        )


def probe_pool() -> bool:
    """Return whether the accessors count a tensor that is allocated."""
    read_pool(RESET_PEAK)
    before = read_pool(USED)
    tensor = Tensor([1.0] * 1024) + 1
    return int(tensor.asnumpy().nbytes) + before <= min(map(read_pool, (USED, PEAK, HIGH_WATER_MARK)))


@cache
def _find_pool() -> tuple[ctypes.CDLL, int] | None:
    """Follow the C++ ABI backwards: from the type's name to its type_info, its virtual table and the instance."""
    (Tensor([1.0]) + 1).asnumpy()  # the first allocation creates the pool
    region = next((each for each in list_regions(LIBRARY) if each.path.name == LIBRARY), None)
    if region is None:
        return None
    names, data = _read_library(region)
    instances = [
        instance
        for name in names
        for name_field in _find_words(data, name)
        for table in _find_words(data, 0, name_field - 8)
        for instance in _find_words(data, table + 16)
        if instance >= data[-1][0]  # the table of virtual tables has the same pointer, but is not in .bss
    ]
    return (open_loaded(region.path), instances[0]) if len(instances) == 1 else None


def _read_library(first: Region) -> tuple[list[int], list[tuple[int, bytes]]]:
    """Return the addresses of the type name, and the addresses and contents of the data sections, .bss last."""
    names = []
    data = []
    with first.path.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as image:
        table, count = struct.unpack_from("Q16xH", image, 32)
        for kind, flags, offset, start, stored, size in struct.iter_unpack(
            "IIQQ8xQQ8x", image[table : table + 56 * count]
        ):
            address = first.addresses.start + start
            if kind == PT_LOAD and flags & PF_W and size > stored:
                spans = (address, stored), (address + stored, size - stored)
                data += [(begin, ctypes.string_at(begin, length)) for begin, length in spans]
            elif kind == PT_LOAD and not flags & PF_X and (at := image.find(TYPE_NAME, offset, offset + stored)) >= 0:
                names.append(address + at - offset)
    return names, data


def _find_words(data: Sequence[tuple[int, bytes]], *words: int) -> Iterator[int]:
    pattern = struct.pack(f"{len(words)}Q", *words)
    for address, content in data:
        at = -1
        while (at := content.find(pattern, at + 1)) >= 0:
            yield address + at
