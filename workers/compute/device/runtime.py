"""In which modes does MindSpore run here, whatever a program chooses?

On the device that the job asks for, with compiled graphs, a fixed number of kernel threads, and no parallel mode, since
Muster divides the work. What `build` changed of that is set back, and its author is told.
"""

from collections.abc import Mapping
from functools import cache

import mindspore as ms

from workers.compute.device.npu import Ascend, choose_npu
from workers.compute.device.thread_pools import pin_thread_pools
from workers.wire.protocol import THREAD_POOL


@cache
def choose_device(threads: int, *, is_npu: bool = False, pins_threads: bool = True) -> Mapping[str, str]:
    """Set the device and the number of kernel threads; return what bits depend on besides the CPU.

    To be called before anything is built; it counts once in a process. ProgramError where there is no such device.
    """
    found = choose_npu(Ascend()) if is_npu else {}
    if not is_npu:
        ms.set_device("CPU")
    ms.set_context(mode=ms.GRAPH_MODE)
    if pins_threads and not is_npu:
        return {THREAD_POOL: pin_thread_pools(threads)}
    ms.device_context.cpu.op_tuning.threads_num(threads)
    ms.runtime.dispatch_threads_num(threads)
    return {**found, THREAD_POOL: "NPU"} if pins_threads else found


def settle() -> tuple[str, ...]:
    """Set back modes that a program has changed; return notes on that for its author."""
    notes = []
    if ms.get_context("mode") != ms.GRAPH_MODE:
        ms.set_context(mode=ms.GRAPH_MODE)
        notes.append("the program chose PYNATIVE_MODE; it is trained as a compiled graph all the same")
    if ms.get_auto_parallel_context("parallel_mode") != ms.ParallelMode.STAND_ALONE:
        ms.reset_auto_parallel_context()
        notes.append("the program chose a parallel mode; Muster divides the work by itself, so it is set back")
    return tuple(notes)
