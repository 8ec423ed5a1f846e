"""A read-only walk of a script's Python objects, which names each tensor by its path and digests all other state.

Unlike the object graph of a `Model.train` call, it restores nothing and needs no baseline. It can therefore accept any
object, and may sample large data.
"""

import collections
import functools
import gc
import inspect
import json
import operator
import random
import sys
import types
from argparse import Namespace
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, count, islice
from typing import Any

import mindspore as ms
import numpy as np
import xxhash
from mindspore import nn

from workers.compute.internals.cells import CONTENTS, HOOKS, list_state_attributes
from workers.compute.internals.interception import list_abandoned_inputs
from workers.compute.script import running
from workers.compute.script.fast_forward.tape import FRAMEWORK, SCALARS, is_rewritten
from workers.compute.script.objects import GLOBAL_RNGS
from workers.numerics.state import Array
from workers.snapshot.nodes import ATOMS, OUTPUT_ONLY, is_project_file, is_project_module, list_operands

Children = Iterable[tuple[object, Any]]
OPAQUE = (
    *OUTPUT_ONLY,
    *("_io", "concurrent", "matplotlib", "multiprocessing", "pandas", "PIL", "queue", "weakref"),
    *(f"mindspore.{name}" for name in ("dataset", "graph", "log", "ops", "profiler")),
)
"""The packages whose objects hold no training state, or change it in other threads."""
COMPARED = "mindspore.nn.", "mindspore.experimental.", "mindspore.mint.", "mindspore.amp"
"""Other libraries keep handles, addresses and clock readings, so only the tensors in their objects count."""
CONTAINERS = dict, list, tuple, collections.deque, set, frozenset, Namespace, types.SimpleNamespace
ITERATOR_MODULES = "builtins", "itertools"
RECOMPUTATION_STATE = "._recompute_cell.cpu_rng_state"
"""A recomputed cell replaces this tensor in each call, and reads it only in that call's backward pass."""
MAX_ENTRIES = 1000
"""A larger container is sampled, unless the sample has tensors."""
SAMPLED_ENTRIES = 100
SAMPLED_DEPTH = 5
"""A tensor that is nested deeper in a sampled entry counts as one in no variable."""
MAX_ELEMENTS = 1 << 20
"""A larger array is sampled."""
_EARLIER_MODULES: dict[str, Any] = {}


def exclude_loaded_modules() -> None:
    """Call before the script starts. What the process has imported so far depends on how it was started."""
    _EARLIER_MODULES.update(sys.modules)
    gc.freeze()  # as the fork server does, which hides MindSpore's own tensors from `list_unreached`


@dataclass(slots=True)
class Heap:
    """What a walk has found, by path."""

    values: dict[str, int] = field(default_factory=dict)
    """Digests, so that no secret is stored."""
    compared: set[str] = field(default_factory=set)
    """The values that a restarted script must have too."""
    arrays: set[str] = field(default_factory=set)
    tensors: dict[str, ms.Tensor] = field(default_factory=dict)
    generators: dict[str, ms.Generator] = field(default_factory=dict)
    cells: list[nn.Cell] = field(default_factory=list)
    owners: dict[str, int] = field(default_factory=dict)
    """The id of the object that holds each value and tensor."""
    skipped: set[str] = field(default_factory=set)
    graphs: set[int] = field(default_factory=set)
    """The numbers of the `@jit` graphs that still exist."""

    def add_value(self, path: str, item: Any, owner: int, *, is_compared: bool) -> None:
        """Add an array or an immutable object."""
        self.values[path] = digest_value(item)
        self.owners[path] = owner
        if isinstance(item, np.ndarray):
            self.owners[path] = id(item)
            self.arrays.add(path)
        if is_compared:
            self.compared.add(path)

    def select_compared(self) -> dict[str, int]:
        """Return the values that a restarted script must have too."""
        return {path: value for path, value in self.values.items() if path in self.compared}

    def describe_python(self) -> dict[str, int]:
        """Return the values, and the identities of the tensors other than parameters."""
        others = (pair for pair in self.tensors.items() if not isinstance(pair[1], ms.Parameter))
        return self.values | {path: id(item) for path, item in others if not path.endswith(RECOMPUTATION_STATE)}


def list_differences(left: Mapping[str, int], right: Mapping[str, int]) -> list[str]:
    """Return the paths whose values differ or exist on one side only, the shortest first."""
    return sorted({path for path, _ in left.items() ^ right.items()}, key=lambda path: (len(path), path))


def walk(roots: Children, skipped: Collection[object] = (), *, follows_globals: bool = False) -> Heap:
    """Walk from `roots`, but not into the objects whose id or path is in `skipped`.

    A trainer whose method is a dataset's source changes while the pipeline runs. Only its own values are skipped.
    """
    heap = Heap()
    seen: dict[int, Any] = {}  # it keeps temporary objects alive, so that their ids stay unique
    queue = collections.deque((str(path), item, 0, True) for path, item in roots)
    while queue:
        path, item, owner, is_compared = queue.popleft()
        kind: Any = type(item)
        if kind in SCALARS or issubclass(kind, (*ATOMS, np.ndarray)):
            if skipped and (id(item) in skipped or path in skipped or owner in skipped):
                heap.skipped.add(path)
            else:
                heap.add_value(path, item, owner, is_compared=is_compared)
        elif issubclass(kind, ms.Tensor):
            heap.tensors[path] = item
            heap.owners[path] = owner
            if issubclass(kind, ms.Parameter) and id(item) not in seen:
                seen[id(item)] = item
                queue.extend((f"{path}.{key}", child, id(item), False) for key, child in _list_attached(item))
        elif id(item) not in seen and not _is_opaque(kind):
            seen[id(item)] = item
            if path in skipped or (id(item) in skipped and not _holds_cell(item)):
                heap.skipped.add(path)
            elif issubclass(kind, ms.Generator):
                heap.generators[path] = item
            else:
                if issubclass(kind, nn.Cell):
                    heap.cells.append(item)
                is_compared = _is_compared(item, is_owner_compared=is_compared)
                children = _list_children(item, follows_globals=follows_globals)
                queue.extend((f"{path}.{key}", child, id(item), is_compared) for key, child in children)
    return heap


def _holds_cell(item: Any) -> bool:
    children = (child for _, child in _list_children(item, follows_globals=False))
    return any(issubclass(type(each), nn.Cell) for each in chain([item], children))


def _list_attached(parameter: ms.Parameter) -> Children:
    """Yield the tensors that a script has attached to a parameter, such as `grad`."""
    for name, value in vars(parameter).copy().items():
        if issubclass(type(value), ms.Tensor) and name != "init_mode" and not name.startswith("_"):
            yield name, value


def digest_value(item: Any) -> int:
    """Return a digest of an array, or of an object's text."""
    if not isinstance(item, np.ndarray):
        text = hex(item) if type(item) is int else repr(item)  # the decimal form has a length limit
        return xxhash.xxh3_64_intdigest(text.encode(errors="backslashreplace"))
    if isinstance(item, np.memmap):
        return xxhash.xxh3_64_intdigest(repr(item.shape).encode())
    return digest_array(item, MAX_ELEMENTS)


def digest_array(array: Array, limit: int) -> int:
    """Return a digest of an array's shape, and of about `limit` of its elements."""
    array = np.asarray(array)
    sample = array.flat[:: array.size // limit | 1] if array.size > 2 * limit else array
    if array.dtype.hasobject:
        data = repr([each if type(each) in SCALARS else None for each in islice(sample.flat, MAX_ENTRIES)]).encode()
    else:
        data = sample.tobytes()
    return xxhash.xxh3_64_intdigest(data, seed=xxhash.xxh3_64_intdigest(repr(array.shape).encode()))


def has_value(tensor: ms.Tensor) -> bool:
    """Return whether a tensor can be read. Reading a lazy one would initialize it, and so draw random numbers."""
    return tensor.init is None and all(size is not None and size >= 0 for size in tensor.shape)


def list_script_roots() -> Iterator[tuple[str, Any]]:
    """Yield the variables of the script's modules and running functions."""
    for name, module in sorted(running.list_modules().items()):
        is_new = type(module) is types.ModuleType and _EARLIER_MODULES.get(name) is not module
        if is_new and is_project_module(module) and not is_rewritten(str(vars(module).get("__file__"))):
            prefix = "" if name == "__main__" else f"{name}."
            yield from ((prefix + key, item) for key, item in vars(module).copy().items() if not key.startswith("__"))
    frames = []
    frame = inspect.currentframe()
    while (frame := frame and frame.f_back) and frame.f_code is not running.run.__code__:
        if frame.f_code.co_flags & inspect.CO_OPTIMIZED and not frame.f_code.co_filename.startswith(FRAMEWORK):
            frames.append(frame)
    counts = collections.Counter[str]()
    for frame in reversed(frames):
        name = frame.f_code.co_name
        prefix = f"{name}({counts[name] or ''})"
        counts[name] += 1
        if is_project_file(frame.f_code.co_filename):
            yield from ((f"{prefix}.{key}", item) for key, item in _read_variables(frame).items())
        elif "-packages/" in frame.f_code.co_filename:  # a library runs the loop
            yield prefix, _LibraryFrame(_read_variables(frame))
    yield "default_generator", ms.default_generator


class _LibraryFrame(dict[str, Any]):
    """The variables of a library's function."""

    __module__ = "library"


def _read_variables(frame: types.FrameType) -> dict[str, Any]:
    names = frame.f_locals
    variables = dict(sorted(names.items()))  # the order of the copy depends on earlier reads
    # Until Python 3.13, the frame keeps this copy, and with it tensors that the script has dropped.
    if type(names) is dict and sys.getrefcount(names) <= 3:  # noqa: PLR2004 - otherwise the script holds `locals()`
        for name in frame.f_code.co_varnames:
            names.pop(name, None)
    return variables


@functools.cache
def _is_opaque(kind: type) -> bool:
    modules = [f"{base.__module__}." for base in kind.__mro__ if base.__module__ != "typing"]
    return kind is types.ModuleType or any(name.startswith(f"{each}.") for name in modules for each in OPAQUE)


def _is_compared(item: Any, *, is_owner_compared: bool) -> bool:
    if type(item) is types.FunctionType:
        return _is_project_function(item)
    kind = item if isinstance(item, type) else type(item)
    if _is_project_class(kind) or issubclass(kind, nn.Cell) or str(kind.__module__).startswith(COMPARED):
        return True
    is_plain = issubclass(kind, (*CONTAINERS, random.Random, np.random.RandomState, np.random.Generator))
    return is_owner_compared and is_plain and kind is not _LibraryFrame


def _is_project_function(function: types.FunctionType) -> bool:
    file = function.__code__.co_filename
    return is_project_file(file) and not file.startswith(FRAMEWORK)


@functools.cache
def _is_project_class(kind: type) -> bool:
    return is_project_module(running.list_modules().get(kind.__module__))


def _list_children(item: Any, *, follows_globals: bool) -> Children:
    kind: Any = type(item)
    if kind is types.FunctionType:
        yield from _list_references(item, follows_globals=follows_globals)
    elif issubclass(kind, type):
        if _is_project_class(item):
            yield from ((key, child) for key, child in vars(item).items() if _is_member(key, child))
            yield "bases", item.__bases__
        return
    elif issubclass(kind, nn.Cell):
        yield from _list_cell_members(item)
        return
    else:
        yield from _list_contents(item)
    if kind.__dictoffset__ or kind.__flags__ & (1 << 4):  # Py_TPFLAGS_MANAGED_DICT
        attributes = object.__getattribute__(item, "__dict__")
        if attributes is not item and type(attributes) is dict:
            yield from attributes.copy().items()
    if _is_project_class(kind):
        yield "__class__", kind
        slots = (each for base in kind.__mro__ for each in vars(base).values() if inspect.ismemberdescriptor(each))
        yield from ((each.__name__, getattr(item, each.__name__, None)) for each in slots)


def _is_member(name: str, value: Any) -> bool:
    return not name.startswith("__") or type(value) is types.FunctionType


def _list_cell_members(cell: nn.Cell) -> Children:
    internal = list_state_attributes()
    for name, value in vars(cell).copy().items():
        if name in CONTENTS and value:
            yield from value.items()
        elif name in HOOKS:
            yield name, value or None  # a cell's first call, which a fast-forward may skip, creates the empty tables
        elif name == "training" or not (name in internal or name.startswith("__")):
            yield name, value
    yield "__class__", type(cell)


def _list_references(function: types.FunctionType, *, follows_globals: bool) -> Children:
    code = function.__code__
    if code.co_filename.startswith(FRAMEWORK[1]):
        return
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        yield from ((name, child) for child in gc.get_referents(cell))
    if _is_project_function(function):
        yield "defaults", (function.__defaults__, function.__kwdefaults__)
        names = list_operands(code, "LOAD_GLOBAL") if follows_globals else ()
        yield from ((name, function.__globals__[name]) for name in sorted(names) if name in function.__globals__)


def _list_contents(item: Any) -> Children:
    """Yield what an object holds outside its attributes."""
    kind = type(item)
    if issubclass(kind, dict):
        keys = list(dict.keys(item))
        for index, child in _select_entries(list(dict.values(item))):
            key = keys[index] if type(index) is int else index
            yield (key if type(key) is str else index), child  # another key may be an address
    elif issubclass(kind, list | tuple | collections.deque):
        yield from _select_entries(list(item) if issubclass(kind, collections.deque) else item)
    elif issubclass(kind, set | frozenset):
        yield "length", len(item)
    elif kind is types.GeneratorType:
        if item.gi_frame is not None and not item.gi_running and not item.gi_code.co_filename.startswith(FRAMEWORK):
            yield from _read_variables(item.gi_frame).items()
    elif issubclass(kind, random.Random | np.random.RandomState | np.random.Generator):
        yield "state", _read_generator(item)
    elif kind is types.MethodType or kind is functools.partial or _is_iterator(kind):
        yield from enumerate(gc.get_referents(item))
        yield "position", _find_position(item)


def _is_iterator(kind: type) -> bool:
    return kind.__module__ in ITERATOR_MODULES and hasattr(kind, "__next__")


def _find_position(iterator: Any) -> object:
    """Return a value that changes as a built-in iterator advances, unless that would run the script's `__len__`."""
    if type(iterator) is count:
        return repr(iterator)
    is_native = all(type(each).__module__ in ("builtins", "numpy") for each in gc.get_referents(iterator))
    with suppress(TypeError, OverflowError):
        return operator.length_hint(iterator) if is_native else None
    return None


def _read_generator(generator: Any) -> str | None:
    """Return the state as one value. In a temporary container, it would have another owner in each walk."""
    if isinstance(generator, random.SystemRandom) or any(generator is each for each in GLOBAL_RNGS.values()):
        return None
    if isinstance(generator, random.Random):
        return repr(generator.getstate())
    state = generator.bit_generator.state if isinstance(generator, np.random.Generator) else generator.get_state()
    return json.dumps(state, default=lambda array: array.tolist())


def _select_entries(entries: Any) -> Children:
    """Yield the entries with their indices, or only a sample if they look like a dataset."""
    length = len(entries)
    if length > MAX_ENTRIES:
        sample = [(index, entries[index]) for index in range(length - 1, -1, -(length // SAMPLED_ENTRIES))]
        if not _has_tensors([entry for _, entry in sample]):
            return [("length", length), *sample]
    return list(enumerate(entries))


def _has_tensors(entries: list[Any]) -> bool:
    """Search only near the entries, which may refer to their dataset, and so to each other and to a network."""
    seen: dict[int, Any] = {}
    level = entries
    for _ in range(SAMPLED_DEPTH):
        if any(issubclass(type(item), ms.Tensor) for item in level):
            return True
        found = {id(item): item for item in level if type(item) not in SCALARS and id(item) not in seen}
        seen |= found
        level = [child for item in found.values() for child in _list_first_members(item)]
    return False


def _list_first_members(item: Any) -> list[Any]:
    kind: Any = type(item)
    if _is_opaque(kind) or issubclass(kind, (type, types.FunctionType, np.ndarray, *ATOMS)):
        return []
    if issubclass(kind, dict | list | tuple | collections.deque):
        return list(islice(dict.values(item) if issubclass(kind, dict) else item, SAMPLED_ENTRIES))
    return [child for _, child in _list_children(item, follows_globals=False)]


def list_unreached(reached: Iterable[ms.Tensor]) -> list[ms.Tensor]:
    """Return the other live tensors, such as the operands of an unfinished expression."""
    kinds: list[type] = [ms.Tensor]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    identities = set(map(id, reached))
    # Each instance refers to its class. Another thread's unfinished tuple is found only if it holds one of the classes.
    found = [item for item in gc.get_referrers(*kinds) if issubclass(type(item), ms.Tensor)]  # noqa: TID251
    identities |= list_abandoned_inputs(found)
    return [item for item in found if id(item) not in identities and has_value(item)]
