"""The operators that a recipe gets. They take tensors in training, and NumPy arrays in decoding, with equal results."""

import math
from collections.abc import Callable, Sequence
from itertools import chain
from weakref import WeakValueDictionary

import numpy as np
from mindspore import Parameter, Tensor, nn

from workers.kernels.arrays import Array
from workers.kernels.bindings import GateFactors, Kernels
from workers.kernels.series import compute_cos_sin

from . import products
from .delta_net import Convolution, DeltaRule, SplitHeads
from .functions import Elementwise, Resize, Softmax
from .fusion import fuse
from .head import Logits, LogSumExp, Lookup, Total
from .layers import Add, Gate, Heads, ResidualNorm, RMSNorm
from .tape import Value, probe_addresses, read

GELU_A = math.sqrt(8 / math.pi)
GATES: dict[str, GateFactors] = {"silu": (1.0, 0.0), "gelu_pytorch_tanh": (GELU_A, 0.044715 * GELU_A)}
"""By transformers' name of the activation."""


class KernelOperators:
    """Stored jobs bundle a recipe that calls these methods, so their arguments and results must not change."""

    Projection = products.Projection

    def __init__(self, kernels: Kernels) -> None:
        self.kernels = kernels
        probe_addresses()  # now, because its operators must not be part of a pass
        self._rotations: dict[tuple[bytes, int, float], Array] = {}
        self._unrounded: WeakValueDictionary[int, Value] = WeakValueDictionary()

    def keep_layers_in_fp32(self, *roots: object) -> None:
        """Make all products follow `to_float(float32)`. It recognizes the weights, because decoding calls no cell."""
        cells = (cell for root in roots if isinstance(root, nn.Cell) for _, cell in root.cells_and_names())
        layers = (cell for cell in cells if cell.get_flags().get("fp32"))
        self._unrounded.update({id(weight): weight for layer in layers for weight in layer.get_parameters()})

    def inherit_precision(self, weight: Tensor, *views: Value) -> None:
        """Give the products with views of a weight the precision of those with the weight itself."""
        if id(weight) in self._unrounded:
            self._unrounded.update({id(view): view for view in views})

    def _select_kernels(self, *weights: Value) -> Kernels:
        is_unrounded = any(id(weight) in self._unrounded for weight in weights)
        return self.kernels.in_fp32 if is_unrounded else self.kernels

    def project(self, x: Value, *projections: products.Projection) -> tuple[Value, ...]:
        """Return each projection of x. A half-stored weight is read in 16 bits."""
        linear = products.Linear(self.kernels, projections, self._select_kernels if self._unrounded else None)
        return linear.apply(x, *chain(*projections))  # type: ignore[no-any-return]

    def project_groups(self, x: Value, weights: Sequence[Value], sizes: Sequence[int]) -> Value:
        """Project each group of consecutive rows of x with its own weight. `sizes` has the groups' row counts."""
        return products.GroupedProduct(self._select_kernels(*weights), weights, sizes).apply(x, *weights)

    def rms_norm(self, x: Value, weight: Value, eps: float) -> Value:
        """Divide each row by its root mean square, and multiply it by `weight`."""
        return RMSNorm(self.kernels, weight, eps).apply(x, weight)

    def add_branch(self, x: Value, weight: Value, eps: float, branch: Callable[[Value], Value]) -> Value:
        """Return x + branch(rms_norm(x))."""
        residual, normalized = ResidualNorm(self.kernels, weight, eps).apply(x, weight)
        return Add(self.kernels).apply(residual, branch(normalized))

    def fuse(self, function: Callable[[Value], Value], x: Value) -> Value:
        """Return function(x), which may only reshape its values or pass them to these operators. See fusion.py."""
        return fuse(self.kernels, function, x)

    def gate(self, activation: str, gate: Value, up: Value) -> Value:
        """Return the activation of `gate`, times `up`."""
        return Gate(self.kernels, GATES[activation]).apply(gate, up)

    def create_rotations(self, frequencies: Array, length: int, factor: float) -> Array:
        """Return the table of RoPE. The frequencies are rounded to float32, which hides the C library's last bits."""
        rounded = frequencies.astype(np.float32)
        key = rounded.tobytes(), length, factor
        if key not in self._rotations:  # the layers share it
            angles = np.outer(np.arange(length, dtype=np.float64), rounded)
            self._rotations[key] = (np.stack(compute_cos_sin(angles), 1) * np.float32(factor)).astype(np.float32)
        return self._rotations[key]

    def create_heads(
        self, size: int, scale: float, window: int | None, rotations: Array, *, is_interleaved: bool
    ) -> Heads:
        """Return the attention of one layer."""
        return Heads(self.kernels, size, scale, window, rotations, is_interleaved)

    def split_heads(self, x: Tensor, size: int) -> Sequence[Tensor]:
        """Divide heads of twice this size into their halves."""
        return SplitHeads(self.kernels, size).apply(x)  # type: ignore[no-any-return]

    def convolve(self, x: Tensor, weight: Parameter, positions: Tensor) -> Tensor:
        """Return SiLU of DeltaNet's causal convolution."""
        return Convolution(self.kernels, weight, read(positions)).apply(x, weight)

    def run_delta_rule(self, *inputs: Value, states: Array | None = None) -> Value:
        """See Kernels.run_delta_rule."""
        return DeltaRule(self.kernels, states).apply(*inputs)

    def look_up(self, table: Parameter, rows: Tensor) -> Tensor:
        """Return rows of an embedding table."""
        return Lookup(self.kernels, read(rows)).apply(table)

    def reduce(self, hidden: Tensor, table: Parameter, rows: Tensor, counted: Tensor) -> Sequence[Tensor]:
        """Return each token's logsumexp and its logit at `rows`. Both are zero for a token that is not counted."""
        labels = np.where(read(counted), read(rows), -1).ravel()
        columns = Logits(self._select_kernels(table), table, labels).apply(hidden, table)
        return columns[:, :1], columns[:, 1:]

    def apply_function(self, name: str, x: Value) -> Value:
        """Return the exp, sigmoid or softplus of each element."""
        return Elementwise(self.kernels, name).apply(x)

    def softmax(self, x: Value) -> Value:
        """Return the softmax of each row."""
        return Softmax(self.kernels).apply(x)

    def sum_axis(self, x: Value, axis: int) -> Value:
        """Return the sums along an axis, which is kept."""
        return Resize(self.kernels, axis, 1).apply(x)

    def repeat_axis(self, x: Value, axis: int, count: int) -> Value:
        """Repeat an axis of size 1. The gradient of a broadcast or a tile would be a sum of MindSpore."""
        return Resize(self.kernels, axis, count).apply(x)

    def logsumexp(self, x: Tensor) -> Tensor:
        """Return a column with the logsumexp of each row."""
        return LogSumExp(self.kernels).apply(x)

    def sum(self, x: Tensor) -> Tensor:
        """Return the sum of all elements."""
        return Total(self.kernels).apply(x)
