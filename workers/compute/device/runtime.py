"""MindSpore runtime configuration: device, graph or PyNative mode, kernel threads and standalone parallel mode.

If `build` changes the execution or parallel mode, it is reset. Leaving graph mode or standalone mode also gives a
warning, as does a request for the compiler cache, which stays off.
"""

import os
import time
from collections.abc import Mapping
from functools import cache

import mindspore as ms

from workers.common.messages.reason import Reason
from workers.common.mindspore_versions import describe_untested
from workers.common.wire.devices import DeviceKind, is_simulated
from workers.common.wire.protocol import Execution
from workers.compute.device.cuda import Cuda
from workers.compute.device.host_cpu import Cpu, SimulatedAccelerator
from workers.compute.device.interface import Device, get_target
from workers.compute.device.npu import Ascend
from workers.compute.internals.runtime import dispatch_inline, get_mode
from workers.compute.internals.scalar_leak import patch_scalar_leak
from workers.memory.system import count_cores
from workers.numerics.upcasting import HALF_TYPES

DISPATCH_THREADS = 5
"""The threads that launch an accelerator's kernels. They spin while they wait for each other, so each needs a core."""


def get_device(kind: DeviceKind) -> Device:
    """Return the implementation for a kind of device, without selecting it."""
    if kind == "cpu":
        return Cpu()
    if is_simulated(os.environ):
        return SimulatedAccelerator(kind)
    return Ascend() if kind == "npu" else Cuda()


def choose_device(threads: int, *, kind: DeviceKind = "cpu", pins_threads: bool = True) -> Mapping[str, str]:
    """Select the device, deterministic kernels and the thread count, and return their numeric class entries.

    Call before building anything. It takes effect once per process. Raises ProgramError if the device is missing.
    """
    return _choose_device_once(threads, kind, pins_threads)  # `cache` tells omitted arguments from their defaults


@cache
def _choose_device_once(threads: int, kind: DeviceKind, pins_threads: bool) -> Mapping[str, str]:
    disable_compiler_cache()
    device = get_device(kind)
    device.select()
    set_graph_mode(True)
    return device.configure(threads, pins_threads=pins_threads)


def disable_compiler_cache() -> list[Reason]:
    """Turn off MindSpore's compiler cache, which can return the wrong graph. Return a warning if it was requested."""
    is_requested = os.environ.get("MS_COMPILER_CACHE_ENABLE") == "1" or ms.get_context("enable_compile_cache")
    if not is_requested:
        return []
    ms.set_context(enable_compile_cache=False)  # overrides the variable
    return [Reason.of("note_compiler_cache")]


def describe_mindspore() -> tuple[Reason, ...]:
    """Return a warning if this process's MindSpore release is untested."""
    return describe_untested(ms.__version__)


def set_mode(execution: Execution) -> None:
    """Select MindSpore's graph or PyNative mode."""
    set_graph_mode(execution == "graph")
    if execution != "graph" and is_cpu_target():
        ms.runtime.launch_blocking()  # or the dispatch threads spin, and operators are several times slower
        dispatch_inline()
        patch_scalar_leak()
    elif not is_cpu_target() and count_cores() < DISPATCH_THREADS:
        dispatch_inline()  # the device's streams stay asynchronous


def set_graph_mode(is_enabled: bool) -> None:
    """Switch between graph and PyNative mode, and change nothing else."""
    ms.set_context(mode=ms.GRAPH_MODE if is_enabled else ms.PYNATIVE_MODE)


def is_graph_mode() -> bool:
    """Return whether MindSpore is in graph mode."""
    return bool(get_mode() == ms.GRAPH_MODE)


def is_cpu_target() -> bool:
    """Return whether MindSpore computes on the CPU, as it also does for a simulated accelerator."""
    return get_target() == "CPU"


def list_half_types() -> tuple[str, ...]:
    """Return the 16-bit types in which the device can store weights. MindSpore cannot even cast bfloat16 on a GPU."""
    return ("float16",) if get_target() == "GPU" else HALF_TYPES


def read_clock() -> float:
    """Return seconds for timing kernels: CPU time on CPUs, and otherwise wall time once the device is idle."""
    if is_cpu_target():
        return time.process_time()
    ms.runtime.synchronize()
    return time.perf_counter()


def reset_modes(execution: Execution) -> tuple[str, ...]:
    """Reset the execution mode, parallel mode and compiler cache after `build`, with a warning for each change."""
    notes = disable_compiler_cache()
    if execution == "graph" and not is_graph_mode():
        notes.append(Reason.of("note_pynative"))
    set_mode(execution)
    if ms.get_auto_parallel_context("parallel_mode") != ms.ParallelMode.STAND_ALONE:
        ms.reset_auto_parallel_context()
        notes.append(Reason.of("note_parallel"))
    return tuple(notes)
