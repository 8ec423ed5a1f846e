"""Pinning of MindSpore's and oneDNN's thread counts, so that CPU kernels give the same results on any machine.

The way a kernel splits its work decides the order of its additions. MindSpore and oneDNN derive the split from the
core count, the affinity mask and timing measurements; see docs/decisions/reproducibility.md.

Each input of the split, in MindSpore 2.10 with oneDNN 3.10, has its own remedy:

- oneDNN plans each kernel for the affinity mask and the cores per socket, whatever the pool size. MindSpore limits its
  pool by the machine's cores. Both are made to count `threads` cores.
- MindSpore's own kernels try another block size every five calls, and keep the fastest. `RMSProp` gives other values
  with each, so these kernels run on one thread.
- In a pool of more than four threads, oneDNN's kernels choose their thread count by timing, so a rank uses at most
  four.
- On x86-64, pool threads flush denormals to zero and the main thread does not, so the main thread is set to flush too.

Narrowing the affinity mask does not reach MindSpore's count, and an `LD_PRELOAD` library would have to be loaded before
the fork server knows the job. `dnnl_threadpool_interop_set_max_concurrency` applies to the calling thread alone, and
MindSpore 2.7.0 lacks it.
"""

import ctypes
import os
import platform
import threading
from collections.abc import Callable

import mindspore as ms
from numpy.linalg import lapack_lite  # type: ignore[attr-defined]

from workers.common.messages.reason import Reason
from workers.compute.internals.guards import THREAD_POOLS
from workers.compute.internals.linking import LIBC, rebind_import

MAX_THREADS = 4
"""In a larger pool, MindSpore chooses the thread count of each oneDNN kernel by timing it."""
ONEDNN = "libdnnl"
CORE_COUNT_SYMBOLS = {
    "libmindspore": b"_ZNSt6thread20hardware_concurrencyEv",
    ONEDNN: b"_ZN4dnnl4impl3cpu8platform22get_max_threads_to_useEv",
}
"""The function by which libraries count cores, by the prefix of their file names."""
ACTIVATE_POOL = b"_ZN4dnnl4impl16threadpool_utils19activate_threadpoolEPNS_18threadpool_interop16threadpool_ifaceE"
SET_BLAS_THREADS = "openblas_set_num_threads64_", "openblas_set_num_threads"
"""The function's name in NumPy's wheels, and in other builds of OpenBLAS."""
FLUSH_FLAGS = {"x86_64": (7, 0x8040), "aarch64": (0, 1 << 24)}
"""The word of glibc's fenv_t that holds the control register, and the flags that flush subnormals, by machine."""
_INLINE = threading.Event()


def pin_thread_pools(threads: int) -> str:
    """Make kernel results depend on `threads` alone. Call it before the first operator runs.

    Returns the pool's entry in the numeric class. For a MindSpore build that cannot be pinned it holds the core count,
    so that ranks with another count are refused.
    """
    threads = min(threads, MAX_THREADS)
    flush_subnormals()  # as MindSpore's pool threads do: a kernel may run on either thread
    # oneDNN uses the whole pool. MindSpore's own kernels stay serial, because they choose their split by timing.
    ms.device_context.cpu.op_tuning.threads_num(1)
    ms.runtime.dispatch_threads_num(threads)
    cores = f"{len(os.sched_getaffinity(0))} of {os.cpu_count()} cores"
    try:
        rebound = [rebind_core_count(prefix, threads) for prefix in CORE_COUNT_SYMBOLS]
    except OSError as error:
        return f"{cores} ({error})"
    return "pinned" if all(rebound) else cores


def flush_subnormals() -> Callable[[], object]:
    """Make this thread, and those that it starts later, treat subnormals as zero. Return a function that undoes it."""
    if not THREAD_POOLS.is_met():
        return lambda: None
    libm = ctypes.CDLL("libm.so.6")
    saved = (ctypes.c_uint32 * 8)()
    libm.fegetenv(saved)
    flushing = (ctypes.c_uint32 * 8)(*saved)
    word, flags = FLUSH_FLAGS[platform.machine()]
    flushing[word] |= flags
    libm.fesetenv(flushing)
    return lambda: libm.fesetenv(saved)


def run_kernels_inline() -> bool:
    """Make oneDNN run kernels on the calling thread, and return whether that succeeded.

    Even a pool of one thread shares matmuls with the caller, and each of the two spins while it waits for the other.
    """
    try:
        is_inline = _rebind(ONEDNN, ACTIVATE_POOL)
    except OSError:
        return False
    if is_inline:
        _INLINE.set()
    return is_inline


def are_kernels_inline() -> bool:
    """Return whether `run_kernels_inline` has succeeded in this process."""
    return _INLINE.is_set()


def stop_pool_spinning() -> None:
    """Make MindSpore's pool threads sleep as soon as they are idle, which the end of any graph does.

    Until then, an operator such as `Minimum` leaves a thread spinning for more than 0.1 seconds.
    """

    def negate(x: ms.Tensor) -> ms.Tensor:
        return -x

    ms.jit(negate)(ms.Tensor([0.0]))


def set_blas_threads(threads: int) -> None:
    """Set the thread count of NumPy's matrix products. A BLAS library other than OpenBLAS keeps its own setting."""
    library = ctypes.CDLL(lapack_lite.__file__)  # a lookup also searches the libraries that it links
    for name in SET_BLAS_THREADS:
        if hasattr(library, name):
            library[name](threads)


def describe_thread_limit(threads: int) -> tuple[str, ...]:
    """Return a note for the user if a rank uses fewer threads than the spec asks for."""
    if threads <= MAX_THREADS:
        return ()
    return (Reason.of("heard_thread_limit", threads=threads, limit=MAX_THREADS),)


def rebind_core_count(prefix: str, cores: int = 1) -> bool:
    """Make a family of libraries count this number of cores. False if it is loaded and does not import the symbol."""
    # On Linux this pair only stores and returns an integer. A Python callback would need the GIL in kernel threads.
    LIBC.pthread_setconcurrency(cores)
    return _rebind(prefix, CORE_COUNT_SYMBOLS[prefix])


def _rebind(prefix: str, symbol: bytes) -> bool:
    """Replace an imported function with `pthread_getconcurrency`, which has no side effects."""
    if not THREAD_POOLS.is_met():
        return False
    return rebind_import(prefix, symbol, ctypes.cast(LIBC.pthread_getconcurrency, ctypes.c_void_p))
