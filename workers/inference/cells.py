"""The cells of `ctx` for generation outside a rank, and their forms in NumPy."""

from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from mindspore import Parameter, ParameterTuple, nn

from workers.inference.views import Form
from workers.numerics.state import Array


class LocalSum(nn.CellList):  # type: ignore[misc]
    """`ctx.Sum` for a model that has one partition."""

    def construct(self, *inputs: Any) -> Any:
        """Return the partition's output."""
        return self[0](*inputs)


class GroupedWeights(nn.Cell):  # type: ignore[misc]
    """The weights of a `ctx.GroupedLinear`."""

    def __init__(self, weights: Sequence[Parameter]) -> None:
        super().__init__()
        for index, weight in enumerate(weights):
            weight.name = f"weight_{index}"  # a ParameterTuple needs distinct names
        self.weights = ParameterTuple(weights)


def _project_groups(cell: Any, x: Array, sizes: Sequence[int]) -> Array:
    output = np.zeros((len(x), len(cell.weights[0])), np.float32)
    for weight, (begin, end) in zip(cell.weights, pairwise(accumulate(sizes, initial=0)), strict=True):
        if end > begin:
            output[begin:end] = x[begin:end] @ weight.T
    return output


FORMS: Mapping[type, Form] = {GroupedWeights: _project_groups}
