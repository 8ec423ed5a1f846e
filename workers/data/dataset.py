"""Adapters that give every supported dataset type map-style (indexed) access.

Parallel arrays, tensors, tables and lists become columns. pipeline.py handles mindspore.dataset. Any other dataset must
implement `__len__` and `__getitem__`.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.collate import narrow_to_int32


@dataclass(frozen=True, slots=True)
class Columns:
    """Columns of equal length. A sample is a tuple, a dict if they have names, or the value of a single column."""

    values: tuple[Any, ...]
    names: tuple[str, ...] = ()
    is_alone: bool = False
    orders: tuple[tuple[str, ...], ...] = ()
    """The fields of the named tuple that holds the columns, if one does."""
    headers: tuple[tuple[str, ...], ...] = ()
    """The header of each table, whose columns are the elements of one array."""

    def __post_init__(self) -> None:
        """Raise ProgramError for columns of different lengths."""
        lengths = [len(value) for value in self.values]
        if len(set(lengths)) != 1:
            raise ProgramError(Reason.of("refused_lengths", lengths=", ".join(map(str, lengths))))

    def __len__(self) -> int:
        return len(self.values[0])

    def __getitem__(self, index: int) -> Any:
        row = tuple(value[index] for value in self.values)
        if self.names:
            return dict(zip(self.names, row, strict=True))
        return row[0] if self.is_alone else row

    def batch(self) -> Any:
        """Return all samples as one batch."""
        return dict(zip(self.names, self.values, strict=True)) if self.names else self.values

    @property
    def is_plain(self) -> bool:
        """Whether all columns are arrays of numbers, so that many rows can be taken at once."""
        return all(isinstance(value, np.ndarray) and value.dtype.kind in "biufc" for value in self.values)


def as_indexable(dataset: Any) -> Any:
    """Wrap a dataset for indexed access. Raise ProgramError if its type is unsupported."""
    if isinstance(dataset, Columns):
        return dataset
    pipelines = sys.modules.get("mindspore.dataset")
    if pipelines is not None and isinstance(dataset, pipelines.Dataset):
        from .pipeline import Pipeline  # relative, since the program may have a `workers` of its own

        return Pipeline(dataset)
    if isinstance(dataset, Mapping):
        if not dataset or not all(isinstance(part, list) or _is_column(part) for part in dataset.values()):
            raise ProgramError(Reason.of("refused_dataset", what=Reason.of("dataset_dict")))
        parts = [*dataset.values()]
        return Columns(tuple(map(_column, parts)), tuple(map(str, dataset)), headers=_list_headers(parts))
    if _is_column(dataset):
        return Columns((_column(dataset),), is_alone=True, headers=_list_headers([dataset]))
    if isinstance(dataset, tuple | list) and _are_columns(dataset):
        return Columns(tuple(map(_column, dataset)), orders=list_fields(dataset), headers=_list_headers(dataset))
    if has_splits(dataset):
        raise ProgramError(Reason.of("mixture_not_selected"))
    if not (hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")):
        code = "dataset_loader" if hasattr(dataset, "dataset") else "dataset_type"
        what = Reason.of(code, type=type(dataset).__name__)
        raise ProgramError(Reason.of("refused_dataset", what=what))
    return dataset


def has_splits(data: Any) -> bool:
    """Return whether this holds a `train` and a `validation` dataset, as the result of `ctx.text_dataset` does."""
    return hasattr(data, "train") and hasattr(data, "validation") and not hasattr(data, "__getitem__")


def is_pipeline(dataset: Any) -> bool:
    """Return whether `as_indexable` has made this of a mindspore.dataset, without importing MindSpore."""
    return hasattr(type(dataset), "IS_MUSTER_PIPELINE")


def list_fields(value: Any) -> tuple[tuple[str, ...], ...]:
    """Return the fields of a named tuple as the only element, and nothing for another value."""
    return (tuple(value._fields),) if isinstance(value, tuple) and hasattr(value, "_fields") else ()


def _list_headers(parts: Sequence[Any]) -> tuple[tuple[str, ...], ...]:
    tables = (part for part in parts if hasattr(part, "to_numpy") and hasattr(part, "columns"))
    return tuple(tuple(map(str, table.columns)) for table in tables)


def _is_column(part: Any) -> bool:
    """Return whether this is an array of any library, or a table."""
    has_rows = bool(getattr(part, "shape", ())) and hasattr(part, "__getitem__")
    return has_rows and (hasattr(part, "dtype") or hasattr(part, "to_numpy"))


def _are_columns(parts: Sequence[Any]) -> bool:
    """Return whether these are columns, and not rows.

    Arrays in a tuple are columns. In a list they are rows if there are more of them than each has elements.
    """
    is_tuple = isinstance(parts, tuple)  # a list of lists has rows
    if not parts or not all(_is_column(part) or (is_tuple and isinstance(part, list)) for part in parts):
        return False
    if len(parts) <= len(parts[0]):
        return True
    return all(isinstance(part, np.ndarray) and (is_tuple or len(part) == 0) for part in parts)


def _column(part: Any) -> Any:
    """Convert a column to an array if possible. Lists and tables get the 32-bit dtypes that MindSpore expects."""
    if isinstance(part, np.ndarray):
        return part
    if hasattr(part, "asnumpy"):
        return part.asnumpy()
    if not isinstance(part, list) and not hasattr(part, "to_numpy"):
        return part  # another library's array, which may be larger than the memory
    try:
        array = np.asarray(part) if isinstance(part, list) else part.to_numpy()
    except ValueError:  # rows of different lengths
        return part
    if array.dtype.kind not in "biufc":
        return part if isinstance(part, list) else array
    if array.dtype == np.int64:
        return narrow_to_int32(array)
    return array.astype(np.float32) if array.dtype == np.float64 else array
