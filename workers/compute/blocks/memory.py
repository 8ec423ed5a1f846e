"""Parameter memory for the block executor. Every rank has all Parameter objects, but memory only for its own.

The others alias a placeholder of NaNs, so that reading one by mistake cannot go unnoticed.
"""

import ctypes
import math
import mmap
import os
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np
from mindspore import Parameter, ops

from workers.compute.cells.half_storage import attach_storage, get_storage
from workers.compute.cells.parameters import needs_gradient
from workers.compute.device.arrays import (
    LINK,
    BorrowedArray,
    DeviceArray,
    Value,
    borrow,
    make_tensor,
    to_numpy_type,
    view_tensor,
)
from workers.compute.internals import autograd
from workers.compute.internals.linking import LIBC
from workers.compute.operators.grouped import StackedArray, note_stack
from workers.compute.optimizers.memory import allocate_like
from workers.numerics.state import Array
from workers.numerics.upcasting import narrow

TILE_BYTES = 257 * mmap.PAGESIZE
"""A prime number of pages, so that the rows of a matrix do not repeat early."""
MAP_FIXED = 0x10


class RepeatedValues:
    """Arrays of any size in the physical memory of one tile, which is mapped repeatedly and copy-on-write."""

    def __init__(self, tile: Array) -> None:
        self._file = os.memfd_create("muster-placeholder")
        self._regions: list[mmap.mmap] = []
        os.write(self._file, tile.tobytes())

    def view(self, shape: tuple[int, ...], dtype: Any, offset: int = 0) -> Array:
        """Return an array that begins `offset` bytes into the tile."""
        size = offset + math.prod(shape) * np.dtype(dtype).itemsize
        if not self._regions or len(self._regions[-1]) < size:
            tiles = 2 ** (size // TILE_BYTES).bit_length()  # the next power of two, so that few regions are needed
            self._regions.append(self._map(tiles))
        return np.ndarray(shape, dtype, self._regions[-1], offset)

    def reset(self) -> None:
        """Undo all writes, and remove the pages that were read from the resident set."""
        for region in self._regions:
            region.madvise(mmap.MADV_DONTNEED)

    def _map(self, tiles: int) -> mmap.mmap:
        region = mmap.mmap(-1, tiles * TILE_BYTES, mmap.MAP_PRIVATE)
        begin = np.frombuffer(region, np.uint8).ctypes.data
        protection = mmap.PROT_READ | mmap.PROT_WRITE
        for address in range(begin, begin + len(region), TILE_BYTES):
            where = ctypes.c_void_p(address), ctypes.c_size_t(TILE_BYTES)
            if LIBC.mmap(*where, protection, mmap.MAP_PRIVATE | MAP_FIXED, self._file, ctypes.c_long(0)) == -1:
                raise MemoryError(f"cannot map a placeholder of {len(region)} bytes")
        return region


class ResidentValues:
    """The arrays of `RepeatedValues` in anonymous memory, from which an accelerator can safely upload.

    They overlap, so they take about as much memory as the largest one.
    """

    def __init__(self, tile: Array) -> None:
        self._tile = tile.view(np.uint8)
        self._regions: list[weakref.ref[Array]] = []
        self._largest: Array | None = None

    def view(self, shape: tuple[int, ...], dtype: Any, offset: int = 0) -> Array:
        """Return a view of a region that repeats the tile. A larger region is allocated only if it does not fit."""
        size = offset + math.prod(shape) * np.dtype(dtype).itemsize
        if self._largest is None or self._largest.nbytes < size:
            self._largest = np.empty((size // TILE_BYTES + 2, TILE_BYTES), np.uint8)  # a spare tile for offsets
            self._largest[...] = self._tile
            self._regions.append(weakref.ref(self._largest))
        return np.ndarray(shape, dtype, self._largest, offset)

    def reset(self) -> None:
        """Undo all writes, and free each region once no array refers to it."""
        self._largest = None
        regions = [region for reference in self._regions if (region := reference()) is not None]
        self._regions = [weakref.ref(region) for region in regions]
        for region in regions:
            region[...] = self._tile


def get_placeholders() -> RepeatedValues | ResidentValues:
    """Return memory with all bits set, which is NaN in every floating-point type."""
    return _create_values(None, is_uploaded=LINK.is_copying)


def get_noise(dtype: str = "float32") -> RepeatedValues | ResidentValues:
    """Return small pseudo-random values."""
    return _create_values(dtype, is_uploaded=LINK.is_copying)


@cache
def _create_values(noise_type: str | None, *, is_uploaded: bool) -> RepeatedValues | ResidentValues:
    kind = ResidentValues if is_uploaded else RepeatedValues
    if noise_type:
        count = TILE_BYTES // np.dtype(noise_type).itemsize
        return kind(narrow(np.random.RandomState(0).uniform(-0.04, 0.04, count).astype(np.float32), noise_type))
    return kind(np.full(TILE_BYTES, 0xFF, np.uint8))


def generate_values(shape: tuple[int, ...], dtype: Any, number: int = 0) -> Array:
    """Return pseudo-random values that depend on `number`."""
    return get_noise().view(shape, np.float32, 64 * (number % 4096)).astype(dtype, copy=False)


def generate_weight(like: Array, number: int) -> Array:
    """Return pseudo-random values for a float32 or half-stored weight. They take no memory in either type."""
    return get_noise(like.dtype.name).view(like.shape, like.dtype, 64 * (number % 4096))


class ParameterStore:
    """The memory of `parameters`. At first all of them are placeholders."""

    def __init__(self, parameters: Mapping[str, Parameter]) -> None:
        self.parameters = parameters
        self.sizes = {name: math.prod(item.shape) for name, item in parameters.items()}
        self.arrays: dict[str, Value] = {}
        self.half_stored: dict[str, str] = {}
        """The stored type of each half-stored weight. Its array has that type."""
        self.stacks: Sequence[Sequence[str]] = ()
        """The groups of weights that are allocated as one tensor on the device."""
        self._addresses: dict[str, int] = {}
        for name, item in parameters.items():
            # Otherwise MindSpore would initialize it on first use.
            item.init = None
            item.init_mode = None
            self._bind(name, borrow(self.make_placeholder(name)))

    def use_half_storage(self, name: str, dtype: str, read_type: str = "float32") -> None:
        """Store a parameter, which has no memory yet, in a 16-bit type. The parameter itself gets `read_type`."""
        item = self.parameters[name]
        if to_numpy_type(item.dtype) != read_type:
            self._bind(name, borrow(get_placeholders().view(item.shape, read_type)))
        self.half_stored[name] = dtype
        attach_storage(item, is_upcast=read_type != dtype)
        self._bind(name, borrow(self.make_placeholder(name)))

    def make_placeholder(self, name: str) -> Array:
        """Return NaNs with a parameter's shape and stored type."""
        item = self.parameters[name]
        return get_placeholders().view(item.shape, self.half_stored.get(name) or to_numpy_type(item.dtype))

    def allocate(self, names: Collection[str]) -> None:
        """Give these parameters memory, unless they have it. Host memory is not resident until it is written."""
        wanted = set(names)
        for stack in self.stacks:
            if wanted.issuperset(stack) and self.arrays.keys().isdisjoint(stack):
                self._allocate_stack(stack)
        for name in names:
            if name not in self.arrays:
                self._bind(name, self.arrays.setdefault(name, allocate_like(get_storage(self.parameters[name]))))

    def find_stacks(self) -> dict[str, str]:
        """Return the first weight of each weight's stack, if holding all of that stack always allocates it as one."""
        distinct = set(map(tuple, self.stacks))
        counts = Counter(name for stack in distinct for name in stack)
        separate = (stack for stack in distinct if all(counts[name] == 1 for name in stack))
        uniform = (stack for stack in separate if len({get_storage(self.parameters[x]).dtype for x in stack}) == 1)
        return {name: stack[0] for stack in uniform for name in stack}

    def retain(self, names: Collection[str]) -> None:
        """Drop the memory of all other parameters."""
        for name in self.arrays.keys() - names:
            del self.arrays[name]
            self._bind(name, borrow(self.make_placeholder(name)))

    @contextmanager
    def substituting(self, arrays: Mapping[str, Value]) -> Iterator[None]:
        """Use `arrays` as the memory within the context, and placeholders for the other parameters."""
        saved = self.arrays
        try:
            self._bind_all(dict(arrays))
            yield
        finally:
            self._bind_all(saved)

    @contextmanager
    def uploading(self, names: Collection[str]) -> Iterator[dict[str, Value]]:
        """Bind those parameters whose values are borrowed to copies in device memory, and yield the copies."""
        borrowed = [name for name in names if isinstance(self.arrays.get(name), BorrowedArray)]
        copies = {name: self.arrays[name].copy() for name in borrowed}
        storages = [get_storage(self.parameters[name]) for name in borrowed]
        with autograd.rebinding(storages, map(make_tensor, copies.values())):
            yield copies

    @contextmanager
    def lending(self, arrays: Mapping[str, Value]) -> Iterator[Callable[[], list[str]]]:
        """Bind parameters to other memory for a while. Yield a function that lists those that `set_data` moved."""
        storages = [get_storage(self.parameters[name]) for name in arrays]
        tensors = [*map(make_tensor, arrays.values())]
        addresses = {name: self._addresses[name] for name in arrays}
        try:
            with autograd.rebinding(storages, tensors):
                for name, array in arrays.items():
                    note_stack(self.parameters[name], array)
                bound = dict(zip(arrays, storages, strict=True))
                # `reattach` sees those for which the store also has memory, as during a layout change.
                lent = {name: item.data_ptr() for name, item in bound.items()}
                self._addresses |= lent
                yield lambda: [name for name, item in bound.items() if item.data_ptr() != lent[name]]
        finally:
            self._addresses |= addresses
            for name in arrays:
                note_stack(self.parameters[name], self.arrays.get(name))

    def reattach(self, buffers: Collection[str], among: Collection[str] | None = None) -> list[str]:
        """Undo `set_data`, which replaces a parameter's memory. Buffers keep the new values; return the others."""
        names = self.arrays.keys() if among is None else self.arrays.keys() & among
        # An accelerator moves borrowed values when an operator first reads them.
        owned = (name for name in names if not isinstance(self.arrays[name], BorrowedArray))
        moved = [name for name in owned if get_storage(self.parameters[name]).data_ptr() != self._addresses[name]]
        for name in moved:
            if name in buffers:
                self.arrays[name][...] = view_tensor(self.parameters[name])
            self._bind(name, self.arrays[name])
        return [name for name in moved if name not in buffers]

    def _allocate_stack(self, names: Sequence[str]) -> None:
        first, *others = (get_storage(self.parameters[name]) for name in names)
        if all(item.dtype == first.dtype for item in others):
            stack = DeviceArray(ops.zeros((len(names), *first.shape), first.dtype))
            for index, name in enumerate(names):
                self._bind(name, self.arrays.setdefault(name, StackedArray(stack, index)))

    def _bind_all(self, arrays: dict[str, Value]) -> None:
        self.arrays = arrays
        for name in self.parameters:
            self._bind(name, arrays[name] if name in arrays else borrow(self.make_placeholder(name)))

    def _bind(self, name: str, array: Value) -> None:
        item = get_storage(self.parameters[name])
        autograd.track(item.assign_value(make_tensor(array)), needs_gradient(item))
        self._addresses[name] = item.data_ptr()
        note_stack(self.parameters[name], array)
