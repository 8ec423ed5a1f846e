"""The private parts of `nn.Optimizer`: its learning rate cells, argument checks and creation of state."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest.mock import patch

from mindspore import Parameter, nn
from mindspore.nn.optim.optimizer import _ConvertToCell, _IteratorLearningRate

from workers.compute.internals.cells import sharing_load_operator


def is_rate_list(rate: Any) -> bool:
    """Return whether this is the cell for a list of learning rates, which it has in `learning_rate`."""
    return isinstance(rate, _IteratorLearningRate)


def is_constant_rate(rate: Any) -> bool:
    """Return whether this is the cell for a group's constant learning rate, which it has in `learning_rate`."""
    return isinstance(rate, _ConvertToCell)


def allowing_empty_groups() -> AbstractContextManager[Any]:
    """Skip MindSpore's check of an optimizer's parameter lists, so that a rank may have none of a group."""

    def accept(parameters: Iterable[Any], argument: str) -> list[Any]:
        return list(parameters) or ([{"params": []}] if argument == "parameters" else [])

    return patch.object(nn.Optimizer, "_parameters_base_check", staticmethod(accept))


@contextmanager
def creating_state_with(create: Callable[..., Parameter], clone: Callable[..., Parameter]) -> Iterator[None]:
    """Replace `Parameter.__new__` and `Parameter.clone`, and keep optimizers from initializing the results."""
    with (
        patch.multiple(Parameter, create=True, __new__=staticmethod(create), clone=clone, init_param=False),
        sharing_load_operator(),
    ):
        yield
