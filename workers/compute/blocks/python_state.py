"""Snapshots of mutable Python values, which find and undo what user code changes.

Compiled graphs, checkpoints and other ranks would not see such changes. reachable.py finds the values.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, repeat
from operator import call, is_
from typing import Any, Literal, Protocol

import numpy as np
from mindspore import Tensor

from workers.compute.device.arrays import read_tensors
from workers.compute.device.restoring import restore_tensor

MISSING = object()
MAX_ITEMS = 256
"""After the trace, only the length of a larger container is compared."""
DISCRETE = type(None), bool, int, str
SCALARS = *DISCRETE, float, np.generic


@dataclass(frozen=True, slots=True, eq=False)
class Change:
    """A variable that was assigned, or an object whose contents were changed."""

    kind: Literal["variable", "container", "array", "memo", "generator"]
    name: str
    target: Hashable
    """Identifies what has changed, also between snapshots that name it differently."""
    old: Any
    new: Any
    write: Callable[[Any], object]

    @property
    def is_discrete(self) -> bool:
        """Whether a variable got a value for which a graph can be compiled: a flag, an integer or a string."""
        return self.kind == "variable" and isinstance(self.new, DISCRETE)

    @property
    def is_append(self) -> bool:
        """Whether a container has only got further items."""
        return self.kind == "container" and len(self.new) > len(self.old) and all(map(is_, self.old, self.new))

    def undo(self) -> None:
        """Write the old value."""
        self.write(self.old)

    def redo(self) -> None:
        """Write the new value."""
        self.write(self.new)


class Watcher(Protocol):
    """A snapshot of one object."""

    def find_changes(self) -> Sequence[Change]:
        """Return the changes since the snapshot."""


class Variables:
    """Watches `names` in a namespace, and further names for which `is_watched` is true. Writing MISSING deletes."""

    def __init__(
        self,
        prefix: str,
        owner: int,
        namespace: Any,
        names: Collection[str],
        write: Callable[[str, Any], object],
        is_watched: Callable[[str], bool] | None = None,
    ) -> None:
        self._prefix = prefix
        self._owner = owner
        self.namespace = namespace
        self._write = write
        self._is_watched = is_watched
        self._size = len(namespace)
        self.values = {name: namespace.get(name, MISSING) for name in names}

    def find_changes(self) -> Sequence[Change]:
        """See Watcher.find_changes. An equal scalar is no change."""
        namespace = self.namespace
        values = self.values
        if self._is_watched and len(namespace) != self._size:
            values |= {name: MISSING for name in namespace if name not in values and self._is_watched(name)}
            self._size = len(namespace)
        if all(map(is_, map(namespace.get, values, repeat(MISSING)), values.values())):
            return ()
        return [
            Change("variable", f"{self._prefix}.{name}", (self._owner, name), old, new, partial(self._write, name))
            for name, old in values.items()
            if not _is_same(old, new := namespace.get(name, MISSING))
        ]

    def has_new_names(self) -> bool:
        """Return whether the namespace has gained names that `find_changes` has not considered."""
        has_grown = len(self.namespace) > self._size
        return has_grown and any(not name.startswith("__") for name in islice(self.namespace, self._size, None))


class Container:
    """Watches a list, set, deque or dict."""

    def __init__(self, name: str, target: Any, *, is_exact: bool) -> None:
        self.name = name
        self.target = target
        self._items = _list_items(target)
        self._is_large = not is_exact and len(target) > MAX_ITEMS

    def find_changes(self) -> Sequence[Change]:
        """Return a change if the container's items differ. Of a large container, only the length is compared."""
        old = self._items
        old_length = len(old) // 2 if isinstance(self.target, dict) else len(old)  # `old` has keys and values
        has_same_length = len(self.target) == old_length
        if has_same_length and (self._is_large or not old):
            return ()
        new = _list_items(self.target)
        if len(new) == len(old) and all(map(_is_same, old, new)):
            return ()
        return [Change("container", self.name, id(self.target), old, new, self._write)]

    def _write(self, items: Sequence[Any]) -> None:
        self.target.clear()
        if isinstance(self.target, dict):
            for key, value in zip(items[::2], items[1::2], strict=True):
                self.target[key] = value
        elif isinstance(self.target, set):
            self.target.update(items)
        else:
            self.target.extend(items)


class Contents:
    """Watches the elements of named tensors and arrays. MindSpore's version counter misses most writes."""

    def __init__(self, targets: Sequence[tuple[str, Any]]) -> None:
        self._targets = targets
        self._values = [values.copy() for values in self._read()]

    def find_changes(self) -> Sequence[Change]:
        """Return a change for each array whose bytes differ from its saved copy."""
        return [
            Change("array", name, id(target), old, new.copy(), partial(_write_elements, target))
            for (name, target), old, new in zip(self._targets, self._values, self._read(), strict=True)
            if new.tobytes() != old.tobytes()
        ]

    def _read(self) -> list[Any]:
        """Return the elements of all targets. The tensors take one wait for the device."""
        downloaded = iter(read_tensors([target for _, target in self._targets if isinstance(target, Tensor)]))
        return [next(downloaded) if isinstance(target, Tensor) else target for _, target in self._targets]


def _write_elements(target: Any, values: Any) -> None:
    if isinstance(target, Tensor):
        restore_tensor(target, values, in_place=False)  # it may alias a parameter or a batch
    else:
        target[...] = values


class Opaque:
    """Watches an object through functions that read and write its state."""

    def __init__(
        self, kind: Literal["memo", "generator"], name: str, read: Callable[[], Any], write: Callable[[Any], object]
    ) -> None:
        self._read = read
        self._change = partial(Change, kind, name, name, write=write)
        self._state = read()

    def find_changes(self) -> Sequence[Change]:
        """See Watcher.find_changes."""
        state = self._read()
        return () if state == self._state else [self._change(self._state, state)]


class Shortcut:
    """Shows without a Python loop that unchanged variables and empty containers still are so. A cell has six."""

    def __init__(self, unchanged: Sequence[Watcher]) -> None:
        variables = [each for each in unchanged if isinstance(each, Variables)]
        empty = [each for each in unchanged if isinstance(each, Container) and not len(each.target)]
        covered = {*map(id, variables), *map(id, empty)}
        self.others = [each for each in unchanged if id(each) not in covered]
        self._sized = [*(each.namespace for each in variables), *(each.target for each in empty)]
        self._sizes = [*map(len, self._sized)]
        self._getters = [each.namespace.get for each in variables for _ in each.values]
        self._names = [name for each in variables for name in each.values]
        self._values = [value for each in variables for value in each.values.values()]

    def holds(self) -> bool:
        """Return whether only `others` can have changes."""
        present = map(call, self._getters, self._names, repeat(MISSING))
        return [*map(len, self._sized)] == self._sizes and all(map(is_, present, self._values))


@dataclass(slots=True)
class PythonState:
    """A snapshot of all that some user code can reach."""

    watchers: Sequence[Watcher]
    arrays: Mapping[Hashable, Any]
    """The tensors and arrays, by id."""
    functions: Sequence[Callable[..., Any]]
    """The user's functions that the code may call."""
    lists: Sequence[Container] = field(init=False)
    _shortcut: Shortcut | None = None

    def __post_init__(self) -> None:
        self.lists = [each for each in self.watchers if isinstance(each, Container) and isinstance(each.target, list)]

    def find_changes(self) -> list[Change]:
        """Return the changes since the snapshot."""
        if self._shortcut is not None and self._shortcut.holds():
            return [change for watcher in self._shortcut.others for change in watcher.find_changes()]
        changes = [change for watcher in self.watchers for change in watcher.find_changes()]
        self._shortcut = None if changes else Shortcut(self.watchers)
        return changes

    def is_current(self) -> bool:
        """Return whether a new snapshot would equal this one. A new attribute of a module may lead to more values."""
        variables = (watcher for watcher in self.watchers if isinstance(watcher, Variables))
        return not self.find_changes() and not any(each.has_new_names() for each in variables)

    def restore(self) -> list[Change]:
        """Undo and return the changes since the snapshot."""
        changes = self.find_changes()
        undo(changes)
        return changes

    def find_lists(self) -> dict[str, list[Any]]:
        """Return the lists by name."""
        return {each.name: each.target for each in self.lists}


def undo(changes: Iterable[Change]) -> None:
    """Write the old values."""
    for change in changes:
        change.undo()


def join_names(changes: Iterable[Change]) -> str:
    """Return the first few names, for a message."""
    return ", ".join([*dict.fromkeys(change.name.lstrip(".") for change in changes)][:5])


def _list_items(container: Any) -> list[Any]:
    return [each for pair in container.items() for each in pair] if isinstance(container, dict) else [*container]


def _is_same(old: Any, new: Any) -> bool:
    if old is new:
        return True
    return type(old) is type(new) and isinstance(old, SCALARS) and repr(old) == repr(new)
