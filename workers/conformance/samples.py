"""The survey of a job's data, as survey.py passes it to the reference. It must not import MindSpore."""

from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np
import xxhash

from workers.numerics.state import Array

EVALUATION_BATCHES = 8
"""The most evaluation batches that are compared."""
Row = tuple[int, ...]
"""A digest of each column of a sample."""
Origin = tuple[str, int, int]
"""The source of a mixture's sample, that source's epoch, and the sample's index in it."""


class Column(msgspec.Struct, frozen=True, array_like=True):
    """A serialized array."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes


class FedBatch(msgspec.Struct, frozen=True):
    """A micro-batch that the job feeds to the network."""

    epoch: int
    ids: list[int]
    columns: list[Column]
    rows: list[list[Column]] = []
    """For a `mindspore.dataset` pipeline, the samples before `transform` and `collate`."""
    origins: list[Origin] = []
    """For a dataset with named sources. A sample's row is then empty unless its source is a pipeline."""


class Epochs(msgspec.Struct, frozen=True):
    """What the job reads from a dataset."""

    length: int
    """The number of samples of an epoch, before a remainder is dropped."""
    rows: list[list[Row]]
    """The samples of the first epochs. That of a dataset with an index is represented by the index alone."""
    is_complete: bool
    """False if `rows` is the beginning of one epoch."""
    sizes: dict[str, int] = {}
    """The number of samples of each named source, in the job's order. Such a dataset has no `rows`."""
    windows: dict[int, list[Origin]] = {}
    """Consecutive samples of a stream, by their first position."""


class DataSurvey(msgspec.Struct, frozen=True):
    """The data of a job, as its own data loader reads it."""

    steps: int
    batches: dict[tuple[int, int], FedBatch]
    """The recorded micro-batches and the job's first, by step and index."""
    training: Epochs
    evaluation: Epochs | None = None
    evaluation_batches: dict[int, FedBatch] = {}
    """By number. One that the job omits has no columns."""
    has_rollouts: bool = False
    """Whether the recorded micro-batches are the ranks' own completions, for which the dataset has placeholders."""


def pack_column(value: Any) -> Column:
    """Serialize an array. The code of bfloat16 does not identify it, so its name is stored."""
    array = np.asarray(value)
    return Column(array.dtype.name if array.dtype.kind == "V" else array.dtype.str, array.shape, array.tobytes())


def unpack_columns(columns: list[Column]) -> list[Array]:
    """Return writable arrays."""
    return [np.frombuffer(item.data, item.dtype).reshape(item.shape).copy() for item in columns]


def select_evaluation_batches(count: int) -> list[int]:
    """Return evenly spaced batches out of `count`, including the first and the last."""
    return sorted({round(number) for number in np.linspace(0, count - 1, EVALUATION_BATCHES).tolist()})


def list_values(sample: Any) -> list[Any]:
    """Return the columns of a sample or batch."""
    if isinstance(sample, Mapping):
        return list(sample.values())
    return list(sample) if isinstance(sample, tuple | list) else [sample]


def digest_row(sample: Any) -> Row:
    """Return the digests of a sample's columns. They do not depend on the width of a number's type."""
    return tuple(map(_digest_value, list_values(sample)))


def _digest_value(value: Any) -> int:
    try:
        array = np.asarray(value)
    except ValueError:  # a ragged list
        return xxhash.xxh3_64_intdigest(repr(value).encode())
    if array.dtype.kind in "OUS":
        return xxhash.xxh3_64_intdigest(repr(array.tolist()).encode())
    if array.dtype.kind == "f":
        array = array.astype(np.float32, copy=False)
    elif array.dtype.kind in "biu" and array.dtype != np.uint8:
        array = array.astype(np.int64, copy=False)
    return xxhash.xxh3_64_intdigest(array.tobytes())
