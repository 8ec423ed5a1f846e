"""How does a network compute in 16 bits, while its weights and their updates keep 32?

MindSpore chooses for each operator: products in 16 bits; norms, softmax and other sums over many numbers in 32. It must
not scale losses (scaling.py).
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import mindspore as ms
from mindspore import Tensor, amp, nn, ops

from workers.compute.cells.chain import Run, chain_of, is_chain
from workers.program import Program
from workers.wire.protocol import Precision


class Border(nn.Cell):  # type: ignore[misc]
    """A cell of a chain that gives 32 bits: the next one must get the same wherever the chain is cut."""

    def __init__(self, cell: nn.Cell, *, is_halved: bool) -> None:
        super().__init__(auto_prefix=False)
        self.cell, self.is_halved = cell, is_halved

    def construct(self, x: Tensor) -> Any:
        """Return what the cell gives, rounded to 16 bits where these shall travel, and so its gradient."""
        x = self.cell(x)
        if self.is_halved:
            x = ops.mixed_precision_cast(ms.float16, x)
        x = ops.mixed_precision_cast(ms.float32, x)
        if isinstance(x, Tensor) and x.dtype == ms.float32:
            # An exact optimization barrier, also for the gradient. Without it the CPU backend removes the casts between
            # two fp16 matmuls, and with them the rounding that a stage boundary here would keep.
            x = ops.neg(ops.neg(x))
        return x


def with_borders(program: Program, precision: Precision) -> Program:
    """Return the program with numbers between the cells of its chain that do not depend on where it is cut."""
    is_halved = precision.activations == "fp16"
    if not is_halved and (precision.compute == "fp32" or not is_chain(program.network) or program.loss is None):
        return program
    *cells, last = chain_of(program, "compress.activations").items()
    made = {name: Border(cell, is_halved=is_halved) for name, cell in cells}
    network = Run({**made, last[0]: last[1]})
    if open_ones := program.network.get_inputs():
        network.set_inputs(*open_ones)
    return replace(program, network=network)


def lower(network: nn.Cell, precision: Precision) -> None:
    """Let the network compute as the precision says."""
    if precision.compute == "fp16":
        amp.auto_mixed_precision(network, "auto", ms.float16)


def outputs_of(network: nn.Cell) -> Callable[..., Any]:
    """Return a function that gives the network's outputs, in 32 bits whatever it computes in."""
    if not hasattr(network, "amp_strategy"):
        return network  # type: ignore[no-any-return]

    def run(*batch: Tensor) -> Any:
        return ops.mixed_precision_cast(ms.float32, network(*batch))

    return run
