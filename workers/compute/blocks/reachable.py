"""Traversal of the Python values that a cell or function can reach: attributes, classes, globals and closures.

Of modules, classes and cells outside the root, it follows only what the code names, so it stays out of the rest of a
model library. It does not enter the code of MindSpore, NumPy, Muster or the standard library.
"""

import argparse
import itertools
import os
import pickle
import random
import sys
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import cache, cached_property, partial
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor, nn, ops

from workers import get_package_name
from workers.compute.blocks.kinds import BOOKKEEPING
from workers.compute.blocks.python_state import (
    MAX_ITEMS,
    MISSING,
    SCALARS,
    Container,
    Contents,
    Opaque,
    PythonState,
    Variables,
    Watcher,
)
from workers.compute.internals.cells import CONTENTS, GRAPH_FLAGS, HOOKS, get_buffers, get_children, get_hook_tables

MAX_COPIED_SIZE = 1 << 24
"""At startup, tensors and arrays up to this many elements are copied to find writes in place."""
IGNORED = BOOKKEEPING | {*CONTENTS, *HOOKS, GRAPH_FLAGS, "training"}
RECORDS = SimpleNamespace, argparse.Namespace, threading.local
"""The classes of the standard library in which programs keep attributes."""
MEMO = type(cache(len))


def capture_state(roots: Iterable[tuple[str, Any]], max_size: int = 0) -> PythonState:
    """Return a snapshot of all that named cells, functions or objects can reach.

    With `max_size`, it covers generators, memoized functions, and the elements of arrays up to that size.
    """
    return _Traversal(max_size).run(list(roots))


def list_reachable_parameters(root: Any) -> list[Parameter]:
    """Return the parameters that a cell or function can reach, including all those of the cells that it can reach."""
    traversal = _Traversal(0)
    traversal.run([("", root)])
    return traversal.list_parameters()


def list_reachable_functions(cells: Iterable[nn.Cell]) -> Sequence[Callable[..., Any]]:
    """Return the user's functions and methods that these cells may call."""
    return capture_state(("", cell) for cell in cells).functions


def list_reachable_types(roots: Iterable[tuple[str, Any]]) -> set[type]:
    """Return the classes that named cells, functions or objects can reach, and those of all that they can reach."""
    traversal = _Traversal(0)
    traversal.run(list(roots))
    return traversal.list_types()


def reaches_hidden_code(roots: Iterable[tuple[str, Any]]) -> bool:
    """Return whether they reach an operator with Python code that the traversal does not enter, as `constexpr` has."""
    return any(map(_hides_code, list_reachable_types(roots)))


def _hides_code(kind: type) -> bool:
    is_custom = is_user_module(kind.__module__) or "<locals>" in kind.__qualname__  # a decorator defines a class
    return issubclass(kind, ops.Custom | ops.MultitypeFuncGraph) or (issubclass(kind, ops.Primitive) and is_custom)


@cache
def is_user_module(name: str | None) -> bool:
    """Return whether a module belongs to the program or to a library that it brings."""
    package = (name or "builtins").partition(".")[0]
    if package in sys.stdlib_module_names:  # a file of the program may have such a name
        path = getattr(sys.modules.get(package), "__file__", None)
        return path is not None and not path.startswith(os.path.dirname(os.__file__))
    return package not in ("mindspore", "numpy", get_package_name())


class _Fields:
    """The slots of an object as a namespace."""

    def __init__(self, owner: Any) -> None:
        self._owner = owner

    def __len__(self) -> int:
        return 0

    def get(self, name: str, default: Any) -> Any:
        try:
            return getattr(self._owner, name, default)
        except ValueError:  # an empty cell of a closure
            return default


class _Traversal:
    def __init__(self, max_size: int) -> None:
        self._max_size = max_size
        self._pending: deque[tuple[str, Any]] = deque()
        self._seen: dict[int, Any] = {}
        self._watchers: list[Watcher] = []
        self._arrays: dict[Hashable, Any] = {}
        self._compared: list[tuple[str, Any]] = []
        self._constants: set[int] = set()
        """The attributes of Muster's own cells. Comparing their elements would wait for the device."""
        self._functions: list[Callable[..., Any]] = []
        self._names = {"construct", "bprop", "__call__", "__enter__", "__exit__", "__getattr__", "__getitem__"}
        """The names that the code uses."""
        self._named: dict[int, tuple[str, Any, set[str]]] = {}
        """The namespaces in which only `_names` are watched, each with its prefix and the names found in it so far."""
        self._methods: list[tuple[str, str, Any]] = []

    def run(self, roots: list[tuple[str, Any]]) -> PythonState:
        for prefix, root in roots:
            if not isinstance(root, nn.Cell):
                continue
            for path, cell in root.cells_and_names():
                if id(cell) not in self._seen:
                    self._seen[id(cell)] = cell
                    self._visit_cell(f"{prefix}.{path}" if path else prefix, cell)
        self._pending += roots
        while self._pending:
            while self._pending:
                name, value = self._pending.popleft()
                if not isinstance(value, SCALARS) and id(value) not in self._seen:
                    self._seen[id(value)] = value
                    self._visit(name, value)
            self._follow_names()
        for prefix, namespace, names in self._named.values():
            self._watchers.append(
                Variables(prefix, id(namespace), namespace, sorted(names), partial(_write_item, namespace))
            )
        if self._compared:
            self._watchers.append(Contents(self._compared))
        return PythonState(self._watchers, self._arrays, self._functions)

    def list_parameters(self) -> list[Parameter]:
        seen = self._seen.values()
        registered = (item for cell in seen if isinstance(cell, nn.Cell) for item in cell.get_parameters())
        return [*(item for item in seen if isinstance(item, Parameter)), *registered]

    def list_types(self) -> set[type]:
        return {item if isinstance(item, type) else type(item) for item in self._seen.values()}

    def _follow_names(self) -> None:
        for prefix, namespace, names in self._named.values():
            names |= {name for name in self._names.intersection(namespace) if _is_attribute(name)}
            self._pending += [(f"{prefix}.{x}", namespace[x]) for x in sorted(names) if self._is_new(namespace.get(x))]
        self._pending += [(path, x) for name, path, x in self._methods if name in self._names and self._is_new(x)]

    def _is_new(self, value: Any) -> bool:
        return not isinstance(value, SCALARS) and id(value) not in self._seen

    def _visit(self, name: str, value: Any) -> None:
        if isinstance(value, Tensor | np.ndarray):
            self._visit_array(name, value)
        elif isinstance(value, nn.Cell):
            self._add_namespace(name, vars(value))
            self._add_namespace(name, get_children(value))
            self._pending.append((name, type(value)))
        elif isinstance(value, ModuleType):
            if is_user_module(value.__name__):
                self._add_namespace(value.__name__, vars(value))
        elif isinstance(value, type):
            self._visit_class(value)
        elif isinstance(value, FunctionType):
            self._visit_function(value)
        else:
            self._pending += ((name, each) for each in _unwrap(value))
            self._visit_container(name, value)
            self._visit_object(name, value)
            if self._max_size and (watcher := _watch_opaque(name, value)):
                self._watchers.append(watcher)

    def _visit_array(self, name: str, value: Any) -> None:
        if not isinstance(value, Parameter):
            self._arrays[id(value)] = value
            may_change = id(value) not in self._constants and getattr(value, "init", None) is None
            if may_change and 0 < value.size <= self._max_size:
                self._compared.append((name, value))

    def _visit_cell(self, path: str, cell: nn.Cell) -> None:
        if type(cell).__module__.startswith(f"{get_package_name()}.compute."):
            self._constants.update(map(id, vars(cell).values()))
        self._watch(path, vars(cell), _is_attribute)
        self._watch(path, get_buffers(cell), _is_attribute)
        self._pending.append((path, type(cell)))
        for name, table in get_hook_tables(cell).items():
            if table:
                self._pending.append((f"{path}.{name}", table))
            else:  # most objects of a network are empty hook tables, which lead nowhere
                self._watchers.append(Container(f"{path}.{name}", table, is_exact=True))

    def _visit_class(self, kind: type) -> None:
        if not is_user_module(kind.__module__):
            return
        namespace = vars(kind)
        prefix = kind.__qualname__
        methods = {name for name, value in namespace.items() if isinstance(value, FunctionType) or _unwrap(value)}
        self._methods += [(name, f"{prefix}.{name}", namespace[name]) for name in sorted(methods)]
        names = [name for name in namespace if _is_attribute(name)]
        self._watchers.append(
            Variables(prefix, id(kind), namespace, names, partial(_write_attribute, kind), _is_attribute)
        )
        self._pending += [(f"{prefix}.{name}", namespace[name]) for name in names if name not in methods]
        self._pending += [(prefix, base) for base in kind.__bases__]

    def _visit_function(self, function: Any) -> None:
        prefix = function.__qualname__
        module = function.__globals__.get("__name__")
        self._pending.append((prefix, getattr(function, "__wrapped__", None)))
        if not is_user_module(module):
            return
        self._functions.append(function)
        names = _list_names(function.__code__)
        self._names |= names
        # A function may create a global.
        self._add_namespace(module, function.__globals__).update(filter(_is_attribute, names))
        self._pending += [(prefix, function.__defaults__), (prefix, tuple((function.__kwdefaults__ or {}).values()))]
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._watch_fields(f"{prefix}.{name}", cell, ["cell_contents"])

    def _visit_container(self, name: str, value: Any) -> None:
        if isinstance(value, list | dict | set | deque):
            self._watchers.append(Container(name, value, is_exact=self._max_size == MAX_COPIED_SIZE))
        if isinstance(value, list | dict | tuple | deque) and len(value) <= MAX_ITEMS:
            items = value.items() if isinstance(value, dict) else enumerate(value)
            self._pending += [(f"{name}[{key!r}]", item) for key, item in items if self._is_new(item)]

    def _visit_object(self, name: str, value: Any) -> None:
        kind = type(value)
        if is_user_module(kind.__module__) or isinstance(value, RECORDS):
            self._pending.append((name, kind))
            namespace = getattr(value, "__dict__", None)
            if isinstance(namespace, dict):
                self._watch(name, namespace, lambda key: not key.startswith("__"))
            elif slots := [slot for base in kind.__mro__ for slot in vars(base).get("__slots__", ())]:
                self._watch_fields(name, value, slots)

    def _watch(self, prefix: str, namespace: dict[str, Any], is_watched: Callable[[str], bool]) -> None:
        names = [*filter(is_watched, namespace)]
        self._watchers.append(
            Variables(prefix, id(namespace), namespace, names, partial(_write_item, namespace), is_watched)
        )
        self._pending += [(f"{prefix}.{name}", namespace[name]) for name in names if self._is_new(namespace[name])]

    def _watch_fields(self, prefix: str, owner: Any, names: list[str]) -> None:
        fields = Variables(prefix, id(owner), _Fields(owner), names, partial(_write_attribute, owner))
        self._watchers.append(fields)
        self._pending += [(f"{prefix}.{name}".removesuffix(".cell_contents"), x) for name, x in fields.values.items()]

    def _add_namespace(self, prefix: str, namespace: dict[str, Any]) -> set[str]:
        return self._named.setdefault(id(namespace), (prefix, namespace, set()))[2]


@cache
def _is_attribute(name: str) -> bool:
    return name not in IGNORED and not name.startswith("__")


@cache
def _list_names(code: CodeType) -> frozenset[str]:
    """Return the names of globals and attributes in a function and its inner functions, and strings for `getattr`."""
    inner = (_list_names(item) for item in code.co_consts if isinstance(item, CodeType))
    strings = (item for item in code.co_consts if isinstance(item, str) and item.isidentifier())
    return frozenset(code.co_names).union(strings, *inner)


def _unwrap(value: Any) -> list[Any]:
    """Return what a wrapper of a function holds."""
    match value:
        case MethodType():
            return [value.__func__, value.__self__]
        case partial():
            return [value.func, value.args, value.keywords]
        case property():
            return [value.fget, value.fset]
        case cached_property():
            return [value.func]
        case _:
            return [value.__wrapped__] if isinstance(value, staticmethod | classmethod | MEMO) else []


def _watch_opaque(name: str, value: Any) -> Opaque | None:
    """Return a watcher for a memoized function or a generator. A generator is not rewound: its use is refused."""
    if isinstance(value, MEMO) and is_user_module(value.__module__):
        return Opaque("memo", name, lambda: value.cache_info().misses, lambda _: value.cache_clear())
    if isinstance(value, itertools.count):
        return Opaque("generator", name, partial(repr, value), id)
    if type(value) in (random.Random, np.random.Generator, np.random.RandomState) and not _is_seeded(value):
        return Opaque("generator", name, partial(pickle.dumps, value), id)
    return None


def _is_seeded(generator: Any) -> bool:
    """Return whether it is a global generator, which Muster seeds for each call."""
    return generator is random.seed.__self__ or generator is np.random.rand.__self__  # type: ignore[attr-defined]


def _write_item(namespace: dict[str, Any], name: str, value: Any) -> None:
    if value is MISSING:
        namespace.pop(name, None)
    else:
        namespace[name] = value


def _write_attribute(owner: Any, name: str, value: Any) -> None:
    base: Any = type if isinstance(owner, type) else object
    if value is not MISSING:
        base.__setattr__(owner, name, value)
    elif name in getattr(owner, "__dict__", (name,)):
        base.__delattr__(owner, name)
