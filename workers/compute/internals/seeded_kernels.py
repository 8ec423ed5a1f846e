"""Access to the generators inside MindSpore's seeded CPU kernels, by symbol rebinding.

Such a kernel seeds its own generator when it is created, and MindSpore has no interface for its state. A call of
`GetSeed` announces the kernel, and the next call of `SetKernelMod` gives its address. Graphs are unaffected.

Another seed could continue only Dropout's sequence: `UniformReal` has a Mersenne Twister, and `StandardNormal` rejects
some of its draws.

From its sixth call on, a Dropout kernel lets several threads draw from one generator, so that even seeded masks differ
in every run. It is therefore kept on one thread, which gives the masks of `op_tuning.threads_num(1)`.
"""

import ctypes
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import mindspore as ms

from workers.compute.internals.guards import SEEDED_KERNELS
from workers.compute.internals.linking import Region, list_regions, list_slots, open_loaded, write_slot
from workers.compute.internals.training_loop import wait_for_operators

CALLERS = "libmindspore_ops_cpu.so", "libmindspore_cpu.so"
GET_SEED = b"_ZN9mindspore6kernel6random7GetSeedERKmS3_"
SET_KERNEL = (
    b"_ZN9mindspore7session19AnfRuntimeAlgorithm12SetKernelModERKSt10shared_ptrINS_6kernel9KernelModEEPNS_7AnfNodeE"
)
DEFINITIONS = {
    GET_SEED: ("libmindspore_hardware_abstract.so", ctypes.c_uint64),
    SET_KERNEL: ("libmindspore_backend_common.so", None),
}
"""Each function's library and result. Both take two pointers."""
DROPOUT = b"N9mindspore6kernel11dropout_cpu19DropoutCpuKernelModE"
CHANNEL_DROPOUT = b"N9mindspore6kernel14dropout_nd_cpu21DropoutNdCpuKernelModE"
"""It takes no seed, so its generator has the default seed of C++."""
DEFAULT_SEED = 1
GENERATORS = {
    CHANNEL_DROPOUT: range(304, 312),
    DROPOUT: range(272, 280),
    b"N9mindspore6kernel10random_cpu18RandomCpuKernelModE": range(208, 5216),
    b"N9mindspore6kernel15multinomial_cpu23MultinomialCpuKernelModE": range(216, 224),
    b"N9mindspore6kernel18random_shuffle_cpu25RandomShuffleCpuKernelModE": range(280, 288),
}
"""The bytes of a kernel that hold its generators, by C++ type. The last word is a `std::default_random_engine`."""
OPERATORS = frozenset(
    {"Dropout2D", "Dropout3D", "Dropout", "StandardNormal", "UniformReal", "UniformInt", "Multinomial", "RandomShuffle"}
)
"""The operators that have those kernels."""
ENGINE_MODULUS = 2**31 - 1
WORD_BYTES = 8
SEARCH_OFFSET = 128
"""The place of a kernel's `BlockSearch`."""

State = tuple[bytes, int, bytes]
"""A kernel's type, its seed, and its generators."""


class BlockSearch(ctypes.Structure):
    """The start of MindSpore's `ParallelSearchInfo`, with which a kernel times ways to divide its work."""

    _fields_ = (
        ("best_seconds", ctypes.c_double),
        ("summed_seconds", ctypes.c_double),
        ("block_size", ctypes.c_float),
        ("best_power", ctypes.c_size_t),
        ("calls", ctypes.c_size_t),
    )


@dataclass(frozen=True, slots=True)
class Kernel:
    """A kernel whose generators are at `address`, or 0 if they were not found."""

    kind: bytes
    seed: int
    address: int

    def read(self) -> State:
        """Return the kernel's present state."""
        return self.kind, self.seed, ctypes.string_at(self.address, len(GENERATORS[self.kind])) if self.address else b""


class SeededKernels:
    """The seeded kernels that were created within `observing`, in the order of their creation."""

    def __init__(self) -> None:
        self.kernels: list[Kernel] = []
        self._seed = 0
        # These outlive the rebinding, because another thread may just have read a slot.
        self._on_seed = _declare(GET_SEED)(self._note_seed)
        self._on_kernel = _declare(SET_KERNEL)(self._note_kernel)

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Add the kernels that the context creates, if this build of MindSpore allows it."""
        with ExitStack() as hooks:
            with suppress(OSError):  # the operating system may forbid the rebinding
                if can_reach_kernels():
                    hooks.enter_context(_rebinding(GET_SEED, self._on_seed))
                    hooks.enter_context(_rebinding(SET_KERNEL, self._on_kernel))
            yield

    def _note_seed(self, first: int, second: int) -> int:
        seed: int = _load(GET_SEED)(first, second)
        self._seed = seed if _read_word(first) or _read_word(second) else 0
        return seed

    def _note_kernel(self, shared_pointer: int, node: int) -> None:
        _load(SET_KERNEL)(shared_pointer, node)
        if not (kernel := _read_word(shared_pointer)):
            return
        type_info = _read_word(_read_word(kernel) - WORD_BYTES)
        kind = ctypes.string_at(_read_word(type_info + WORD_BYTES))
        seed = DEFAULT_SEED if kind == CHANNEL_DROPOUT else self._seed
        self._seed = 0
        if not seed:
            return
        span = GENERATORS.get(kind)
        if span is None or _read_word(kernel + span.stop - WORD_BYTES) != seed % ENGINE_MODULUS:
            self.kernels.append(Kernel(kind, seed, 0))
            return
        if kind == DROPOUT:
            _end_search(BlockSearch.from_address(kernel + SEARCH_OFFSET))
        # One more reference keeps the address valid if the script deletes the graph.
        ctypes.c_int32.from_address(_read_word(shared_pointer + WORD_BYTES) + WORD_BYTES).value += 1
        self.kernels.append(Kernel(kind, seed, kernel + span.start))

    def has_found(self, start: int) -> bool:
        """Return whether there are kernels from this index on, and all their generators were found."""
        return len(self.kernels) > start and all(kernel.address for kernel in self.kernels[start:])

    def read(self) -> list[State]:
        """Return the states of all kernels."""
        if self.kernels:
            wait_for_operators()
        return [kernel.read() for kernel in self.kernels]

    def write(self, states: Sequence[State]) -> bool:
        """Apply another process's result of `read`. Return False, and change nothing, if it had other kernels."""
        if [(*key, len(data)) for *key, data in states] != [(*key, len(data)) for *key, data in self.read()]:
            return False
        for kernel, (_, _, data) in zip(self.kernels, states, strict=True):
            ctypes.memmove(kernel.address, data, len(data))
        return True


@cache
def can_reach_kernels() -> bool:
    """Return whether this release of MindSpore calls the functions that reveal a kernel."""
    return SEEDED_KERNELS.is_met() and all(_find_slots(symbol)[0] for symbol in (GET_SEED, SET_KERNEL))


def _end_search(search: BlockSearch) -> None:
    """Make a new kernel treat any input as one block."""
    if (search.best_seconds, search.calls) == (sys.float_info.max, 0):
        search.block_size = 1 << 60
        search.calls = 1 << 60


def _declare(symbol: bytes) -> Any:
    return ctypes.PYFUNCTYPE(DEFINITIONS[symbol][1], ctypes.c_void_p, ctypes.c_void_p)


@cache
def _load(symbol: bytes) -> Callable[..., Any]:
    library = open_loaded(Path(ms.__file__).parent / "lib" / DEFINITIONS[symbol][0])
    return _declare(symbol)((symbol.decode(), library))  # type: ignore[no-any-return]


@cache
def _find_slots(symbol: bytes) -> tuple[list[int], list[Region]]:
    regions = list_regions(CALLERS)
    return [slot for path in {region.path for region in regions} for slot in list_slots(path, symbol)], regions


@contextmanager
def _rebinding(symbol: bytes, callback: Any) -> Iterator[None]:
    slots, regions = _find_slots(symbol)
    with ExitStack() as undo:
        for slot in slots:
            previous = ctypes.c_void_p(_read_word(slot))
            write_slot(slot, ctypes.cast(callback, ctypes.c_void_p), regions)
            undo.callback(write_slot, slot, previous, regions)
        yield


def _read_word(address: int) -> int:
    return ctypes.c_uint64.from_address(address).value
