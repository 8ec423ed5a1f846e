"""Per-type rules for the state and references of one Python object, from which graph.py builds a script's snapshot.

`describe` returns a `Node` for one object. A function refers to its closure and, if it is in the user's own files, to
the globals that its bytecode names.
"""

import dis
import functools
import io
import pickle
import random
import sys
import sysconfig
import types
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, field
from enum import Enum
from pathlib import PurePath
from typing import Any

import numpy as np
import xxhash

ATOMS = (type(None), int, float, complex, str, bytes, range, slice, np.generic, np.dtype, PurePath, Enum)
OUTPUT_ONLY = frozenset(
    {
        "logging",
        "loguru",
        "tqdm",
        "rich",
        "tensorboard",
        "tensorboardX",
        "wandb",
        "mlflow",
        "swanlab",
        "_thread",
        "threading",
        "typing",
        "_abc",
        __name__.partition(".")[0],
        "muster_workers",
    }
)
"""Packages whose objects are assumed not to influence training. They are referenced, but not inspected."""
DESCRIPTORS = (types.GetSetDescriptorType, types.MemberDescriptorType, types.MethodDescriptorType, np.ufunc)
CLASS_METADATA = frozenset({"__slotnames__", "__annotations__", "__dataclass_fields__", "__dataclass_params__"})
MAX_INSPECTED_BYTES = 256 << 20
"""Larger read-only arrays and native objects are not read: they may be memory-mapped datasets."""
LIBRARY_PATHS = (sysconfig.get_path("stdlib"), "<frozen")


class Deleted(Enum):
    """Marks an attribute that no longer exists."""

    ATTRIBUTE = 0


@dataclass(frozen=True, slots=True)
class State:
    """Accessors for one part of an object's state. Without `write`, a change cannot be restored.

    `read` returns a dict of attributes, a list of elements, an array or bytes. `write` receives the same type; of a
    dict, only the changed entries.
    """

    read: Callable[[], Any]
    write: Callable[[Any], object] | None = None
    pinned: tuple[str, ...] = ()
    """Attributes that are restored even if unchanged, because a restarted script initializes them differently."""


@dataclass(frozen=True, slots=True)
class Node:
    """An object's mutable state, and the references that are not part of that state."""

    states: tuple[State, ...] = ()
    links: Mapping[str, Any] = field(default_factory=dict)
    is_opaque: bool = False
    """The object may have state that cannot even be compared."""
    late_links: Mapping[str, Any] = field(default_factory=dict)
    """References that are followed last, so that they do not change the paths in earlier releases' snapshots."""


@dataclass(frozen=True, slots=True, eq=False)
class Global:
    """A module-level variable."""

    namespace: dict[str, Any]
    name: str


def describe(item: Any) -> Node:
    """Return the node of any object that is not an atom."""
    if isinstance(item, Global):
        name = item.name
        namespace = item.namespace
        write = functools.partial(_update, namespace)
        return Node((State(lambda: {name: namespace[name]} if name in namespace else {}, write),))
    node = _describe_code(item)
    if node is not None:
        return node
    kind: Any = type(item)
    is_read_only = isinstance(item, np.ndarray) and not item.flags.writeable and item.nbytes > MAX_INSPECTED_BYTES
    if is_read_only or str(kind.__module__).partition(".")[0] in OUTPUT_ONLY or _is_output_stream(item):
        return Node()
    states = [*_content_states(item)]
    if not states and not _is_pure_python(kind):
        try:
            _digest_native(item)
        except Exception:  # noqa: BLE001 - extension types raise anything; the caller reports the object
            return Node(is_opaque=True)
        return Node((State(lambda: _digest_native(item)),))
    if kind.__dictoffset__:
        states.append(attributes(vars(item)))
    if slots := _slots(kind):
        states.append(_accessors(item, slots))
    return Node(tuple(states), {} if kind.__module__ == "builtins" else {"__class__": kind})


def attributes(namespace: MutableMapping[str, Any], include: Callable[[str], bool] = lambda name: True) -> State:
    """Return accessors for the selected entries of a namespace."""
    return State(
        lambda: {name: value for name, value in list(namespace.items()) if include(name)},
        functools.partial(_update, namespace),
    )


def is_project_file(path: str | None) -> bool:
    """Return whether source code is the user's own, as opposed to an installed library's."""
    return path is not None and not path.startswith(LIBRARY_PATHS) and "-packages/" not in path


def nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield a code object and those of the functions and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from nested_code(constant)


def _digest_native(item: Any) -> bytes:
    """Return a digest of an object's pickle, without copying its buffers."""
    buffers: list[pickle.PickleBuffer] = []
    digest = xxhash.xxh3_64(pickle.dumps(item, protocol=5, buffer_callback=buffers.append))
    if sum(buffer.raw().nbytes for buffer in buffers) > MAX_INSPECTED_BYTES:
        raise pickle.PicklingError(f"{type(item).__name__} is too large to compare")
    for buffer in buffers:
        digest.update(buffer.raw())
    return digest.digest()


def _update(namespace: MutableMapping[str, Any], changes: Mapping[str, Any]) -> None:
    for name, value in changes.items():
        if value is Deleted.ATTRIBUTE:
            namespace.pop(name, None)
        else:
            namespace[name] = value


def _set_attributes(item: Any, changes: Mapping[str, Any]) -> None:
    for name, value in changes.items():
        if value is not Deleted.ATTRIBUTE:
            setattr(item, name, value)
        elif hasattr(item, name):
            delattr(item, name)


def _accessors(item: Any, names: tuple[str, ...]) -> State:
    def read() -> dict[str, Any]:
        try:
            return {name: getattr(item, name) for name in names if hasattr(item, name)}
        except ValueError:  # a closure variable that is not bound yet
            return {}

    return State(read, functools.partial(_set_attributes, item))


@functools.cache
def _slots(kind: Any) -> tuple[str, ...]:
    members = [pair for base in kind.__mro__ if "__slots__" in vars(base) for pair in vars(base).items()]
    return tuple(name for name, member in members if isinstance(member, types.MemberDescriptorType))


@functools.cache
def _is_pure_python(kind: Any) -> bool:
    """Return whether all state of an instance is in its `__dict__` and slots."""
    bases = [base for base in kind.__mro__ if base not in (object, types.SimpleNamespace)]
    is_native = any(isinstance(vars(base).get("__new__"), types.BuiltinFunctionType) for base in bases)
    return not is_native and all("__module__" in vars(base) for base in bases)


def is_open(stream: io.IOBase) -> bool:
    """Return whether a stream is neither closed nor detached from its buffer."""
    try:
        return not stream.closed
    except ValueError:
        return False


def _is_output_stream(item: Any) -> bool:
    if isinstance(item, io.IOBase) and not isinstance(item, io.StringIO | io.BytesIO):
        return not is_open(item) or item.writable()
    return (type(item).__module__, type(item).__name__) == ("_csv", "writer")


def _content_states(item: Any) -> Iterator[State]:
    """Yield accessors for the content of a container, array or random number generator."""
    match item:
        case dict():
            yield State(lambda: [x for pair in list(item.items()) for x in pair], functools.partial(_refill, item))
        case list() | deque() | set():
            yield State(lambda: list(item), functools.partial(_refill, item))
        case tuple() | frozenset():
            yield State(lambda: list(item))
        case np.ndarray() if item.dtype.hasobject:
            yield State(lambda: list(item.flat))
        case np.ndarray():
            yield State(lambda: np.asarray(item), lambda new: np.copyto(item, new))
        case np.random.RandomState():
            yield _pickled(lambda: item.get_state(legacy=False), item.set_state)
        case np.random.Generator():
            yield _pickled(lambda: item.bit_generator.state, lambda new: setattr(item.bit_generator, "state", new))
        case random.Random() if not isinstance(item, random.SystemRandom):
            yield _pickled(item.getstate, item.setstate)


def _refill(container: Any, values: list[Any]) -> None:
    """Replace a container's content without emptying it first, because a thread of the script may be reading it."""
    if isinstance(container, dict):
        _refill_dict(container, dict(zip(values[::2], values[1::2], strict=True)))
    elif isinstance(container, set):
        container.update(values)
        container.intersection_update(values)
    elif isinstance(container, deque):
        container.extend(values)
        while len(container) > len(values):
            container.popleft()
    else:
        container[:] = values


def _refill_dict(container: dict[Any, Any], entries: dict[Any, Any]) -> None:
    for key, value in entries.items():
        container[key] = value
    for key in container.keys() - entries.keys():
        del container[key]
    if list(container) != list(entries):  # the script itself has removed keys and inserted them again
        for key, value in entries.items():
            del container[key]
            container[key] = value


def _pickled(read: Callable[[], Any], write: Callable[[Any], object]) -> State:
    return State(lambda: pickle.dumps(read()), lambda data: write(pickle.loads(data)))  # noqa: S301 - the job's own


def _describe_code(item: Any) -> Node | None:
    """Return the node of a function, class, module or wrapper of one; None for other objects."""
    node = None
    match item:
        case types.FunctionType():
            node = _describe_function(item)
        case types.CellType():
            node = Node((_accessors(item, ("cell_contents",)),))
        case type():
            node = _describe_class(item)
        case types.ModuleType() if is_project_module(item):
            state = attributes(vars(item), lambda name: not name.startswith("__"))
            node = Node((state,), {name: Global(vars(item), name) for name in state.read()})
        case types.MethodType() | types.BuiltinFunctionType() | staticmethod() | classmethod() | property():
            node = Node(links={name: getattr(item, name, None) for name in ("__self__", "__func__", "fget", "fset")})
        case functools.partial():
            node = Node(links={"func": item.func, "args": item.args, "keywords": item.keywords})
        case functools._lru_cache_wrapper():
            node = Node(links={"__wrapped__": item.__wrapped__})
        case weakref.ref():
            node = Node(links={"referent": item()})
        case _ if isinstance(item, (types.ModuleType, *DESCRIPTORS)):
            node = Node()
    return node


def is_project_module(module: types.ModuleType | None) -> bool:
    """Return whether a module is the user's own."""
    if module is None or module.__name__.partition(".")[0] in (*OUTPUT_ONLY, "muster"):
        return False
    return is_project_file(vars(module).get("__file__") or next(iter(vars(module).get("__path__", ())), None))


def _describe_class(kind: type) -> Node:
    if kind.__module__ in sys.modules and not is_project_module(sys.modules[kind.__module__]):
        return Node()
    state = State(
        lambda: {name: value for name, value in vars(kind).items() if name not in CLASS_METADATA},
        functools.partial(_set_attributes, kind),
    )
    return Node((state,), {base.__name__: base for base in kind.__bases__})


def _describe_function(function: types.FunctionType) -> Node:
    code = function.__code__
    namespace = function.__globals__
    if str(namespace.get("__name__")).partition(".")[0] in (*OUTPUT_ONLY, "mindspore", "numpy", "dataclasses"):
        return Node(links={"__wrapped__": vars(function).get("__wrapped__")})
    links: dict[str, Any] = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
    links |= {"__defaults__": function.__defaults__, "__kwdefaults__": function.__kwdefaults__}
    if is_project_file(code.co_filename):
        names = list_operands(code, "_GLOBAL")
        if "globals" in names:
            names += tuple(name for name in namespace if not name.startswith("__"))
        links |= {name: Global(namespace, name) for name in names}
        links |= {f"import {name}": sys.modules.get(name) for name in list_operands(code, "IMPORT_NAME")}
    return Node((attributes(vars(function), lambda name: not name.startswith("__")),), links)


@functools.cache
def list_operands(code: types.CodeType, opcode_suffix: str) -> tuple[str, ...]:
    """Return the operands of some instructions, such as the global variables that the code uses for "_GLOBAL"."""
    instructions = (each for part in nested_code(code) for each in dis.get_instructions(part))
    return tuple(dict.fromkeys(each.argval for each in instructions if each.opname.endswith(opcode_suffix)))
