"""Reference implementations of layers whose MindSpore CPU gradients are incorrect."""

# ruff: noqa: D102 - the class docstrings describe `construct`

import mindspore as ms
import numpy as np
from mindspore import Parameter, Tensor, nn, ops

TABLE = np.random.default_rng(8).standard_normal((20, 4)).astype(np.float32)


class ReferencePad(nn.Cell):
    """Pads each of the last axes by one element at both ends."""

    def __init__(self, axes: int) -> None:
        super().__init__()
        self.axes = axes

    def construct(self, x: Tensor) -> Tensor:
        for axis in range(2, 2 + self.axes):
            edge = ops.zeros_like(x.narrow(axis, 0, 1))
            x = ops.cat((edge, x, edge), axis)
        return x


class ReferenceMultiFieldLookup(nn.Cell):
    """A MultiFieldEmbeddingLookup of three fields."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding_table = Parameter(Tensor(TABLE), name="embedding_table")

    def construct(self, codes: Tensor, values: Tensor, fields: Tensor) -> Tensor:
        rows = self.embedding_table[codes] * values.expand_dims(-1)
        return ops.matmul(ops.one_hot(fields, 3).astype(ms.float32).swapaxes(1, 2), rows)
