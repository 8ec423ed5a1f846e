"""Detection of cell attributes and Python globals that a forward pass modifies.

Compiled graphs, checkpoints and other ranks would not see such changes.
"""

from collections.abc import Hashable, Iterable, Iterator
from logging import Logger
from types import ModuleType
from typing import Any

import numpy as np
from mindspore import Tensor, nn

from workers.compute.blocks.kinds import CONTENTS, Variable, list_attributes
from workers.program import Context

IGNORED = CONTENTS - {"_buffers"} | {"_func_graph_flags"}
MAX_DEPTH, MAX_ITEMS = 3, 64
"""Deeper values are not compared, and of larger containers only the length is."""


class PythonState:
    """A snapshot of the attributes of named objects, and of global variables. Tensors compare by identity."""

    def __init__(self, owners: Iterable[tuple[str, Any]], variables: Iterable[Variable] = ()) -> None:
        self._owners, self._variables = list(owners), list(variables)
        self._tensors = list[Any]()  # keeps their ids unique
        self._before = {key: _summarize(value, self._tensors) for key, value in self._read()}

    def find_changes(self) -> dict[str, bool]:
        """Return the attributes that have changed, and for each whether it is a number."""
        changed = ((key, value) for key, value in self._read() if self._before.get(key) != _summarize(value, []))
        return {name: isinstance(value, int | float) for (_, name), value in changed}

    def _read(self) -> Iterator[tuple[tuple[int, str], Any]]:
        for path, owner in self._owners:
            found = list_attributes(owner) if isinstance(owner, nn.Cell) else getattr(owner, "__dict__", {}).items()
            yield from (((id(owner), f"{path}.{name}"), value) for name, value in found if name not in IGNORED)
        yield from (((id(namespace), name), namespace.get(name)) for namespace, name in self._variables)


def _summarize(value: Any, tensors: list[Any], depth: int = 0) -> Hashable:
    if isinstance(value, int | float | str | np.generic):
        return repr(value)
    if isinstance(value, Tensor | np.ndarray):
        tensors.append(value)
        return id(value)
    if depth == MAX_DEPTH or callable(value) or isinstance(value, ModuleType | Logger | Context):
        return None
    items = value if isinstance(value, tuple | list | dict) else getattr(value, "__dict__", ())
    values = items.values() if isinstance(items, dict) else items
    return len(items) if len(items) > MAX_ITEMS else tuple(_summarize(x, tensors, depth + 1) for x in values) or None
