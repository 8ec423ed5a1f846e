"""Random access to mindspore.dataset sources.

Python objects and MindRecord files are indexed directly. Other file sources use a persistent iterator fed with indices.
Sequential-only sources are indexed by sequential.py.
"""

import atexit
import copy
import os
import queue
import random
import weakref
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any

import mindspore.dataset as ds
import numpy as np
from mindspore.dataset import config
from mindspore.dataset.engine import datasets as nodes

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.sequential import SequentialSource
from workers.numerics.sampling import Ids

Row = dict[str, Any]
FIXED = (ds.SequentialSampler, ds.RandomSampler, ds.SubsetSampler, ds.SubsetRandomSampler, ds.DistributedSampler)
"""Samplers that give the same samples in every epoch, in whatever order."""


def open_source(dataset: Any) -> tuple[Any, Ids | None]:
    """Return a source's rows and the indices its sampler selects (None: all). Raise ProgramError if unsupported."""
    if dataset.is_sharded():
        raise ProgramError(Reason.of("refused_sharded"))
    if isinstance(dataset, ds.GeneratorDataset):
        rows: Any = PythonSource(dataset)
    elif not isinstance(dataset, nodes.MappableDataset):
        return SequentialSource(dataset), None
    else:
        plain = copy.copy(dataset)
        plain.sampler, plain.dataset_size = ds.SequentialSampler(), None
        rows = MindRecordSource(plain) if isinstance(dataset, ds.MindDataset) else FileSource(plain)
    return rows, _run_samplers(dataset.sampler, len(rows))


def _run_samplers(sampler: Any, length: int) -> Ids | None:
    """Return the indices that the program's samplers choose, found by running them; None if they choose all."""
    chain = []
    while sampler is not None:
        chain.append(sampler)
        sampler = sampler.get_child()
    strange = [
        type(each).__name__ for each in chain if not isinstance(each, FIXED) or getattr(each, "replacement", False)
    ]
    if strange:
        raise ProgramError(Reason.of("refused_sampler", sampler=strange[0]))
    if all(
        isinstance(each, ds.RandomSampler | ds.SequentialSampler) and not each.num_samples for each in chain
    ) and all(not getattr(each, "start_index", 0) for each in chain):
        return None
    python_state, numpy_state = random.getstate(), np.random.get_state()
    config.set_seed(_seed_of_choices())  # it also seeds Python and NumPy, whose states the program still needs
    random.setstate(python_state)
    np.random.set_state(numpy_state)
    numbers = ds.NumpySlicesDataset(np.arange(length), ["index"], sampler=copy.deepcopy(chain[0]))
    return np.sort([int(row[0]) for row in numbers.create_tuple_iterator(num_epochs=1, output_numpy=True)])


@cache
def _seed_of_choices() -> int:
    """Return the seed that the program had set: the same at each call, or the parts of a split() would overlap."""
    return int(config.get_seed())


class PythonSource:
    """The Python object in a GeneratorDataset or NumpySlicesDataset."""

    def __init__(self, dataset: Any) -> None:
        self.source, self.names = dataset.source, dataset.column_names
        if not (hasattr(self.source, "__getitem__") and hasattr(self.source, "__len__")):
            raise ProgramError(Reason.of("refused_generator"))
        if dataset.has_batch_sampler or dataset.collate_fn is not None:
            raise ProgramError(Reason.of("refused_batch_sampler"))

    def __len__(self) -> int:
        return len(self.source)

    def read_ahead(self, ids: Ids) -> None:
        """Do nothing: this source does not benefit from prefetching."""

    def row(self, index: int) -> Row:
        """Return one sample by the names of its columns."""
        item = self.source[index]
        values = item if isinstance(item, tuple | list) else (item,)
        return dict(zip(self.names, map(np.asarray, values), strict=True))


class MindRecordSource:
    """A MindRecord file, which has an index."""

    def __init__(self, dataset: Any) -> None:
        dataset.shuffle_option = ds.Shuffle.FALSE
        self.dataset, self.length, self.names = dataset, dataset.get_dataset_size(), dataset.get_col_names()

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
        self.length, self.names = dataset.get_dataset_size(), dataset.get_col_names()
        self._dataset = dataset
        self._rows: dict[int, Row] = {}
        self._pipelines: dict[int, tuple[NextSamples, Any]] = {}
        self._open_pipeline()

    def _open_pipeline(self) -> tuple[NextSamples, Any]:
        """Return this process's sampler and iterator. A forked child can neither run nor destroy its parent's."""
        if os.getpid() not in self._pipelines:
            self._dataset.sampler = sampler = NextSamples()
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
        return self._rows[index]
