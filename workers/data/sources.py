"""Random access to mindspore.dataset sources.

Python objects and MindRecord files are indexed directly. Other file sources use a persistent iterator fed with indices.
Generators are read into memory. Other sequential-only sources are indexed by sequential.py.
"""

import atexit
import copy
import os
import queue
import weakref
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import mindspore.dataset as ds
import numpy as np
from mindspore.dataset.engine import datasets as nodes

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.generated import GeneratedRows
from workers.data.sequential import SequentialSource
from workers.numerics.sampling import Ids

Row = dict[str, Any]
LABEL_CHUNK_ROWS = 256


class Source(Protocol):
    """The stored rows of a source by index, regardless of its sampler."""

    def __len__(self) -> int: ...
    def read_ahead(self, ids: Ids) -> None:
        """Prefetch these rows."""

    def row(self, index: int) -> Row:
        """Return a copy of one row: a map() function may write into its argument."""


def open_source(dataset: Any) -> Source:
    """Return a source's rows. Raise ProgramError if it is unsupported."""
    if dataset.is_sharded():
        raise ProgramError(Reason.of("refused_sharded"))
    return open_unsharded(dataset)


def open_unsharded(dataset: Any) -> Source:
    """Return a source's rows, regardless of the shard that its sampler selects."""
    if isinstance(dataset, ds.GeneratorDataset):
        return PythonSource(dataset)
    if not isinstance(dataset, nodes.MappableDataset):
        return SequentialSource(dataset)
    plain = copy.copy(dataset)
    plain.sampler = ds.SequentialSampler()
    plain.dataset_size = None
    return MindRecordSource(plain) if isinstance(dataset, ds.MindDataset) else FileSource(plain)


def is_generated(dataset: Any) -> bool:
    """Return whether this is a GeneratorDataset without an index, on which MindSpore runs no sampler."""
    return isinstance(dataset, ds.GeneratorDataset) and not hasattr(dataset.source, "__getitem__")


class PythonSource:
    """The Python object in a GeneratorDataset or NumpySlicesDataset."""

    def __init__(self, dataset: Any) -> None:
        if dataset.has_batch_sampler or dataset.collate_fn is not None:
            raise ProgramError(Reason.of("refused_batch_sampler"))
        self.origin = dataset.source
        self.source = GeneratedRows(dataset) if is_generated(dataset) else dataset.source
        self.names = dataset.column_names
        if not hasattr(self.source, "__len__"):
            raise ProgramError(Reason.of("refused_generator"))

    def __len__(self) -> int:
        return len(self.source)

    def read_ahead(self, ids: Ids) -> None:
        """Do nothing: this source does not benefit from prefetching."""

    def row(self, index: int) -> Row:
        """Return one sample by the names of its columns."""
        item = self.source[index]
        values = item if isinstance(item, tuple | list | Iterator) else (item,)
        copies = (copy.deepcopy(value) if isinstance(value, dict) else np.array(value) for value in values)
        return dict(zip(self.names, copies, strict=True))


class MindRecordSource:
    """A MindRecord file, which has an index."""

    def __init__(self, dataset: Any) -> None:
        dataset.shuffle_option = ds.Shuffle.FALSE
        self.dataset = dataset
        self.length = dataset.get_dataset_size()
        self.names = dataset.get_col_names()

    def __len__(self) -> int:
        return int(self.length)

    def read_ahead(self, ids: Ids) -> None:
        """Do nothing: this source does not benefit from prefetching."""

    def row(self, index: int) -> Row:
        """Return one record."""
        return dict(zip(self.names, self.dataset[index], strict=True))


class NextSamples(ds.Sampler):  # type: ignore[misc]
    """A sampler that feeds queued indices to a running pipeline, one batch per epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting: queue.Queue[Sequence[int]] = queue.Queue()
        self.is_over = False
        atexit.register(self.end)

    def __deepcopy__(self, memo: Any) -> "NextSamples":
        """Stay the same object when MindSpore copies the pipeline, which it does before it runs it."""
        return self

    def __iter__(self) -> Iterator[int]:
        return iter([0] if self.is_over else self.waiting.get())

    def end(self) -> None:
        """Unblock the pipeline so that it can shut down."""
        self.is_over = True
        self.waiting.put([0])


class FileSource:
    """Files of images, audio or text, read by a pipeline that keeps running: to start one for each batch is slow."""

    def __init__(self, dataset: Any) -> None:
        self.length = dataset.get_dataset_size()
        self.names = dataset.get_col_names()
        self._dataset = dataset
        self._rows: dict[int, Row] = {}
        self._pipelines: dict[int, tuple[NextSamples, Any]] = {}
        sampler, _ = self._open_pipeline()
        if getattr(dataset, "class_indexing", None):  # get_dataset_size also counts the classes that it omits
            self.read_ahead(np.array([0]))
            self.length = sampler.dataset_size

    def _open_pipeline(self) -> tuple[NextSamples, Any]:
        """Return this process's sampler and iterator. A forked child can neither run nor destroy its parent's."""
        if os.getpid() not in self._pipelines:
            sampler = NextSamples()
            self._dataset.sampler = sampler
            weakref.finalize(self, sampler.end)
            self._pipelines[os.getpid()] = (
                sampler,
                self._dataset.create_tuple_iterator(num_epochs=-1, output_numpy=True),
            )
            # MindSpore uses the first epoch to count, and returns no rows for it.
            sampler.waiting.put([0])
        return self._pipelines[os.getpid()]

    def __len__(self) -> int:
        return int(self.length)

    def read_ahead(self, ids: Ids) -> None:
        """Read these rows together, and drop those read before."""
        sampler, iterator = self._open_pipeline()
        sampler.waiting.put(ids.tolist())
        rows = [dict(zip(self.names, row, strict=True)) for row in iterator]
        if len(rows) != len(ids):
            raise ProgramError(Reason.of("refused_rows", found=len(rows), wanted=len(ids)))
        self._rows = dict(zip(ids.tolist(), rows, strict=True))

    def row(self, index: int) -> Row:
        """Return one sample."""
        if index not in self._rows:
            self.read_ahead(np.array([index]))
        return {name: value.copy() for name, value in self._rows[index].items()}

    def read_labels(self) -> Ids:
        """Return the `label` of every row."""
        labels = np.empty(len(self), np.int64)
        indices = list((getattr(self._dataset, "class_indexing", None) or {}).values())
        if isinstance(self._dataset, ds.ImageFolderDataset) and len(set(indices)) == len(indices):
            self._bisect_labels(labels, 0, len(self) - 1)
            return labels
        for ids in np.array_split(np.arange(len(self)), 1 + len(self) // LABEL_CHUNK_ROWS):
            self.read_ahead(ids)
            labels[ids] = [self._rows[index]["label"].item() for index in ids.tolist()]
        return labels

    def _bisect_labels(self, labels: Ids, first: int, last: int) -> None:
        """Fill in a range of labels from few images. The rows of a class are consecutive."""
        self.read_ahead(np.array([first, last]))
        labels[first] = self._rows[first]["label"]
        labels[last] = self._rows[last]["label"]
        if labels[first] == labels[last]:
            labels[first:last] = labels[first]
        elif last - first > 1:
            middle = (first + last) // 2
            self._bisect_labels(labels, first, middle)
            self._bisect_labels(labels, middle, last)
