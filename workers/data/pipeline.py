"""Random access to the samples of a mindspore.dataset pipeline.

Each sample is read from the source and transformed individually. The pipeline's shuffle and batch operations are
skipped, because Muster's sampler replaces them. Operations that prevent random access, such as filter, are refused.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from mindspore.dataset.engine import datasets as nodes

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.order import map_permutation
from workers.data.sources import Row, open_source
from workers.numerics.sampling import Ids

REFUSED = {
    "FilterDataset": Reason.of("refused_filter"),
    "BucketBatchByLengthDataset": Reason.of("refused_buckets"),
    "PaddedBatchDataset": Reason.of("refused_padded"),
    "SyncWaitDataset": Reason.of("refused_sync"),
    "BatchDataset": Reason.of("refused_after_batch"),
    "RepeatDataset": Reason.of("refused_repeat"),
}


class Rows(Protocol):
    """Samples by index, each a dict of columns in order."""

    def __len__(self) -> int: ...
    def read_ahead(self, ids: Ids) -> None:
        """Prefetch these rows."""

    def row(self, index: int) -> Row:
        """Return one row."""


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A pipeline as a dataset. A sample is the tuple of its columns, or the value itself if there is one column."""

    rows: Rows
    drops_remainder: bool

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> Any:
        row = tuple(np.asarray(value) for value in self.rows.row(index).values())
        return row if len(row) > 1 else row[0]

    def read_ahead(self, ids: Ids) -> None:
        """Prefetch these samples. Some sources read a batch as fast as one sample."""
        self.rows.read_ahead(ids)


def read(dataset: Any) -> Pipeline:
    """Wrap a pipeline for indexed access. Raise ProgramError if it has an unsupported operation."""
    drops = False
    while isinstance(dataset, nodes.BatchDataset | nodes.ShuffleDataset) or _is_once(dataset):
        if isinstance(dataset, nodes.BatchDataset):
            if dataset.per_batch_map is not None:
                raise ProgramError(Reason.of("refused_per_batch"))
            drops = drops or bool(dataset.drop_remainder)
        dataset = dataset.children[0]
    return Pipeline(_rows(dataset), drops)


def _is_once(dataset: Any) -> bool:
    return isinstance(dataset, nodes.RepeatDataset) and dataset.count == 1


def _rows(dataset: Any) -> Rows:
    name = type(dataset).__name__
    if name in REFUSED and not _is_once(dataset):
        raise ProgramError(Reason.of("refused_pipeline", why=REFUSED[name]))
    below = [_rows(child) for child in dataset.children]
    match dataset:
        case nodes.MapDataset():
            return MapNode(below[0], dataset.operations, dataset.input_columns, dataset.output_columns)
        case nodes.RenameDataset():
            return RenameNode(below[0], dict(zip(dataset.input_column_names, dataset.output_column_names, strict=True)))
        case nodes.ProjectDataset():
            return RenameNode(below[0], {name: name for name in dataset.columns}, is_all=True)
        case nodes.TakeDataset() | nodes.SkipDataset():
            order = _order(dataset.children[0], len(below[0]))
            count = dataset.count if dataset.count >= 0 else len(order)
            return SubsetNode(below[0], order[:count] if isinstance(dataset, nodes.TakeDataset) else order[count:])
        case nodes.ConcatDataset():
            return ConcatNode(below)
        case nodes.ZipDataset():
            return ZipNode(below)
        case nodes.ShuffleDataset() | nodes.RepeatDataset():
            return below[0]
    if below:
        raise ProgramError(Reason.of("refused_pipeline", why=Reason.of("refused_has", name=name)))
    source, chosen = open_source(dataset)
    return source if chosen is None else SubsetNode(source, chosen)


def _order(dataset: Any, length: int) -> Ids | range:
    """Return the sample order for take() and skip(): a fixed permutation if the input is shuffled."""
    return map_permutation(length, 0, length) if dataset.is_shuffled() else range(length)


class UnaryNode:
    """A pipeline node with one input."""

    def __init__(self, below: Rows) -> None:
        self.below = below

    def __len__(self) -> int:
        return len(self.below)

    def read_ahead(self, ids: Ids) -> None:
        """See Rows."""
        self.below.read_ahead(ids)


class MapNode(UnaryNode):
    """The node for map()."""

    def __init__(self, below: Rows, operations: Sequence[Callable[..., Any]], inputs: Any, outputs: Any) -> None:
        super().__init__(below)
        self.operations, self.inputs, self.outputs = operations, inputs, outputs

    def row(self, index: int) -> Row:
        """Return the row with some columns put through the operations."""
        row = self.below.row(index)
        inputs = self.inputs or list(row)[:1]
        outputs = self.outputs or inputs
        values = tuple(row[name] for name in inputs)
        for operation in self.operations:
            made = operation(*values)
            values = made if isinstance(made, tuple) else (made,)
        if len(values) != len(outputs):
            raise ProgramError(Reason.of("refused_mapped", count=len(values), columns=", ".join(outputs)))
        new = dict(zip(outputs, values, strict=True))
        if len(outputs) != len(inputs):  # MindSpore then puts them before the remaining columns
            return new | {name: value for name, value in row.items() if name not in inputs and name not in new}
        places = dict(zip(inputs, outputs, strict=True))
        return {places.get(name, name): new[places[name]] if name in places else row[name] for name in row}


class RenameNode(UnaryNode):
    """The node for rename() and project()."""

    def __init__(self, below: Rows, names: dict[str, str], is_all: bool = False) -> None:
        super().__init__(below)
        self.names, self.is_all = names, is_all

    def row(self, index: int) -> Row:
        """Return the row with other names, or with these columns alone."""
        row = self.below.row(index)
        if self.is_all:
            return {name: row[name] for name in self.names}
        return {self.names.get(name, name): value for name, value in row.items()}


class SubsetNode(UnaryNode):
    """The node for take(), skip(), split() and samplers."""

    def __init__(self, below: Rows, ids: Ids | range) -> None:
        super().__init__(below)
        self.ids = ids

    def __len__(self) -> int:
        return len(self.ids)

    def read_ahead(self, ids: Ids) -> None:
        """See Rows."""
        self.below.read_ahead(ids + self.ids.start if isinstance(self.ids, range) else self.ids[ids])

    def row(self, index: int) -> Row:
        """See Rows."""
        return self.below.row(int(self.ids[index]))


class ConcatNode:
    """The node for concat()."""

    def __init__(self, parts: Sequence[Rows]) -> None:
        self.parts = parts
        self.ends = np.cumsum([len(part) for part in parts])

    def __len__(self) -> int:
        return int(self.ends[-1])

    def read_ahead(self, ids: Ids) -> None:
        """See Rows."""
        whose = np.searchsorted(self.ends, ids, side="right")
        for number in np.unique(whose):  # a pipeline cannot prefetch an empty list
            part = self.parts[number]
            part.read_ahead(ids[whose == number] - int(self.ends[number]) + len(part))

    def row(self, index: int) -> Row:
        """See Rows."""
        number = int(np.searchsorted(self.ends, index, side="right"))
        return self.parts[number].row(index - int(self.ends[number]) + len(self.parts[number]))


class ZipNode:
    """The node for zip()."""

    def __init__(self, parts: Sequence[Rows]) -> None:
        self.parts = parts

    def __len__(self) -> int:
        return min(map(len, self.parts))

    def read_ahead(self, ids: Ids) -> None:
        """See Rows."""
        for part in self.parts:
            part.read_ahead(ids)

    def row(self, index: int) -> Row:
        """See Rows."""
        return {name: value for part in self.parts for name, value in part.row(index).items()}
