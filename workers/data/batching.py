"""MindSpore's `batch()` and `padded_batch()` on rows that Muster has read, with `per_batch_map` and `pad_info`."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from mindspore.dataset.engine import datasets as operations

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.nodes import Rows, SourceRow, replace_columns
from workers.data.seeding import preserving_generators
from workers.data.sources import Row

BATCHES = (operations.BatchDataset, operations.PaddedBatchDataset)


@dataclass(frozen=True, slots=True)
class BatchInfo:
    """The last argument of a `per_batch_map`. Both numbers count from 0."""

    get_epoch_num: Callable[[], int]
    get_batch_num: Callable[[], int]


class Batcher:
    """Joins rows as a batch operation does."""

    def __init__(self, operation: Any) -> None:
        if operation.batch_size_func is not None:
            raise ProgramError(Reason.of("refused_varying_batch"))
        self._operation = operation
        self._function = getattr(operation, "per_batch_map", None)

    @cached_property
    def _names(self) -> list[str]:
        with preserving_generators():  # MindSpore runs the pipeline
            return list(self._operation.get_col_names())

    def join(self, rows: Sequence[Row], info: BatchInfo) -> Row:
        """Return the batch of some rows."""
        columns: Row = {name: [row[name] for row in rows] for name in rows[0]}
        if isinstance(self._operation, operations.PaddedBatchDataset):
            padding = self._operation.pad_info or dict.fromkeys(columns)
            columns |= {name: _pad(columns[name], *(each or (None, None))) for name, each in padding.items()}
        if self._function is not None:
            inputs = self._operation.input_columns or list(columns)
            outputs = self._operation.output_columns or inputs
            made = self._function(*(columns[name] for name in inputs), info)
            columns = replace_columns(columns, inputs, outputs, made if isinstance(made, tuple) else (made,))
            if len(inputs) != len(outputs):  # the remaining columns then have the order of a C++ hash map
                columns = {name: columns[name] for name in self._names}
        return {name: _stack(name, column) for name, column in columns.items()}


class BatchNode:
    """The node for a batch operation that is not the job's. Each of its rows is a whole batch."""

    def __init__(self, below: Rows, operation: Any, repeats: int) -> None:
        """`repeats` is the number of passes in one of the epochs that `BatchInfo` counts."""
        self.below = below
        self._repeats = repeats
        self._operation = operation
        self._batcher = Batcher(operation)

    def __len__(self) -> int:
        return count_batches(self._operation, len(self.below))

    def locate(self, index: int, epoch: int) -> Iterator[SourceRow]:
        """Yield the source rows of all samples in a batch."""
        for position in self._list_positions(index):
            yield from self.below.locate(position, epoch)

    def row(self, index: int, epoch: int) -> Row:
        """Read the rows of a batch, and join them into one row."""
        rows = [self.below.row(position, epoch) for position in self._list_positions(index)]
        return self._batcher.join(rows, BatchInfo(lambda: epoch // self._repeats, lambda: index))

    def _list_positions(self, index: int) -> range:
        size = self._operation.batch_size
        return range(len(self.below))[index * size : (index + 1) * size]


def count_batches(operation: Any, rows: int) -> int:
    """Return how many batches a batch operation makes of some rows."""
    full, rest = divmod(rows, int(operation.batch_size))
    return full + (rest > 0 and not operation.drop_remainder)


def _pad(values: Sequence[Any], shape: Sequence[int | None] | None, filler: Any) -> list[Any]:
    """Pad or cut each value to `shape`, in which None stands for the largest size in the batch."""
    largest = [max(sizes) for sizes in zip(*map(np.shape, values), strict=True)]
    sizes = [most if size in (None, -1) else size for most, size in zip(largest, shape or largest, strict=True)]
    padded = []
    for value in map(np.asarray, values):
        kept = tuple(slice(min(pair)) for pair in zip(sizes, value.shape, strict=True))
        padded.append(np.full(sizes, filler or 0, value.dtype))
        padded[-1][kept] = value[kept]
    return padded


def _stack(name: str, column: Any) -> Any:
    """Return a column as an array, or as a dict of arrays. A `per_batch_map` may have stacked it already."""
    if isinstance(column, np.ndarray | dict):
        return column
    if isinstance(column[0], dict):
        return {key: _stack(f"{name}[{key!r}]", [value[key] for value in column]) for key in column[0]}
    shapes = sorted({np.shape(value) for value in column})
    if len(shapes) > 1:
        raise ProgramError(Reason.of("refused_batch_shapes", column=name, shapes=", ".join(map(str, shapes[:3]))))
    return np.stack([np.asarray(value) for value in column])
