"""Matrix products of NumPy arrays on the oneDNN primitive behind `ops.MatMul`, with bitwise identical results.

A direct call avoids the dispatch cost of a PyNative operator, which rivals a small product, and writes the result in
place. The constants are those of oneDNN 3's C interface (dnnl_types.h and dnnl_common_types.h).
"""

import ctypes
import math
import threading
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

import mindspore as ms
import numpy as np

from workers.compute.internals.guards import MATMUL_KERNEL
from workers.compute.internals.thread_pools import are_kernels_inline
from workers.numerics.state import Array
from workers.numerics.upcasting import narrow, upcast

CPU_ENGINE = 1
IN_ORDER_STREAM = 1
BFLOAT16 = 2
FLOAT32 = 3
ITEM_SIZES = {BFLOAT16: 2, FLOAT32: 4}
QUERY_IMPLEMENTATION = 8
QUERY_SCRATCHPAD = 136
USER_SCRATCHPAD = 1
ARGUMENTS = 1, 33, 17, 80
"""The numbers of the source, the weights, the destination and the scratchpad."""
MAX_PRIMITIVES = 1024
MIN_UPCAST_WIDTH = 64
"""A narrower weight is cheap to upcast, and its product has too few roundings to reveal the order of additions."""
MAX_UPCAST_ROWS = 256
"""With more rows, a separate upcast costs little beside the product."""
COMPARED_ROWS = 32
Handle = ctypes.c_void_p
Dimensions = ctypes.c_int64 * 12


class Argument(ctypes.Structure):
    """A `dnnl_exec_arg_t`."""

    _fields_ = ("number", ctypes.c_int), ("memory", Handle)


@dataclass(frozen=True, slots=True)
class Problem:
    """The shapes of both operands in memory, and whether the product transposes them."""

    left: tuple[int, ...]
    right: tuple[int, ...]
    transposes_left: bool
    transposes_right: bool

    @property
    def result(self) -> tuple[int, int]:
        """The shape of the product."""
        return self.left[self.transposes_left], self.right[not self.transposes_right]


@dataclass(frozen=True, slots=True)
class Runtime:
    """The library, and its objects that all primitives share. The stream runs on the calling thread."""

    library: ctypes.CDLL
    engine: Handle
    stream: Handle
    attributes: Handle
    """They leave the scratchpad to the caller. Otherwise each cached primitive would keep its own."""


class Primitive:
    """The kernel for one problem and one type of the right operand. Raises NotImplementedError if there is none."""

    def __init__(self, problem: Problem, right_type: int) -> None:
        self._runtime = start_runtime()
        self._lock = threading.Lock()
        self._layouts = [(problem.left, 4), (problem.right, ITEM_SIZES[right_type]), (problem.result, 4)]
        library = self._runtime.library
        engine = self._runtime.engine
        left = self._describe(problem.left, problem.transposes_left, FLOAT32)
        right = self._describe(problem.right, problem.transposes_right, right_type)
        result = self._describe(problem.result, False, FLOAT32)
        arguments = engine, left, right, None, result, self._runtime.attributes  # without a bias
        self._plan = self._own("primitive_desc", "matmul_primitive_desc_create", *arguments)
        self._kernel = self._own("primitive", "primitive_create", self._plan)
        scratchpad = Handle(library.dnnl_primitive_desc_query_md(self._plan, QUERY_SCRATCHPAD, 0))
        self._scratchpad_bytes = library.dnnl_memory_desc_get_size(scratchpad)
        operands = left, right, result, scratchpad
        self._memories = [self._own("memory", "memory_create", each, engine, None) for each in operands]
        self._arguments = (Argument * len(ARGUMENTS))(*map(Argument, ARGUMENTS, self._memories))

    def read_implementation(self) -> bytes:
        """Return the name of the kernel that oneDNN has selected."""
        name = ctypes.c_char_p()
        check_status(
            self._runtime.library.dnnl_primitive_desc_query(self._plan, QUERY_IMPLEMENTATION, 0, ctypes.byref(name))
        )
        return name.value or b""

    def run(self, left: Array, right: Array, out: Array) -> None:
        """Write the product of contiguous matrices to `out`."""
        arrays = left, right, out, np.empty(self._scratchpad_bytes, np.uint8)
        layouts = [(each.shape, each.itemsize) for each in (left, right, out) if each.flags.c_contiguous]
        if layouts != self._layouts:  # the kernel would access other memory
            raise ValueError(f"expected contiguous matrices with the shapes and item sizes {self._layouts}: {layouts}")
        library = self._runtime.library
        with self._lock:
            for memory, array in zip(self._memories, arrays, strict=True):
                check_status(library.dnnl_memory_set_data_handle(memory, Handle(array.ctypes.data)))
            check_status(
                library.dnnl_primitive_execute(self._kernel, self._runtime.stream, len(arrays), self._arguments)
            )

    def _describe(self, shape: tuple[int, ...], is_transposed: bool, dtype: int) -> Handle:
        order = -1 if is_transposed else 1
        sizes, strides = (Dimensions(*each[::order]) for each in (shape, (shape[1], 1)))
        return self._own("memory_desc", "memory_desc_create_with_strides", 2, sizes, dtype, strides)

    def _own(self, kind: str, constructor: str, *arguments: Any) -> Handle:
        """Create an object of the library that lives as long as this one."""
        handle = create_handle(self._runtime.library, constructor, *arguments)
        weakref.finalize(self, getattr(self._runtime.library, f"dnnl_{kind}_destroy"), handle).atexit = False
        return handle


def can_multiply() -> bool:
    """Return whether the primitives give the bits of `ops.MatMul`, which a thread pool or mixed precision changes."""
    is_available = are_kernels_inline() and _find_library() is not None
    return is_available and ms._c_expression.amp.get_curr_amp_strategy() is None


@lru_cache(MAX_PRIMITIVES)
def get_primitive(problem: Problem) -> Primitive:
    """Return the primitive for float32 operands."""
    return Primitive(problem, FLOAT32)


@lru_cache(MAX_PRIMITIVES)
def find_upcasting_primitive(problem: Problem) -> Primitive | None:
    """Return a primitive that reads a bfloat16 right operand, if it is vectorized and rounds like `get_primitive`.

    oneDNN does not promise the latter. No value affects the order of a kernel's additions, so random values test it.
    """
    if min(problem.right) < MIN_UPCAST_WIDTH or problem.result[0] > MAX_UPCAST_ROWS:
        return None
    primitive = find_half_primitive(problem)
    return primitive if primitive and all(_compare_with_float32(primitive, problem)) else None


@lru_cache(MAX_PRIMITIVES)
def find_half_primitive(problem: Problem) -> Primitive | None:
    """Return a vectorized primitive that reads a bfloat16 right operand. It adds in float32, in an order of its own."""
    try:
        primitive = Primitive(problem, BFLOAT16)
    except NotImplementedError:
        return None
    return primitive if primitive.read_implementation().startswith(b"brg") else None


def _compare_with_float32(primitive: Primitive, problem: Problem) -> Iterator[bool]:
    """Yield whether the bits agree, for enough random rows and then for products that underflow."""
    plain = Primitive(problem, FLOAT32)
    rng = np.random.default_rng(0)
    half = np.resize(_draw_half_weights(), problem.right)
    right = upcast(half, "bfloat16")
    found, expected = np.empty((2, *problem.result), np.float32)
    for scale in *[1.0] * math.ceil(COMPARED_ROWS / len(found)), 2.0**-124:
        left = (rng.random(problem.left, np.float32) - np.float32(0.5)) * np.float32(scale)
        primitive.run(left, half, found)
        plain.run(left, right, expected)
        yield np.array_equal(found.view(np.uint32), expected.view(np.uint32))


@cache
def _draw_half_weights() -> Array:
    """Return a prime number of values, so that their repetitions give a matrix different rows."""
    return narrow(np.random.default_rng(1).standard_normal(65521, np.float32), "bfloat16")


@cache
def _find_library() -> Path | None:
    """Return oneDNN's path in the builds of MindSpore whose `ops.MatMul` has been compared with this module."""
    path = Path(ms.__file__).parent / "lib" / "libdnnl.so.3"
    return path if MATMUL_KERNEL.is_met() and path.exists() else None


@cache
def start_runtime() -> Runtime:
    """Load oneDNN, and create the objects that its primitives share."""
    library = ctypes.CDLL(str(_find_library()))
    library.dnnl_primitive_desc_query_md.restype = Handle
    library.dnnl_memory_desc_get_size.restype = ctypes.c_size_t
    engine = create_handle(library, "engine_create", CPU_ENGINE, ctypes.c_size_t(0))
    attributes = create_handle(library, "primitive_attr_create")
    check_status(library.dnnl_primitive_attr_set_scratchpad_mode(attributes, USER_SCRATCHPAD))
    return Runtime(library, engine, create_handle(library, "stream_create", engine, IN_ORDER_STREAM), attributes)


def create_handle(library: ctypes.CDLL, constructor: str, *arguments: Any) -> Handle:
    """Call one of oneDNN's constructors, which is named without its prefix."""
    handle = Handle()
    check_status(getattr(library, f"dnnl_{constructor}")(ctypes.byref(handle), *arguments))
    return handle


def check_status(status: int) -> None:
    """Raise the exception for a status of oneDNN, unless it is success."""
    if status:
        errors = {1: MemoryError, 3: NotImplementedError}
        raise errors.get(status, RuntimeError)(f"oneDNN returned status {status}")


def probe_primitive() -> bool:
    """Return whether this build has the primitive, and it gives the bits of `ops.MatMul`."""
    if _find_library() is None:
        return False
    left, right = (np.random.default_rng(rows).standard_normal((rows, 100), np.float32) for rows in (5, 7))
    out = np.empty((5, 7), np.float32)
    get_primitive(Problem(left.shape, right.shape, False, True)).run(left, right, out)
    return np.array_equal(out, ms.ops.MatMul(transpose_b=True)(ms.Tensor(left), ms.Tensor(right)).asnumpy())
