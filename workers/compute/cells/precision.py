"""Automatic mixed precision with float32 master weights, and the casts at possible stage boundaries in graph mode.

MindSpore runs matmuls in float16 or bfloat16, and normalization, softmax and other large reductions in float32. Loss
scaling is in loss_scale.py.
"""

from dataclasses import replace
from typing import Any

import mindspore as ms
from mindspore import Tensor, amp, nn, ops

from workers.common.wire.protocol import Precision
from workers.compute.cells.chain import CellSequence, chain_of, is_chain
from workers.program import Program

COMPUTE_DTYPES = {"fp32": ms.float32, "fp16": ms.float16, "bf16": ms.bfloat16}


class BoundaryCast(nn.Cell):  # type: ignore[misc]
    """Casts a top-level cell's output to float32, so that results do not depend on the stage boundaries."""

    def __init__(self, cell: nn.Cell, *, is_halved: bool) -> None:
        super().__init__(auto_prefix=False)
        self.cell = cell
        self.is_halved = is_halved

    def construct(self, x: Tensor) -> Any:
        """Run the cell. With activation compression, round its output and gradient to float16."""
        x = self.cell(x)
        if self.is_halved:
            x = ops.mixed_precision_cast(ms.float16, x)
        x = ops.mixed_precision_cast(ms.float32, x)
        if isinstance(x, Tensor) and x.dtype == ms.float32:
            # An exact optimization barrier, also for the gradient. Without it the CPU backend removes the casts between
            # two fp16 matmuls, and with them the rounding that a stage boundary here would keep.
            x = ops.neg(ops.neg(x))
        return x


def add_boundary_casts(program: Program, precision: Precision) -> Program:
    """Wrap the top-level cells so that rounding is the same for every pipeline partition."""
    is_halved = precision.activations == "fp16"
    can_be_pipelined = is_chain(program.network) and program.loss is not None
    needs_casts = is_halved or (precision.compute != "fp32" and can_be_pipelined)
    if not needs_casts:
        return program
    *cells, (last_name, last_cell) = chain_of(program, "compress.activations").items()
    wrapped = {name: BoundaryCast(cell, is_halved=is_halved) for name, cell in cells}
    network = CellSequence({**wrapped, last_name: last_cell})
    if dynamic_inputs := program.network.get_inputs():
        network.set_inputs(*dynamic_inputs)
    return replace(program, network=network)


def enable_mixed_precision(network: nn.Cell, precision: Precision) -> None:
    """Enable automatic mixed precision if it is configured."""
    if precision.compute != "fp32":
        amp.auto_mixed_precision(network, "auto", COMPUTE_DTYPES[precision.compute])
