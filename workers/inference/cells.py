"""Substitution of stateful cells for those that mix tokens. The rest of the model is the code that trains.

A graph calls the state as a Python operator, so its shapes do not depend on the length of the sequence.
"""

import inspect
from collections.abc import Callable
from functools import cache, partial
from itertools import count
from typing import Any

from mindspore import Parameter, Tensor, int32, nn, ops

from workers.inference.states import ConvolutionState, DeltaState, KeyValueCache, State
from workers.numerics.state import Array
from workers.recipes.finetune.models.delta_net import Features, GatedDeltaNet
from workers.recipes.finetune.models.layers import Attention

_states: dict[int, State] = {}
_slots = count()


@cache
def _create_operator(arity: int, like: int) -> Any:
    """Return the operator for a slot and `arity` inputs. Its output has the shape and type of input `like`."""

    def call(slot: Array, *inputs: Array) -> Array:
        return _states[slot.item()](*inputs)

    def describe(slot: Any, *inputs: Any) -> Any:
        return inputs[like]

    # MindSpore counts the inputs in the function's signature.
    names = [inspect.Parameter(f"x{index}", inspect.Parameter.POSITIONAL_ONLY) for index in range(arity + 1)]
    vars(call)["__signature__"] = inspect.Signature(names)
    call.__name__ = f"call_state_{arity}_{like}"
    return ops.Custom(call, describe, describe, func_type="pyfunc")


class Stateful(nn.Cell):  # type: ignore[misc]
    """Calls the state in a slot. The slot is a parameter, so layers that share a graph each reach their own."""

    def __init__(self, slot: int, operator: Any) -> None:
        super().__init__()
        self.slot = Parameter(Tensor([slot], int32), requires_grad=False)
        self.call = operator

    def construct(self, *inputs: Tensor) -> Tensor:
        """Return the output for the next tokens."""
        return self.call(self.slot, *inputs)


class SplitHeads(nn.Cell):  # type: ignore[misc]
    """Replaces `RotaryHeads`. The key-value cache applies RoPE, because it knows the positions."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size

    def construct(self, x: Tensor, length: int) -> Tensor:
        """Return the shape (1, heads, length, head size)."""
        if length == 1:
            return x.reshape(1, -1, 1, self.size)
        return x.reshape(1, length, -1, self.size).transpose(0, 2, 1, 3)


class LocalSum(nn.CellList):  # type: ignore[misc]
    """`ctx.Sum` for a model that has one partition."""

    def construct(self, *inputs: Any) -> Any:
        """Return the partition's output."""
        return self[0](*inputs)


class DecoderCache:
    """The states of all layers. Creating it makes each call of `network` continue the sequence of the last one."""

    def __init__(self, network: nn.Cell) -> None:
        self._factories: dict[int, Callable[[], State]] = {}
        for _, cell in [*network.cells_and_names()]:
            if isinstance(cell, Attention):
                [rotary] = cell.rotary.rotations
                tables = [table.asnumpy() for table in (rotary.cos, rotary.sin, rotary.rotate_half)]
                cell.attend = self._create_cell(partial(KeyValueCache, tables, cell.attend.scale), arity=4)
                cell.rotary = SplitHeads(cell.size)
            elif isinstance(cell, Features):
                cell.convolve = self._create_cell(ConvolutionState, arity=3)
            elif isinstance(cell, GatedDeltaNet):
                cell.rule = self._create_cell(DeltaState, arity=5, like=2)

    def reset(self) -> None:
        """Begin a new sequence."""
        _states.update({slot: create() for slot, create in self._factories.items()})

    def _create_cell(self, create_state: Callable[[], State], arity: int, like: int = 0) -> Stateful:
        slot = next(_slots)
        self._factories[slot] = create_state
        return Stateful(slot, _create_operator(arity, like))
