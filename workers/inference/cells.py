"""The cells that replace those of training in generation. Those that mix tokens keep a state between calls."""

from collections.abc import Sequence
from typing import Any

from mindspore import Parameter, ParameterTuple, nn

from workers.inference.states import ConvolutionState, DeltaState, KeyValueCache, State
from workers.recipes.finetune.models.delta_net import Features, GatedDeltaNet
from workers.recipes.finetune.models.layers import Attention


class Stateful(nn.Cell):  # type: ignore[misc]
    """Calls a state, which takes NumPy arrays. See `convert_to_numpy`."""

    def __init__(self, state: State) -> None:
        super().__init__()
        self.state = state

    def construct(self, *inputs: Any) -> Any:
        """Return the output for the next tokens."""
        return self.state(*inputs)


class SplitHeads(nn.Cell):  # type: ignore[misc]
    """Replaces `RotaryHeads`. The key-value cache applies RoPE, because it knows the positions."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size

    def construct(self, x: Any, length: int) -> Any:
        """Return the shape (1, heads, length, head size)."""
        return x.reshape(1, length, -1, self.size).transpose(0, 2, 1, 3)


class LocalSum(nn.CellList):  # type: ignore[misc]
    """`ctx.Sum` for a model that has one partition."""

    def construct(self, *inputs: Any) -> Any:
        """Return the partition's output."""
        return self[0](*inputs)


class GroupedWeights(nn.Cell):  # type: ignore[misc]
    """The weights of a `ctx.GroupedLinear`. Its forward pass is in numpy_layers.py."""

    def __init__(self, weights: Sequence[Parameter]) -> None:
        super().__init__()
        for index, weight in enumerate(weights):
            weight.name = f"weight_{index}"  # a ParameterTuple needs distinct names
        self.weights = ParameterTuple(weights)


def insert_states(network: nn.Cell) -> list[State]:
    """Replace the cells that mix tokens, and return the states of all layers."""
    for _, cell in [*network.cells_and_names()]:
        if isinstance(cell, Attention):
            [rotary] = cell.rotary.rotations
            tables = [table.asnumpy() for table in (rotary.cos, rotary.sin, rotary.rotate_half)]
            cell.attend = Stateful(KeyValueCache(tables, cell.attend.scale))
            cell.rotary = SplitHeads(cell.size)
            cell.key_rotary = SplitHeads(cell.size)
        elif isinstance(cell, Features):
            cell.convolve = Stateful(ConvolutionState())
        elif isinstance(cell, GatedDeltaNet):
            cell.rule = Stateful(DeltaState())
    return [cell.state for _, cell in network.cells_and_names() if isinstance(cell, Stateful)]
