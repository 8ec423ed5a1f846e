"""Delta snapshots of a script's Python objects, from which the script resumes after a restart.

A breadth-first traversal gives each reachable object a path and records a baseline of its state. A snapshot pickles
only what differs from the baseline, and refers to the original objects by path. Another process that built the same
graph applies it in place, so aliases, closures and unpicklable objects stay intact.
"""

import contextlib
import io
import pickle
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import xxhash

from workers.snapshot.nodes import ATOMS, Deleted, Global, Node, State, describe
from workers.snapshot.secret_references import SECRET_REFERENCES

MAX_PATH_LENGTH = 200
Reducer = Callable[[Any], Any]
"""Returns how to pickle an object, or NotImplemented for the default, as `Pickler.reducer_override` does."""


@dataclass(frozen=True, slots=True)
class Tracked:
    """One part of an object's state, with its baseline."""

    owner: Hashable
    state: State
    baseline: Any


@dataclass(frozen=True, slots=True)
class Delta:
    """Serialized changes, and the paths of those that were left out."""

    data: bytes
    unrestorable: tuple[str, ...]
    excluded: tuple[str, ...]


class ObjectGraph:
    """The objects reachable from some roots at construction time."""

    def __init__(self, roots: Mapping[str, Any], describe: Callable[[Any], Node] = describe) -> None:
        self.objects: dict[str, Any] = {}
        self.paths: dict[Hashable, str] = {}
        self.tracked: dict[tuple[str, int], Tracked] = {}
        self._opaque: list[str] = []
        queue = deque(roots.items())
        late: deque[tuple[str, Any]] = deque()
        while queue or late:
            path, item = (queue or late).popleft()
            if not _is_constant(item) and _identity(item) not in self.paths and _is_inspectable(item):
                path = self._unique_path(path, item)
                node = describe(item)
                queue.extend(self._add(path, item, node))
                late.extend((f"{path}.{name}", child) for name, child in node.late_links.items())

    def _unique_path(self, path: str, item: Any) -> str:
        if isinstance(item, Global):
            path = f"{item.namespace.get('__name__')}:{item.name}"
        if len(path) > MAX_PATH_LENGTH:
            path = f"{xxhash.xxh3_64_hexdigest(ascii(path).encode())}...{path[-MAX_PATH_LENGTH // 2 :]}"
        while path in self.objects:
            path += "'"
        return path

    def _add(self, path: str, item: Any, node: Node) -> Iterator[tuple[str, Any]]:
        """Record an object, and yield the objects that it refers to."""
        self.objects[path] = item
        self.paths[_identity(item)] = path
        if node.is_opaque:
            self._opaque.append(path)
        for index, state in enumerate(node.states):
            value = state.read()
            self.tracked[path, index] = Tracked(_identity(item), state, summarize(value))
            yield from _list_children(path, item, value)
        yield from ((f"{path}.{name}", child) for name, child in node.links.items())

    def capture(
        self,
        exclude: Collection[Hashable] = (),
        reducer: Reducer = lambda item: NotImplemented,
        only: Collection[Hashable] | None = None,
    ) -> Delta:
        """Serialize the changes since the baseline. `exclude` and `only` select objects by identity."""
        changes = {}
        excluded = []
        unrestorable = [*self._opaque]
        for key, tracked in self.tracked.items():
            change = _find_change(tracked) if only is None or tracked.owner in only else None
            if change is None:
                continue
            if tracked.owner in exclude:
                excluded.append(self._label(key[0], change))
            elif tracked.state.write is None:
                unrestorable.append(self._label(key[0], change))
            else:
                changes[key] = change
        data = self.dump(changes, reducer)
        if data is None:
            unrestorable += self._drop_unpicklable(changes, reducer)
            data = self.dump(changes, reducer) or b""
        return Delta(data, tuple(unrestorable), tuple(excluded))

    def _label(self, path: str, change: Any) -> str:
        if isinstance(self.objects[path], Global) or not isinstance(change, dict):
            return path
        return f"{path}.{', '.join(map(str, change))}"

    def _drop_unpicklable(self, changes: dict[tuple[str, int], Any], reducer: Reducer) -> Iterator[str]:
        for key, change in list(changes.items()):
            if isinstance(change, dict):
                for name in [name for name, value in change.items() if self.dump(value, reducer) is None]:
                    yield self._label(key[0], {name: change.pop(name)})
            elif self.dump(change, reducer) is None:
                yield self._label(key[0], changes.pop(key))

    def dump(self, value: Any, reducer: Reducer) -> bytes | None:
        """Pickle a value, with paths for the objects of this graph. Return None if it cannot be pickled."""
        refer = self._refer
        buffer = io.BytesIO()

        class Pickler(pickle.Pickler):
            def persistent_id(self, item: Any) -> Any:
                return refer(item)

            def reducer_override(self, item: Any) -> Any:
                return reducer(item)

        try:
            Pickler(buffer, protocol=4).dump(value)
        except Exception:  # noqa: BLE001 - user-defined reducers raise anything; the caller reports the path
            return None
        return buffer.getvalue()

    def load(self, data: bytes) -> Any:
        """Unpickle a result of `dump`. Raises KeyError if it refers to an object that this graph lacks."""
        resolve = self._resolve

        class Unpickler(pickle.Unpickler):
            def persistent_load(self, key: Any) -> Any:
                return resolve(key)

        return Unpickler(io.BytesIO(data)).load()

    def _refer(self, item: Any) -> Any:
        """Return the key that stands for an object in a pickle, or None to pickle its value."""
        return self.paths.get(id(item)) or SECRET_REFERENCES.replace(item)

    def _resolve(self, key: Any) -> Any:
        return self.objects[key] if isinstance(key, str) else SECRET_REFERENCES.resolve(key)

    def find_changes(self) -> Iterator[tuple[str, Any]]:
        """Yield (path, change) for each part of an object that differs from its baseline."""
        changes = ((path, _find_change(tracked)) for (path, _), tracked in self.tracked.items())
        return ((path, change) for path, change in changes if change is not None)

    def list_changes(self, data: bytes) -> list[tuple[Tracked, Any]]:
        """Deserialize a delta. Raises KeyError if it refers to an object that this graph lacks."""
        return [(self.tracked[key], change) for key, change in self.load(data).items()]

    def load_changes(self, data: bytes, *, with_pinned: bool) -> list[tuple[Tracked, Any]]:
        """Like `list_changes`, optionally without the pinned attributes."""
        changes = self.list_changes(data)
        if not with_pinned:
            for tracked, change in changes:
                for name in tracked.state.pinned:
                    change.pop(name, None)
        return changes

    def prepare(self, data: bytes, *, with_pinned: bool = True) -> Callable[[], None]:
        """Deserialize a delta without changing anything, and return the function that applies it."""
        changes = self.load_changes(data, with_pinned=with_pinned)
        return lambda: write_changes(changes)

    @contextlib.contextmanager
    def applying(self, data: bytes) -> Iterator[None]:
        """Apply a delta within the context, and undo it afterwards."""
        changes = self.list_changes(data)
        inverse = [(tracked, _invert_change(tracked.state, change)) for tracked, change in changes]
        write_changes(changes)
        yield
        write_changes([(tracked, change) for tracked, change in inverse if change is not None])

    def baseline_values(self) -> Iterator[tuple[Any, Any]]:
        """Yield (owner, value) for each atom in the baseline. An array is represented by its digest, as bytes."""
        for (path, _), tracked in self.tracked.items():
            values = tracked.baseline
            if isinstance(values, dict):
                values = [value for name, value in values.items() if name not in tracked.state.pinned]
            if not isinstance(values, list):
                values = [values]
            for value in values:
                if _is_constant(value):
                    yield self.objects[path], value


def array_digest(array: np.ndarray[Any, Any]) -> bytes:
    """Return a digest of an array's shape and content."""
    content = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
    return repr(array.shape).encode() + xxhash.xxh3_64_digest(content.data)


def write_changes(changes: list[tuple[Tracked, Any]]) -> None:
    """Apply the result of `ObjectGraph.list_changes`."""
    for tracked, change in changes:
        assert tracked.state.write is not None, "only writable state is captured"
        tracked.state.write(change)


def _invert_change(state: State, change: Any) -> Any:
    """Return the change that leads back to the current state; None for a tensor that has no value yet."""
    current = state.read()
    if isinstance(change, dict):
        return {name: current.get(name, Deleted.ATTRIBUTE) for name in change}
    if isinstance(change, np.ndarray):
        return current.copy() if isinstance(current, np.ndarray) else None
    return current


def _identity(item: Any) -> Hashable:
    return (id(item.namespace), item.name) if isinstance(item, Global) else id(item)


def _is_constant(item: Any) -> bool:
    return isinstance(item, ATOMS) or (type(item) is tuple and all(map(_is_constant, item)))


def _is_inspectable(item: Any) -> bool:
    """`isinstance` raises an error for a proxy that hides its class, such as the attribute `f` of an open .npz file."""
    return hasattr(item, "__class__")


def _list_children(path: str, item: Any, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        prefix = item.namespace.get("__name__") if isinstance(item, Global) else path
        yield from ((f"{prefix}.{name}", child) for name, child in value.items())
    elif isinstance(value, list):
        for index, child in enumerate(value):
            if _is_constant(child):
                continue
            label: object = index
            if isinstance(item, set | frozenset):  # no stable order: another process must not find this path
                label = np.random.SeedSequence().entropy
            elif isinstance(item, dict):
                has_constant_key = index % 2 == 1 and _is_constant(value[index - 1])  # keys and values alternate
                label = repr(value[index - 1]) if has_constant_key else f"#{index}"
            yield f"{path}[{label}]", child


def summarize(value: Any) -> Any:
    """Return the result of `State.read` in a form that later changes do not affect."""
    return array_digest(value) if isinstance(value, np.ndarray) else value


def is_same(old: Any, new: Any) -> bool:
    """Return whether two values are one object, or equal constants."""
    if old is new or type(old) is not type(new):
        return old is new
    if isinstance(old, tuple):
        return len(old) == len(new) and all(map(is_same, old, new))
    return isinstance(old, ATOMS) and bool(old == new)


def _find_change(tracked: Tracked) -> Any:
    """Return what `State.write` needs to get from the baseline to the current state; None if they are equal."""
    old = tracked.baseline
    new = tracked.state.read()
    if isinstance(new, dict):
        changed = {
            name: value
            for name, value in new.items()
            if name in tracked.state.pinned or not is_same(old.get(name, Deleted.ATTRIBUTE), value)
        }
        deleted = dict.fromkeys(old.keys() - new.keys(), Deleted.ATTRIBUTE)
        return (changed | deleted) or None
    if isinstance(new, list):
        return None if len(old) == len(new) and all(map(is_same, old, new)) else new
    if old == summarize(new):
        return None
    return new.view() if isinstance(new, np.ndarray) else new  # the array itself would be pickled as its path
