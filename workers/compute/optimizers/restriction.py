"""Restriction of an optimizer to one rank's parameters, by intercepting the arguments of its constructor.

The user's optimizer factory sees the whole parameter list, so it creates the same parameter groups and learning rates
as in a single-rank job. Nothing here guarantees a correct result: equivalence.py checks it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any
from unittest.mock import patch

from mindspore import Parameter, nn

from workers.compute.internals.optimizers import allowing_empty_groups
from workers.compute.tensor_parallel.sliced_layers import get_slice_info


def get_user_name(parameter: Parameter) -> str:
    """Return the name of a parameter, or for a slice that of the whole parameter."""
    return str((get_slice_info(parameter) or parameter).name)


class Restriction:
    """Replaces each of the user's parameters by what this rank has of it: itself, slices, or nothing."""

    def __init__(self, whole: Sequence[Parameter], local: Sequence[Parameter]) -> None:
        self._position = {id(item): index for index, item in enumerate(whole)}
        self._local = local
        self._indices: dict[str, list[int]] = {}
        for index, item in enumerate(local):
            self._indices.setdefault(get_user_name(item), []).append(index)

    def select(self, parameters: Iterable[Parameter]) -> list[Parameter]:
        """Restrict a list. Runs in network order stay in network order, on which a global norm's rounding depends."""
        runs = [list[int]()]
        previous = -1
        for item in parameters:
            if self._position[id(item)] < previous:
                runs.append([])
            runs[-1] += self._indices.get(item.name, ())
            previous = self._position[id(item)]
        return [self._local[index] for run in runs for index in sorted(run)]

    @contextmanager
    def applied_to(self, classes: Iterable[type]) -> Iterator[None]:
        """Restrict the arguments of these classes' constructors.

        Groups that become empty are kept, because the names of learning rates in checkpoints contain group numbers.
        """
        with ExitStack() as stack:
            stack.enter_context(allowing_empty_groups())  # the unsharded optimizer has passed the check
            for each in classes:
                stack.enter_context(patch.object(each, "__init__", self._wrap(each)))
            yield

    def _wrap(self, optimizer_class: Any) -> Callable[..., None]:
        constructor = optimizer_class.__init__

        @wraps(constructor)
        def construct(optimizer: nn.Optimizer, *args: Any, **kwargs: Any) -> None:
            constructor(optimizer, *map(self._restrict, args), **self._restrict(kwargs))

        return construct

    def _restrict(self, argument: Any) -> Any:
        if type(argument) is dict:
            return {key: self._restrict(value) for key, value in argument.items()}
        if isinstance(argument, Iterator | type({}.values())):
            argument = list(argument)
        if not isinstance(argument, list | tuple) or not argument:
            return argument
        if all(id(item) in self._position for item in argument):
            return self.select(argument)
        is_groups = all(isinstance(item, dict) for item in argument)
        return [self._restrict(dict(group)) for group in argument] if is_groups else argument
