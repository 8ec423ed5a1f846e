"""Compiles a function that has an error inside a run-time branch, while the compiler's threads are slow to exit."""

import os
import sys
import threading
import time

import mindspore as ms
import numpy as np

from workers.compute.internals.autograd import Graph
from workers.compute.internals.branch_threads import calling_before
from workers.compute.internals.compiler import report_compilations

CLEAR_TRACE_STACK = b"_ZN9mindspore5trace15ClearTraceStackEv"
"""Each thread calls this after it has analyzed its branch."""
EXAMPLE = ms.Tensor(np.ones((2, 2), np.float32))


class Reshaping(ms.nn.Cell):
    def construct(self, x):
        parts = [x, x]
        if x.sum() > 0:
            parts = [x.reshape([7, 7]), x]
        return parts[0]


def compile_block():
    cell = Reshaping()

    def run_block(x):
        return cell(x)

    Graph(run_block, [EXAMPLE])


def compile_network():
    ms.set_context(mode=ms.GRAPH_MODE)
    with report_compilations():
        Reshaping().compile(EXAMPLE)


def lower_priority():
    """Let the main thread preempt a branch thread, as it may on a busy node."""
    if threading.get_native_id() != os.getpid():
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


def main(compile_graph):
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with calling_before(CLEAR_TRACE_STACK, lower_priority):
        for _ in range(2):
            try:
                compile_graph()
            except ValueError as error:
                sys.stdout.write(f"{compile_graph.__name__} {'Reshape' in str(error)}\n")
            time.sleep(0.05)  # releases the GIL, as running the block as Python does


if __name__ == "__main__":
    for name in sys.argv[1:]:
        main(globals()[name])
