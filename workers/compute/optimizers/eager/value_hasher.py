"""Hashing of the Python values that an optimizer can reach, to compare optimizers and to detect hidden state.

It follows containers and cells, and the attributes, closures and globals of user code. Other objects of installed
libraries, such as loggers, are opaque.
"""

import itertools
import pickle
import random
import sys
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import xxhash
from mindspore import Parameter, Tensor, nn

from workers import get_package_name
from workers.compute.internals.cells import get_buffers, get_children, get_own_parameters
from workers.snapshot.nodes import nested_code

SCALARS = (str, int, float, complex, bytes, type(None), np.generic, itertools.count)
FLOATS = frozenset({float, np.float32, np.float64})
SEQUENCES = (tuple, list, deque, set, frozenset, nn.CellList)
GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
ITERATORS: tuple[type, ...] = (type(iter([])), type(iter(())), type(iter(range(0))))


class ValueHasher:
    """Hashes values. Parameters whose ids are in `known` are hashed by name, and other tensors by value."""

    def __init__(self, known: Collection[int]) -> None:
        self._known = known
        self._seen: dict[int, tuple[int, Any]] = {}
        self.variables: dict[str, int] = {}
        """The hash of each variable and attribute by its path, innermost first."""
        self.parameters: list[Parameter] = []
        self.user_code: list[Any] = []
        """The user-defined cells and functions."""

    def add(self, value: Any, path: str = "") -> int:
        """Return the hash of a value, which is valid within this process."""
        if isinstance(value, SCALARS):
            return hash(repr(value))
        if id(value) not in self._seen:
            self._seen[id(value)] = 0, value  # ends cycles
            self._seen[id(value)] = hash(self._describe(value, path)), value
        return self._seen[id(value)][0]

    def _describe(self, value: Any, path: str) -> object:
        if isinstance(value, Parameter):
            self.parameters.append(value)
        if isinstance(value, Tensor | np.ndarray):
            return value.name if id(value) in self._known else _describe_array(value)  # type: ignore[union-attr]
        if isinstance(value, SEQUENCES):
            return _describe_floats(value) or tuple(self.add(item, path) for item in value)
        if isinstance(value, dict):
            return tuple((self.add(key, path), self.add(item, path)) for key, item in value.items())
        if type(value) in (*GENERATORS, *ITERATORS):
            return pickle.dumps(value) if isinstance(value, GENERATORS) else value.__length_hint__()
        if isinstance(value, nn.Cell | FunctionType) and not is_builtin(value):
            self.user_code.append(value)
        members = {name: self.add(item, f"{path}.{name}") for name, item in list_members(value).items()}
        self.variables.update((f"{path}.{name}", item) for name, item in members.items())
        return type(value).__name__, *members.items()


def _describe_floats(values: Collection[Any]) -> object:
    """Describe a sequence of floats at once, or return None. A list of learning rates has one for every step."""
    return _describe_array(np.fromiter(values, float, len(values))) if FLOATS.issuperset(map(type, values)) else None


def _describe_array(value: Any) -> object:
    array = value.asnumpy() if isinstance(value, Tensor) else value
    data = array.tobytes() if array.dtype.hasobject else array.ravel().view(np.uint8).data
    return array.shape, array.dtype, xxhash.xxh3_64_intdigest(data)


def is_builtin(value: Any) -> bool:
    """Return whether MindSpore or Muster defines a function, a class or the class of an object."""
    return str(getattr(value, "__module__", "")).partition(".")[0] in ("mindspore", get_package_name())


def list_members(value: Any) -> Mapping[str, Any]:
    """Return the named values that an object refers to."""
    if isinstance(value, nn.Cell):
        own = {name: item for name, item in vars(value).items() if name not in _list_cell_internals()}
        return {
            **get_own_parameters(value),
            **get_children(value),
            **get_buffers(value),
            **own,
            "__class__": type(value),
        }
    if isinstance(value, partial | MethodType | staticmethod | classmethod | property):
        names = ("func", "args", "keywords", "__self__", "__func__", "fget")
        return {name: getattr(value, name, None) for name in names}
    module = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", "builtins")
    if not isinstance(value, SimpleNamespace) and _is_library(str(module)):
        return {}
    own = {name: item for name, item in getattr(value, "__dict__", {}).items() if _is_followed(name)}
    if isinstance(value, FunctionType):
        if "__wrapped__" in own:
            return own
        return own | dict(_list_variables(value))
    if isinstance(value, type):
        return own | {"__bases__": value.__bases__}
    slots = {name: getattr(value, name, None) for name in getattr(value, "__slots__", ())}
    return own | slots | {"__class__": type(value)}


def _is_followed(name: str) -> bool:
    return name in ("__call__", "__wrapped__") or not name.startswith("__")


def _list_variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    yield "defaults", (function.__defaults__, function.__kwdefaults__)
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            yield name, cell.cell_contents
    names = (name for code in nested_code(function.__code__) for name in code.co_names)
    yield from ((name, function.__globals__[name]) for name in names if name in function.__globals__)


@cache
def _is_library(module: str) -> bool:
    if module.partition(".")[0] in {"mindspore", "numpy", get_package_name(), *sys.stdlib_module_names}:
        return True
    return "-packages/" in str(getattr(sys.modules.get(module), "__file__", ""))


@cache
def _list_cell_internals() -> frozenset[str]:
    return frozenset({*vars(nn.Cell()), *nn.Cell.IGNORE_LIST})
