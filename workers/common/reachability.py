"""A bounded breadth-first search of the objects that given roots refer to, which is safe beside other threads.

The garbage collector's list of all objects includes tuples that other threads are still filling, and CPython raises
`SystemError` in a thread whose unfinished tuple has a second reference. No object refers to such a tuple.
"""

import gc
import sys
from collections import deque
from collections.abc import Collection, Iterable
from itertools import chain, islice
from types import FrameType, FunctionType
from typing import Any

MAX_OBJECTS = 100_000
MAX_LENGTHS: dict[type, int] = {list: 256, tuple: 256, set: 256, deque: 256, dict: 4096}
"""Longer containers are assumed to hold samples. Reading all is slow, and copies a forked worker's pages."""
SAMPLED_ITEMS = 64
"""The number of items that are searched in a longer container."""


def find_reachable(roots: Iterable[Any], kinds: Collection[type], skipped_modules: Collection[str]) -> list[Any]:
    """Return the reachable objects of exactly these types, without searching the globals of the named modules."""
    seen = {id(item): item for item in roots}
    queue = deque(seen.values())
    while queue and len(seen) < MAX_OBJECTS:
        for child in _list_references(queue.popleft(), skipped_modules):
            if id(child) not in seen:
                seen[id(child)] = child
                queue.append(child)
    return [item for item in seen.values() if type(item) in kinds]


def _list_references(item: Any, skipped_modules: Collection[str]) -> Iterable[Any]:
    kind = type(item)  # isinstance would run the code of a proxy
    is_long = type(kind) is type and kind in MAX_LENGTHS and len(item) > MAX_LENGTHS[kind]
    if kind is FrameType or _find_module_name(item) in skipped_modules:
        return ()
    references = _list_first_items(item) if is_long else gc.get_referents(item)
    if kind is FunctionType:  # it may import a module in its body
        references += map(sys.modules.get, item.__code__.co_names)
    return filter(gc.is_tracked, references)


def _list_first_items(container: Any) -> list[Any]:
    items = container.values() if type(container) is dict else container
    # `chain` creates the iterator inside `list`, so no other thread can resize the container in between.
    return list(islice(chain(items), SAMPLED_ITEMS))


def _find_module_name(item: Any) -> str:
    """Return the name of the module whose namespace or class this is, or ""."""
    name = None
    if type(item) is dict and "__spec__" in item:
        name = item.get("__name__")
    elif issubclass(type(item), type):
        name = vars(item).get("__module__")
    return name if type(name) is str else ""
