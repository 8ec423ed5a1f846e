"""Detection of Python state that a forward pass changes, which checkpoints and other ranks would not see."""

from collections.abc import Hashable, Iterable, Iterator
from typing import Any

from mindspore import Tensor, nn

from workers.compute.blocks.kinds import CONTENTS, list_attributes


class PythonState:
    """A shallow snapshot of the attributes of named objects."""

    def __init__(self, owners: Iterable[tuple[str, Any]]) -> None:
        self._owners, self._kept = list(owners), list[Any]()
        self._before = dict(self._read())

    def find_changes(self) -> dict[str, bool]:
        """Return the attributes that have changed, and for each whether it is a number."""
        return {name: isinstance(value, str) for name, value in self._read() if self._before.get(name) != value}

    def _read(self) -> Iterator[tuple[str, Hashable]]:
        for path, owner in self._owners:
            attributes = (
                list_attributes(owner) if isinstance(owner, nn.Cell) else getattr(owner, "__dict__", {}).items()
            )
            for name, value in attributes:
                if (name == "_buffers" or name not in CONTENTS) and name != "_func_graph_flags":
                    yield f"{path}.{name}", self._summarize(value)

    def _summarize(self, value: Any) -> Hashable:
        if isinstance(value, int | float):
            return repr(value)
        if isinstance(value, tuple | list | dict):
            return tuple(map(self._summarize, value.values() if isinstance(value, dict) else value))
        if isinstance(value, Tensor):
            self._kept.append(value)  # keeps the id unique
            return id(value)
        return None
