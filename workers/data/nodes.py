"""The nodes of a pipeline with random access: each maps a position in an epoch to rows of its inputs."""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any, Protocol

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.generated import GeneratedRows
from workers.data.samplers import Draw
from workers.data.sources import Row, Source
from workers.numerics.sampling import Ids

SourceRow = tuple[Source, int]
CACHED_EPOCHS = 3
"""The first epoch, which checks read again, the current one and the next."""


class Rows(Protocol):
    """Samples by epoch and position, each a dict of columns in order. All epochs have the same length."""

    def __len__(self) -> int: ...
    def locate(self, index: int, epoch: int) -> Iterator[SourceRow]:
        """Yield the rows of the sources that make up one row."""

    def row(self, index: int, epoch: int) -> Row:
        """Return one row."""


class SourceNode:
    """All rows of a source, in their stored order."""

    def __init__(self, source: Source) -> None:
        self.source = source
        rows = getattr(source, "source", None)
        self._generated = rows if isinstance(rows, GeneratedRows) else None

    def __len__(self) -> int:
        return len(self.source)

    def locate(self, index: int, epoch: int) -> Iterator[SourceRow]:
        """See Rows."""
        yield self.source, index

    def row(self, index: int, epoch: int) -> Row:
        """See Rows."""
        if self._generated is not None:
            self._generated.check_passes(epoch + 1)
        return self.source.row(index)


class ColumnNode:
    """A node that changes the columns of each row, and keeps the rows in place."""

    def __init__(self, below: Rows) -> None:
        self.below = below

    def __len__(self) -> int:
        return len(self.below)

    def locate(self, index: int, epoch: int) -> Iterator[SourceRow]:
        """See Rows."""
        return self.below.locate(index, epoch)

    def row(self, index: int, epoch: int) -> Row:
        """Read the input's row, and apply this node's change to its columns."""
        return self.apply(self.below.row(index, epoch))

    def apply(self, row: Row) -> Row:
        """Return a row, or a batch, with its new columns."""
        raise NotImplementedError


class MapNode(ColumnNode):
    """The node for map()."""

    def __init__(self, below: Rows, operations: Sequence[Callable[..., Any]], inputs: Any, outputs: Any) -> None:
        super().__init__(below)
        self.operations = operations
        self.inputs = inputs
        self.outputs = outputs

    def apply(self, row: Row) -> Row:
        """Return the row with some columns put through the operations."""
        inputs = self.inputs or list(row)[:1]
        values = apply_operations(self.operations, tuple(row[name] for name in inputs))
        return replace_columns(row, inputs, self.outputs or inputs, values)


def apply_operations(operations: Sequence[Callable[..., Any]], values: tuple[Any, ...]) -> tuple[Any, ...]:
    """Call each operation on the results of the previous one."""
    for operation in operations:
        made = operation(*values)
        values = made if isinstance(made, tuple) else (made,)
    return values


def replace_columns(row: Row, inputs: Sequence[str], outputs: Sequence[str], values: Sequence[Any]) -> Row:
    """Return a row with the results of a function in place of its inputs."""
    if len(values) != len(outputs):
        raise ProgramError(Reason.of("refused_mapped", count=len(values), columns=", ".join(outputs)))
    new = dict(zip(outputs, values, strict=True))
    if len(outputs) != len(inputs):  # MindSpore then puts them before the remaining columns
        return new | {name: value for name, value in row.items() if name not in inputs and name not in new}
    places = dict(zip(inputs, outputs, strict=True))
    return {places.get(name, name): new[places[name]] if name in places else row[name] for name in row}


class RenameNode(ColumnNode):
    """The node for rename() and project()."""

    def __init__(self, below: Rows, names: dict[str, str], is_all: bool = False) -> None:
        super().__init__(below)
        self.names = names
        self.is_all = is_all

    def apply(self, row: Row) -> Row:
        """Return the row with other names, or with these columns alone."""
        if self.is_all:
            return {name: row[name] for name in self.names}
        return {self.names.get(name, name): value for name, value in row.items()}


class IndexNode:
    """A node whose rows are unchanged rows of its inputs."""

    def find(self, index: int, epoch: int) -> tuple[Rows, int, int]:
        """Return the input that has a row, and its position and epoch there."""
        raise NotImplementedError

    def locate(self, index: int, epoch: int) -> Iterator[SourceRow]:
        """See Rows."""
        below, *place = self.find(index, epoch)
        return below.locate(*place)

    def row(self, index: int, epoch: int) -> Row:
        """See Rows."""
        below, *place = self.find(index, epoch)
        return below.row(*place)


class SubsetNode(IndexNode):
    """The same positions of the input in every epoch."""

    def __init__(self, below: Rows, ids: Ids | range) -> None:
        self.below = below
        self.ids = ids

    def __len__(self) -> int:
        return len(self.ids)

    def find(self, index: int, epoch: int) -> tuple[Rows, int, int]:
        """Look the position up in `ids`."""
        return self.below, int(self.ids[index]), epoch


class DrawNode(IndexNode):
    """Other positions of the input in each epoch."""

    def __init__(self, below: Rows, length: int, draw: Draw) -> None:
        self.below = below
        self.length = length
        self.draw = lru_cache(CACHED_EPOCHS)(draw)

    def __len__(self) -> int:
        return self.length

    def find(self, index: int, epoch: int) -> tuple[Rows, int, int]:
        """Look the position up in this epoch's draw."""
        return self.below, int(self.draw(epoch)[index]), epoch


class RepeatNode(IndexNode):
    """The node for repeat(). Each pass is an epoch of the input, with a tree of its own to cache that epoch's draws."""

    def __init__(self, passes: Sequence[Rows]) -> None:
        self.passes = passes

    def __len__(self) -> int:
        return len(self.passes) * len(self.passes[0])

    def find(self, index: int, epoch: int) -> tuple[Rows, int, int]:
        """Return the pass that contains the position, the position in it, and the input's epoch for that pass."""
        number, place = divmod(index, len(self.passes[0]))
        return self.passes[number], place, epoch * len(self.passes) + number


class ConcatNode(IndexNode):
    """The node for concat()."""

    def __init__(self, parts: Sequence[Rows]) -> None:
        self.parts = parts
        self.ends = np.cumsum([len(part) for part in parts])

    def __len__(self) -> int:
        return int(self.ends[-1])

    def find(self, index: int, epoch: int) -> tuple[Rows, int, int]:
        """Return the part that contains the position, the position in it, and the epoch."""
        number = int(np.searchsorted(self.ends, index, side="right"))
        return self.parts[number], index - int(self.ends[number]) + len(self.parts[number]), epoch


class WorkerNode(IndexNode):
    """The first batch of each of several equally long inputs, then the second of each, and so on."""

    def __init__(self, parts: Sequence[Rows], batch_size: int) -> None:
        self.parts = parts
        self.batch_size = batch_size
        self.length = len(parts[0])

    def __len__(self) -> int:
        return len(self.parts) * self.length

    def find(self, index: int, epoch: int) -> tuple[Rows, int, int]:
        """Return the input whose batch contains the position, the position in it, and the epoch."""
        step, rest = divmod(index, len(self.parts) * self.batch_size)
        begin = step * self.batch_size
        worker, place = divmod(rest, min(self.batch_size, self.length - begin))
        return self.parts[worker], begin + place, epoch


class ZipNode:
    """The node for zip()."""

    def __init__(self, parts: Sequence[Rows]) -> None:
        self.parts = parts

    def __len__(self) -> int:
        return min(map(len, self.parts))

    def locate(self, index: int, epoch: int) -> Iterator[SourceRow]:
        """See Rows."""
        for part in self.parts:
            yield from part.locate(index, epoch)

    def row(self, index: int, epoch: int) -> Row:
        """Merge the columns of all inputs' rows at this position."""
        return {name: value for part in self.parts for name, value in part.row(index, epoch).items()}
