"""Readings of the Python objects in an `ObjectGraph`, and the differences between two readings."""

import gc
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from operator import is_
from types import FunctionType
from typing import Any

from mindspore import Parameter, nn

from workers.compute.internals.cells import CONTENTS, HOOKS
from workers.snapshot.graph import ObjectGraph, is_same, summarize
from workers.snapshot.nodes import Deleted, nested_code

Key = tuple[str, int]
"""An object's path, and the index of a part of its state."""
Reading = dict[Key, Any]
MISSING = Deleted.ATTRIBUTE


@dataclass(frozen=True, slots=True)
class Change:
    """A changed attribute, a changed entry of a dict, or else the changed content of an object."""

    key: Key
    owner: Any
    old: Any
    new: Any
    member: Hashable = MISSING
    """The attribute's name or the entry's key."""
    is_entry: bool = False

    @property
    def label(self) -> str:
        """The name of what has changed, for a message."""
        path = self.key[0]
        if self.is_entry:
            return f"{path}[{self.member!r}]"
        return path if self.member is MISSING or path.endswith(f":{self.member}") else f"{path}.{self.member}"


class CellTables:
    """Tells whether any cell or parameter may have changed, in a tenth of the time that reading them takes."""

    def __init__(self, graph: ObjectGraph) -> None:
        self._keys = [key for key in graph.tracked if isinstance(graph.objects[key[0]], nn.Cell | Parameter)]
        self._namespaces = [vars(item) for item in graph.objects.values() if isinstance(item, nn.Cell | Parameter)]
        self._parameters = [item for item in graph.objects.values() if isinstance(item, Parameter)]
        self._renew()

    def poll(self) -> list[Key]:
        """Return the keys of all cells and parameters, or none if all their attributes are as at the last call."""
        if _is_identical(self._values, self._read()):
            return []
        self._renew()
        return self._keys

    def _renew(self) -> None:
        members = (namespace.get(name) for namespace in self._namespaces for name in (*CONTENTS, *HOOKS))
        self._tables = [*self._namespaces, *(table for table in members if table is not None)]
        self._values = self._read()

    def _read(self) -> list[Any]:
        """`get_referents` lists the values of all tables in one native call."""
        return gc.get_referents(*self._tables) + [item.requires_grad for item in self._parameters]


def read_objects(graph: ObjectGraph, keys: Iterable[Key] | None = None) -> Reading:
    """Return the present state of all objects, or of some parts."""
    tracked = graph.tracked
    return {key: summarize(tracked[key].state.read()) for key in (tracked if keys is None else keys)}


def read_baseline(graph: ObjectGraph) -> Reading:
    """Return the state that the objects had when the graph was built."""
    return {key: tracked.baseline for key, tracked in graph.tracked.items()}


def list_changes(graph: ObjectGraph, before: Reading, after: Reading) -> Iterator[Change]:
    """Yield how the parts in `after` differ from those in `before`."""
    for key, new in after.items():
        old = before[key]
        if _is_identical(old, new):
            continue
        owner = graph.objects[key[0]]
        if isinstance(new, dict):
            yield from _compare_members(key, owner, old, new, is_entry=False)
        elif isinstance(owner, dict):
            entries = (dict(zip(each[::2], each[1::2], strict=True)) for each in (old, new))
            yield from _compare_members(key, owner, *entries, is_entry=True)
        elif not (isinstance(new, list) and len(old) == len(new) and all(map(is_same, old, new))):
            yield Change(key, owner, old, new)


def list_names_in_class(kind: type, base: type = object) -> frozenset[str]:
    """Return the names in the methods of a class, a library's too, other than constructors and those of `base`."""
    return _list_names_in_class(kind, base)


@cache
def _list_names_in_class(kind: Any, base: Any) -> frozenset[str]:
    members = (member for each in kind.__mro__ if each not in base.__mro__ for member in vars(each).values())
    functions = [_unwrap(member) for member in members]
    codes = (each.__code__ for each in functions if isinstance(each, FunctionType) and each.__name__ != "__init__")
    return frozenset(name for code in codes for part in nested_code(code) for name in part.co_names)


def _unwrap(member: Any) -> Any:
    if isinstance(member, property):
        return member.fget
    while isinstance(member, FunctionType | staticmethod | classmethod) and hasattr(member, "__wrapped__"):
        member = member.__wrapped__
    return member


def _is_identical(old: Any, new: Any) -> bool:
    """The fast test, which runs at every step."""
    if isinstance(new, dict):
        return old.keys() == new.keys() and all(map(is_, old.values(), new.values()))
    if isinstance(new, list):
        return len(old) == len(new) and all(map(is_, old, new))
    return bool(old == new)


def _compare_members(
    key: Key, owner: Any, old: dict[Any, Any], new: dict[Any, Any], *, is_entry: bool
) -> Iterator[Change]:
    for member in old | new:
        values = old.get(member, MISSING), new.get(member, MISSING)
        if not is_same(*values):
            yield Change(key, owner, *values, member, is_entry)
