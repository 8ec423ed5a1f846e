"""Optimization barriers at every possible pipeline stage boundary, in graph mode.

Within one graph, the compiler reassociates across cells, for example a * (b * x) into (a * b) * x. It cannot do so
across a stage boundary, so without barriers the rounding would depend on the partitioning.
"""

from typing import Any

import mindspore as ms
from mindspore import Tensor, nn, ops

from workers.compute.cells.chain import CellSequence, is_chain


class OpaqueIdentity(nn.Cell):  # type: ignore[misc]
    """An identity that the compiler does not look through. It launches no kernel."""

    def construct(self, x: Tensor) -> Tensor:
        """Return the input."""
        return ops.depend(x, x)

    def bprop(self, x: Tensor, out: Tensor, gradient: Tensor) -> tuple[Tensor]:
        """Return the gradient."""
        return (ops.depend(gradient, gradient),)


class Barrier(nn.Cell):  # type: ignore[misc]
    """Applies OpaqueIdentity to floating-point tensors; other values are exact, or cannot cross a stage boundary."""

    def __init__(self) -> None:
        super().__init__()
        self.identity = OpaqueIdentity()

    def construct(self, x: Any) -> Any:
        """Return the input."""
        if isinstance(x, Tensor) and x.dtype in (ms.float32, ms.float16, ms.bfloat16, ms.float64):
            return self.identity(x)
        return x


def insert_barriers(network: nn.Cell) -> None:
    """Put barriers between the cells of a sequential network. They are not child cells, so no name changes."""
    if is_chain(network):
        barrier = Barrier()
        attribute = "cells_in_order" if isinstance(network, CellSequence) else "cell_list"
        cells = [cell for cell in getattr(network, attribute) if not isinstance(cell, Barrier)]
        interleaved = [item for cell in cells for item in (barrier, cell)]
        setattr(network, attribute, interleaved[1:])  # the first cell needs no barrier before it
