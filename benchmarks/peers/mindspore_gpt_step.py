"""Baseline step time of the small GPT in plain MindSpore: one graph for the loss and gradients, and one for Adam.

Muster only selects a rank's thread settings, so that the kernels are the same. Prints the median step time in seconds.
"""

import argparse
import statistics
import sys
import time
from types import SimpleNamespace
from typing import Any

import mindspore as ms
from mindspore import Tensor, nn, ops

from benchmarks.programs.gpt.program import build
from workers.compute.device.runtime import choose_device, set_mode
from workers.compute.internals.thread_pools import run_kernels_inline

BATCH = 8


class Sum(nn.Cell):
    """Adds the outputs of two partitions, as `ctx.Sum` does on one rank."""

    def __init__(self, parts: list[nn.Cell]) -> None:
        super().__init__()
        self.first, self.second = parts

    def construct(self, x: Tensor) -> Tensor:
        """Return the sum."""
        return self.first(x) + self.second(x)


def main() -> None:
    """Train, and leave out the first step, which compiles."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=8, help="micro-batches per step")
    parser.add_argument("--steps", type=int, default=3)
    chosen = parser.parse_args()
    choose_device(1)
    run_kernels_inline()
    set_mode("blocks")
    program = build(SimpleNamespace(params={}, Sum=Sum, Program=SimpleNamespace))
    network = program.network
    loss = program.loss
    optimizer = program.optimizer(network.trainable_params())
    gradient = ms.value_and_grad(nn.WithLossCell(network, loss), None, optimizer.parameters)

    @ms.jit
    def differentiate(codes: Tensor, targets: Tensor) -> Any:
        return gradient(codes, targets)

    seconds = []
    for _ in range(chosen.steps):
        began = time.perf_counter()
        totals = None
        for start in range(0, BATCH * chosen.count, BATCH):
            _, gradients = differentiate(*(Tensor(column[start : start + BATCH]) for column in program.dataset))
            totals = gradients if totals is None else tuple(map(ops.add, totals, gradients))
        optimizer(ms.mutable(totals))  # a plain tuple is a constant, and would be compiled in every step
        optimizer.parameters[0].asnumpy()
        seconds.append(time.perf_counter() - began)
    sys.stdout.write(f"{statistics.median(seconds[1:])}\n")


if __name__ == "__main__":
    main()
