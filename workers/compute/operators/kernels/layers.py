"""RMSNorm, the gated linear units, and attention with RoPE."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from mindspore import Tensor

from workers.compute.internals.runtime import share_memory
from workers.kernels.arrays import Array
from workers.kernels.bindings import Attention, GateFactors, Kernels

from .tape import Gradients, Operation, Value, allocate, is_tensor, read


class RMSNorm(Operation):
    """Its inputs are x and the weight."""

    def __init__(self, kernels: Kernels, weight: Value, eps: float) -> None:
        super().__init__(kernels)
        self._weight = weight
        self._eps = eps

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Divide each row by its root mean square, and multiply it by the weight. It saves only x."""
        x = read(inputs[0])
        y, memory = allocate(x.shape, inputs[0])
        self.kernels.rms_norm(x, read(self._weight), self._eps, memory)
        return y, inputs[:1]

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Return the gradients of x and, if wanted, of the weight, whose micro-batches are added in tree order."""
        [gradient] = gradients
        x = read(saved[0])
        d_x, memory = allocate(x.shape, gradient)
        d_y = read(gradient)
        weight = read(self._weight)
        if not self.wanted[1]:
            self.kernels.differentiate_rms_norm(x, weight, self._eps, d_y, memory)
            return d_x, None

        def write(rows: slice, out: Array) -> None:
            summed = self.select_summed(rows, len(x))
            d_summed = memory[summed]
            self.kernels.differentiate_rms_norm(x[summed], weight, self._eps, d_y[summed], d_summed, out)
            if summed is not rows:  # `d_summed` is then a copy
                memory[rows] = 0
                memory[summed] = d_summed

        d_weight, total = allocate(weight.shape, gradient)
        self.add_micro_batches(len(x), write, total)
        return d_x, d_weight


class ResidualNorm(RMSNorm):
    """Returns x beside its norm. The tape then need not add two gradients of x, which takes longer than the norm."""

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Return x without a copy, and its norm."""
        y, saved = super().forward(*inputs)
        x = inputs[0]
        return (share_memory(x) if is_tensor(x) else x, y), saved

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Add the residual's gradient in place to the norm's gradient of x."""
        d_x, d_weight = super().backward(gradients[1:], *saved)
        read(d_x)[...] += read(gradients[0])
        return d_x, d_weight


class Add(Operation):
    """Adds two tensors of one shape. MindSpore's operator would first copy those that are not from its pool."""

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """See Operation.forward."""
        left, right = map(read, inputs)
        total, memory = allocate(left.shape, inputs[0])
        np.add(left, right, out=memory)
        return total, ()

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Pass the gradient to both inputs, without a copy."""
        return gradients[0], gradients[0]


class Gate(Operation):
    """Its inputs are the gate and the values that it multiplies."""

    def __init__(self, kernels: Kernels, factors: GateFactors) -> None:
        super().__init__(kernels)
        self._factors = factors

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Multiply the values by the activation of the gate, and save both inputs."""
        gate, up = map(read, inputs)
        y, memory = allocate(gate.shape, inputs[0])
        self.kernels.gate(gate, up, self._factors, memory)
        return y, inputs

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Return the gradients of the gate and the values, from one kernel call."""
        [gradient] = gradients
        gate, up = map(read, saved)
        results, memories = zip(*(allocate(gate.shape, gradient) for _ in saved), strict=True)
        self.kernels.differentiate_gate(gate, up, self._factors, read(gradient), memories)
        return results


@dataclass(frozen=True, slots=True, eq=False)
class Heads:
    """The attention of one layer. Each row of its inputs has all heads of a token."""

    kernels: Kernels
    size: int
    scale: float
    window: int | None
    rotations: Array
    """The cosines and sines of RoPE, in the shape (positions, 2, pairs)."""
    is_interleaved: bool

    def __call__(self, queries: Tensor, keys: Tensor, values: Tensor, positions: Tensor) -> Tensor:
        """Apply RoPE, and attend within each document. A document begins at each position 0, and with each sample."""
        return DocumentAttention(self, read(positions)).apply(queries, keys, values)

    def rotate(self, x: Value, positions: Array, *, is_inverse: bool = False) -> Value:
        """Apply RoPE to queries or keys."""
        heads = read(x).reshape(len(positions), -1, self.size)
        y, memory = allocate(x.shape, x)
        options = {"is_interleaved": self.is_interleaved, "is_inverse": is_inverse}
        self.kernels.rotate(heads, self.rotations, positions, memory.reshape(heads.shape), **options)
        return y

    def attend(self, inputs: Sequence[Value], documents: Array) -> Value:
        """Return the outputs for rotated queries and keys, and values. See `Attention` for the documents."""
        outputs, memory = allocate(inputs[0].shape, inputs[0])
        self.kernels.attend(self.describe(documents), _view_rows([*map(read, inputs)]), memory)
        return outputs

    def describe(self, documents: Array) -> Attention:
        """Return the argument of the kernels."""
        return Attention(documents, self.size, self.scale, self.window)


class DocumentAttention(Operation):
    """Its inputs are the queries, keys and values."""

    def __init__(self, heads: Heads, positions: Array) -> None:
        super().__init__(heads.kernels)
        self._heads = heads
        is_first = positions == 0
        is_first[:, 0] = True
        firsts = np.flatnonzero(is_first)
        lengths = np.append(firsts[1:], positions.size) - firsts
        self._documents = np.array([firsts, lengths, firsts, lengths]).T.copy()
        self._positions = np.arange(positions.size) - firsts.repeat(lengths)

    def forward(self, *inputs: Value) -> tuple[Value, Sequence[Tensor]]:
        """Apply RoPE to the queries and keys, and attend within each document. It saves no attention weights."""
        saved = *(self._heads.rotate(x, self._positions) for x in inputs[:2]), inputs[2]
        return self._heads.attend(saved, self._documents), saved

    def backward(self, gradients: Sequence[Tensor], *saved: Tensor) -> Gradients:
        """Differentiate the attention, and apply the inverse rotation to the gradients of the queries and keys."""
        [gradient] = gradients
        heads = self._heads
        results, memories = zip(*(allocate(x.shape, gradient) for x in saved), strict=True)
        arguments = _view_rows([*map(read, saved)]), read(gradient), _view_rows(memories)
        heads.kernels.differentiate_attention(heads.describe(self._documents), *arguments)
        return *(heads.rotate(each, self._positions, is_inverse=True) for each in results[:2]), results[2]


def _view_rows(arrays: Sequence[Array]) -> tuple[Array, ...]:
    """Give the values the shape of the keys. A tensor's `reshape` would be another operator on the tape."""
    queries, keys, values = arrays
    return queries, keys, values.reshape(keys.shape)
