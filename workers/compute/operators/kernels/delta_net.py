"""The operators of Gated DeltaNet, and the gate of the attention layers beside it."""

from collections.abc import Iterator, Sequence

import numpy as np
from mindspore import Tensor

from workers.kernels.arrays import Array
from workers.kernels.bindings import Kernels

from .tape import Gradients, Operation, Value, allocate, copy_to_tensor, read

SILU = 1.0, 0.0
BLOCK_ROWS = 32
"""The operands of this many tokens stay in the cache."""


class Convolution(Operation):
    """Takes x and a weight of shape (channels, 1, taps). Returns SiLU of their convolution within documents."""

    def __init__(self, kernels: Kernels, weight: Value, positions: Array) -> None:
        super().__init__(kernels)
        self._weight = weight
        self._earlier = np.minimum(positions, np.arange(positions.shape[1])).ravel()

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Add the taps in order of their lag, and apply SiLU. It saves the sums, and x if the weight is trained."""
        x = read(inputs[0])
        convolved, sums = allocate(x.shape, inputs[0])
        sums.fill(0)
        taps = self._read_taps()
        for lag, rows, sources in self._list_terms():
            sums[rows] += x[sources] * taps[lag]
        y, memory = allocate(x.shape, inputs[0])
        self.kernels.gate(sums, np.ones_like(sums), SILU, memory)
        return y, [convolved, inputs[0] if self.wanted[1] else None]

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Differentiate SiLU at the saved sums, and return the gradients of x and, if wanted, of the weight."""
        sums = read(saved[0])
        d_sums = np.empty_like(sums)
        d_x, memory = allocate(sums.shape, gradients[0])
        self.kernels.differentiate_gate(sums, np.ones_like(sums), SILU, read(gradients[0]), (d_sums, memory))
        memory.fill(0)
        taps = self._read_taps()
        d_taps = np.zeros_like(taps)
        for lag, rows, sources in self._list_terms():
            memory[sources] += d_sums[rows] * taps[lag]
            if self.wanted[1]:
                d_taps[lag] += (d_sums[rows] * read(saved[1])[sources]).sum(0)
        return d_x, copy_to_tensor(d_taps[::-1].T[:, None]) if self.wanted[1] else None

    def _read_taps(self) -> Array:
        """Return a row for each lag."""
        return read(self._weight)[:, 0, ::-1].T.copy()

    def _list_terms(self) -> Iterator[tuple[int, Array | slice, Array | slice]]:
        """Yield each lag with some tokens that have such a predecessor in their document, and these predecessors."""
        for begin in range(0, len(self._earlier), BLOCK_ROWS):
            earlier = self._earlier[begin : begin + BLOCK_ROWS]
            end = begin + len(earlier)
            for lag in range(self._weight.shape[2]):
                rows = begin + np.flatnonzero(earlier >= lag)
                is_whole = len(rows) == len(earlier)  # a slice is not copied
                yield (lag, slice(begin, end), slice(begin - lag, end - lag)) if is_whole else (lag, rows, rows - lag)


class DeltaRule(Operation):
    """Its inputs are those of `Kernels.run_delta_rule`. Only decoding has `states`."""

    def __init__(self, kernels: Kernels, states: Array | None) -> None:
        super().__init__(kernels)
        self._states = states

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Run the delta rule, and save only its inputs."""
        outputs, memory = allocate(inputs[2].shape, inputs[0])
        self.kernels.run_delta_rule([*map(read, inputs)], memory, self._states)
        return outputs, inputs

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Return the gradient of each input, computed from the saved inputs alone."""
        results, memories = zip(*(allocate(each.shape, each) for each in saved), strict=True)
        self.kernels.differentiate_delta_rule([*map(read, saved)], read(gradients[0]), memories)
        return results


class SplitHeads(Operation):
    """Returns the first and the second halves of all heads. MindSpore would copy single elements."""

    def __init__(self, kernels: Kernels, size: int) -> None:
        super().__init__(kernels)
        self._size = size

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Copy each half of the heads into a tensor of its own."""
        x = read(inputs[0])
        halves = x.reshape(len(x), -1, 2, self._size)
        return tuple(copy_to_tensor(halves[:, :, half].reshape(len(x), -1)) for half in (0, 1)), ()

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Interleave the gradients of the two halves, head by head."""
        rows, width = gradients[0].shape
        d_x, memory = allocate((rows, 2 * width), gradients[0])
        for half, gradient in enumerate(gradients):
            memory.reshape(-1, 2, self._size)[:, half] = read(gradient).reshape(-1, self._size)
        return [d_x]
