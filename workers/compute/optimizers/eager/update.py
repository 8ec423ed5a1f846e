"""The optimizer step in PyNative mode.

A step that runs user code is checked for randomness and for changes to state that checkpoints would miss.
"""

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest.mock import patch

from mindspore import Parameter, Tensor, nn
from mindspore.nn.learning_rate_schedule import LearningRateSchedule

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.compute.cells.graphs import Apply
from workers.compute.device.arrays import copy_tensor
from workers.compute.internals.runtime import share_memory
from workers.compute.optimizers.eager.value_hasher import ValueHasher
from workers.compute.rng.eager_checks import read_generators, refusing_random_operators

METHODS = ("add_", "sub_", "mul_", "div_", "exp_", "floor_divide_", "remainder_")
OPERATORS = ("__iadd__", "__isub__", "__imul__", "__itruediv__")


class EagerUpdate(nn.Cell):  # type: ignore[misc]
    """Runs an update without compiling it.

    `user_code`: the parts of it to check, by name. `known`: the ids of the parameters that it may modify.
    `constants`: the ids of those that an operator such as `*=` does not modify.
    """

    def __init__(
        self, apply: Apply, user_code: Mapping[str, Any], known: Collection[int], constants: Collection[int]
    ) -> None:
        super().__init__()
        self._constants = constants
        self._update = apply.update
        self._user_code = user_code
        self._known = known

    def construct(self, *gradients: Tensor) -> Any:
        """Apply the gradients. Raise ProgramError if that changes anything that checkpoints would miss."""
        # Stock optimizers also assign to parameters, as nn.Adam does with its beta powers.
        with without_jit(), writing_in_place(self._constants), self._checking() if self._user_code else nullcontext():
            return self._update(gradients)

    def hash_variables(self) -> ValueHasher:
        """Hash the values that the user code can reach."""
        hasher = ValueHasher(self._known)
        for name, value in self._user_code.items():
            hasher.add(value, name)
        return hasher

    @contextmanager
    def _checking(self) -> Iterator[None]:
        before = self.hash_variables()
        generators = read_generators()
        memories = [(item, share_memory(item)) for item in before.parameters if id(item) in self._known]
        with refusing_random_operators(Reason.of("who_update")):
            yield
        if read_generators() != generators:
            raise ProgramError(Reason.of("refused_update"))
        for path, value in self.hash_variables().variables.items():
            if before.variables.get(path) != value:
                raise ProgramError(Reason.of(Code.OPTIMIZER_HIDDEN_STATE, name=path.replace(".__class__", "")))
        if moved := [item.name for item, memory in memories if item.data_ptr() != memory.data_ptr()]:
            raise ProgramError(Reason.of("optimizer_not_in_place", name=moved[0]))


def list_hyperparameters(optimizer: nn.Cell) -> list[Parameter]:
    """Return the parameters that `get_lr` and `get_weight_decay` of the possibly nested optimizers hand out."""
    cells = (cell for _, cell in optimizer.cells_and_names() if isinstance(cell, nn.Optimizer))
    values = (getattr(cell, name, None) for cell in cells for name in ("learning_rate", "weight_decay"))
    groups = (value if isinstance(value, tuple | list) else [value] for value in values)
    return [item for group in groups for item in group if isinstance(item, Parameter)]


def list_constants(optimizer: nn.Cell) -> list[Tensor]:
    """Return the tensors on which an operator such as `*=` must only rebind a name, as it does in PyNative mode.

    With `@jit`, plain MindSpore compiles the schedule too, and then does write to the step and the schedule's tensors.
    """
    constants: list[Tensor] = [*list_hyperparameters(optimizer)]
    cells = [cell for _, cell in optimizer.cells_and_names()]
    optimizers = [cell for cell in cells if isinstance(cell, nn.Optimizer)]
    if any(hasattr(type(cell).construct, "__wrapped__") for cell in optimizers):
        return constants
    schedules = (cell for cell in cells if isinstance(cell, LearningRateSchedule))
    attributes = [value for cell in schedules for value in vars(cell).values() if isinstance(value, Tensor)]
    return [*constants, *(cell.global_step for cell in optimizers), *attributes]


@contextmanager
def without_jit() -> Iterator[None]:
    """Turn off `@jit`. With it, MindSpore's optimizers would compile one graph over all parameters."""
    before = os.environ.get("MS_JIT", "1")
    os.environ["MS_JIT"] = "0"
    try:
        yield
    finally:
        os.environ["MS_JIT"] = before


@contextmanager
def writing_in_place(constants: Collection[int], operators: Collection[str] = OPERATORS) -> Iterator[None]:
    """Make in-place methods and `set_data` write to the tensor's memory.

    On CPUs, MindSpore's `x.mul_(y)` and `x -= y` leave `x` unchanged, although compiled code modifies it. `set_data`
    replaces a parameter's memory, which would detach it from the training state.

    On `constants`, `operators` only rebind the name, as they do in PyNative mode.
    """
    spared: dict[str, Collection[int]] = dict.fromkeys(METHODS, ()) | dict.fromkeys(operators, constants)
    methods: Any = {
        name: _write_back(getattr(Tensor, name), ids) for name, ids in spared.items() if hasattr(Tensor, name)
    }
    with patch.multiple(Tensor, **methods), patch.object(Parameter, "assign_value", _assign, create=True):
        yield


def _write_back(method: Callable[..., Tensor], spared: Collection[int]) -> Callable[..., Tensor]:
    def run(tensor: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        if id(tensor) in spared:  # on accelerators, the method itself would write
            return method(tensor.copy(), *args, **kwargs)
        result = method(tensor, *args, **kwargs)
        if result.shape != tensor.shape or result.is_floating_point() != tensor.is_floating_point():
            return result
        return _assign(tensor, result)

    return run


def _assign(tensor: Tensor, value: Tensor) -> Tensor:
    if value is not tensor:
        copy_tensor(tensor, value.to(tensor.dtype))
    return tensor
