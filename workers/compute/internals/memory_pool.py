"""The pages and the usage statistics of MindSpore's memory pool.

The CPU pool never returns pages to the OS, so the RSS does not show what is in use, and `ms.runtime.memory_allocated`
is always 0 there. Its C++ accessors are exported, but its instance is not: it is found by its run-time type.
"""

import ctypes
import mmap
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

import mindspore as ms
from mindspore import Tensor

from workers.compute.internals.guards import MEMORY_POOL
from workers.compute.internals.linking import LIBC, Region, list_regions, open_loaded, rebind_import

LIBRARY = "libmindspore_cpu.so"
TYPE_NAME = b"N9mindspore6device3cpu13CPUMemoryPoolE\0"
USED = "_ZNK9mindspore6device21DynamicMemPoolBestFit22TotalUsedMemStatisticsEv"
RESERVED = "_ZNK9mindspore6device21DynamicMemPoolBestFit18TotalMemStatisticsEv"
PEAK = "_ZNK9mindspore6device21DynamicMemPoolBestFit25MaxMemAllocatedStatisticsEv"
RESET_PEAK = "_ZN9mindspore6device21DynamicMemPoolBestFit20ResetMaxMemAllocatedEv"
HIGH_WATER_MARK = "_ZNK9mindspore6device21DynamicMemPoolBestFit20ActualPeakStatisticsEv"
ON_ACCELERATORS = {
    USED: "memory_allocated",
    PEAK: "max_memory_allocated",
    RESET_PEAK: "reset_max_memory_allocated",
}
"""The functions of `ms.runtime` that replace the accessors."""
SET_BLOCK_SIZES = "_ZN9mindspore6device21DynamicMemPoolBestFit19SetMemAllocUintSizeEmm"
DEFAULT_BLOCK_BYTES = 1 << 30
SMALL_PAGE_BYTES = 4096
"""With larger pages, as on some ARM hosts, a huge page has up to 512 MiB, and would waste memory."""
PT_LOAD = 1
PF_W = 2
_device_peaks = [0]
"""An accelerator's high-water mark, which outlasts the resets of its peak."""
_advised_bytes = [0]
"""The size of the CPU pool when `use_huge_pages` last saw it."""


def read_pool(accessor: str) -> int:
    """Call one of the accessors above. Return bytes, or 0 if this build of MindSpore has an unknown pool."""
    if ms.get_current_device().device_target != "CPU":
        return _read_device_pool(accessor)
    found = _find_pool()
    if found is None:
        return 0
    library, pool = found
    if not hasattr(library, accessor):
        return 0
    signature = ctypes.CFUNCTYPE(ctypes.c_size_t, ctypes.c_void_p)
    return int(signature((accessor, library))(pool))


def _read_device_pool(accessor: str) -> int:
    ms.runtime.synchronize()  # other threads allocate and free as they launch the operators
    if accessor in (RESET_PEAK, HIGH_WATER_MARK):
        _device_peaks[0] = max(_device_peaks[0], ms.runtime.max_memory_allocated())
    if accessor == HIGH_WATER_MARK:
        return _device_peaks[0]
    return int(getattr(ms.runtime, ON_ACCELERATORS[accessor])() or 0)


def enlarge_pool_blocks(size: int) -> None:
    """Make the CPU pool grow by `size` bytes after its first block. Pages take memory only once they are used.

    With its default of equal 1 GiB blocks, a second pass fills them in another order, and so touches all their pages.
    The public `set_memory` can be called only once, which is left to the program.
    """
    found = _find_pool()
    if found is None:
        return
    library, pool = found
    if hasattr(library, SET_BLOCK_SIZES):
        signature = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t)
        block_bytes = max(1, size // DEFAULT_BLOCK_BYTES) * DEFAULT_BLOCK_BYTES
        signature((SET_BLOCK_SIZES, library))(pool, block_bytes, DEFAULT_BLOCK_BYTES)


def align_pool() -> bool:
    """Make the CPU pool's blocks start on a page, and return whether that succeeded. Call it before any operator.

    With `malloc`, each tensor starts 16 bytes into a cache line, which slows some matrix products by a quarter.
    """
    with suppress(OSError):  # the operating system may forbid the rebinding
        return MEMORY_POOL.is_met() and rebind_import(LIBRARY, b"malloc", ctypes.cast(LIBC.valloc, ctypes.c_void_p))
    return False


def use_huge_pages() -> None:
    """Ask for huge pages in the CPU pool's newest block. Pages that were used before the call keep their size."""
    growth = read_pool(RESERVED) - _advised_bytes[0]
    _advised_bytes[0] += growth
    if growth < DEFAULT_BLOCK_BYTES or mmap.PAGESIZE > SMALL_PAGE_BYTES:
        return
    # The pool does not tell its blocks' addresses. For another mapping of this size, the advice is harmless.
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        span, permissions, _, _, _, *file = line.split()
        begin, end = (int(address, 16) for address in span.split(b"-"))
        is_anonymous = permissions == b"rw-p" and not file
        if is_anonymous and end - begin >= growth:
            LIBC.madvise(ctypes.c_void_p(begin), ctypes.c_size_t(end - begin), mmap.MADV_HUGEPAGE)


def probe_pool() -> bool:
    """Return whether the accessors count a tensor that is allocated."""
    read_pool(RESET_PEAK)
    before = read_pool(USED)
    tensor = Tensor([1.0] * 1024) + 1
    return int(tensor.asnumpy().nbytes) + before <= min(map(read_pool, (USED, PEAK, HIGH_WATER_MARK)))


@cache
def _find_pool() -> tuple[ctypes.CDLL, int] | None:
    """Follow the C++ ABI backwards: from the type's name to its type_info, its virtual table and the instance."""
    if not MEMORY_POOL.is_met():
        return None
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
        program_headers = image[table : table + 56 * count]
        for kind, flags, offset, start, stored, size in struct.iter_unpack("IIQQ8xQQ8x", program_headers):
            if kind != PT_LOAD:
                continue
            address = first.addresses.start + start
            has_bss = flags & PF_W and size > stored
            if has_bss:
                spans = (address, stored), (address + stored, size - stored)
                data += [(begin, ctypes.string_at(begin, length)) for begin, length in spans]
            else:  # on aarch64, the constants are in the executable segment
                position = image.find(TYPE_NAME, offset, offset + stored)
                if position >= 0:
                    names.append(address + position - offset)
    return names, data


def _find_words(data: Sequence[tuple[int, bytes]], *words: int) -> Iterator[int]:
    pattern = struct.pack(f"{len(words)}Q", *words)
    for address, content in data:
        position = content.find(pattern)
        while position >= 0:
            yield address + position
            position = content.find(pattern, position + 1)
