"""Verification, without compilation, that a built-in optimizer gives the same updates when it is sharded.

These classes update each parameter from its own gradient, state and settings, so it suffices to compare those. The
tests check every class with the data-flow analysis.
"""

from collections.abc import Collection
from types import FunctionType
from typing import Any

from mindspore import nn

from workers.compute.internals.cells import has_forward_hooks
from workers.compute.optimizers.adamw import AdamW
from workers.compute.optimizers.deferred import start_equal
from workers.compute.optimizers.eager.value_hasher import ValueHasher, is_builtin, list_members

_NAMES = """
    ASGD AdaFactor AdaMax Adadelta Adagrad Adam AdamOffload AdamWeightDecay FTRL LazyAdam Momentum ProximalAdagrad
    RMSProp Rprop SGD
    """
STOCK = frozenset({AdamW, *(getattr(nn, name) for name in _NAMES.split() if hasattr(nn, name))})
SUMMARIES = frozenset({"init_params", "lens", "param_length"})
"""Attributes that describe the parameter list, and that the update does not read."""


def is_stock(optimizer: nn.Cell, known: Collection[int]) -> bool:
    """Return whether an optimizer is an unmodified stock one, whose user-defined schedules use no parameters."""
    kind = type(optimizer)
    if kind not in STOCK or has_forward_hooks(optimizer):
        return False
    methods = [(name, item) for base in kind.mro() for name, item in vars(base).items() if type(item) is FunctionType]
    if any(name in vars(optimizer) or not is_builtin(item) for name, item in methods):
        return False
    schedules = ValueHasher(known)
    schedules.add(find_user_code(optimizer, known))
    return not schedules.parameters


def find_user_code(optimizer: nn.Cell, known: Collection[int]) -> list[Any]:
    """Return the user-defined cells and functions within an optimizer."""
    hasher = ValueHasher(known)
    hasher.add(optimizer)
    return hasher.user_code


def is_restriction(local: nn.Optimizer, whole: nn.Optimizer, known: Collection[int]) -> bool:
    """Return whether `local` has the settings and the initial state that `whole` has for the same parameters."""
    position = {id(item): index for index, item in enumerate(whole.parameters)}
    indices = [position[id(item)] for item in local.parameters]
    hasher = ValueHasher(known)
    members = dict(list_members(whole))
    if whole.is_group and whole.exec_weight_decay:
        members["exec_weight_decay"] = any(local.decay_flags)

    def matches(name: str, actual: Any) -> bool:
        expected = members.get(name)
        if isinstance(expected, tuple | list | nn.CellList) and len(expected) == len(position):
            expected = [expected[index] for index in indices]
        return name in SUMMARIES or hasher.add(actual) == hasher.add(expected)

    state = {item.name: item for item in whole.get_parameters()}
    own = [item for item in local.get_parameters() if hasattr(item, "initial_value")]
    return (
        type(local) is type(whole)
        and all(matches(*member) for member in list_members(local).items())
        and all(item.name in state and start_equal(item, state[item.name]) for item in own)
    )
