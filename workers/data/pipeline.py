"""Random access to the samples of a mindspore.dataset pipeline, by epoch and position.

Each sample is read from the sources and transformed individually. The job selects the samples of a batch, on which the
pipeline's batch operation and those after it then run. Operations that prevent random access are refused.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import numpy as np
from mindspore.dataset import config
from mindspore.dataset.engine import datasets as operations

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kind_of
from workers.data.batching import BATCHES, Batcher, BatchInfo
from workers.data.nodes import ColumnNode, Rows, SubsetNode
from workers.data.order import map_permutation
from workers.data.sources import Row, Source
from workers.data.structure import (
    COLUMN_OPERATIONS,
    Need,
    Order,
    Scope,
    TreeBuilder,
    depends_on_order,
    has_random_order,
    may_run_python,
    walk,
)
from workers.numerics.sampling import Ids

AFTER_BATCH = (*COLUMN_OPERATIONS, operations.ShuffleDataset, operations.RepeatDataset)


@dataclass(frozen=True, slots=True)
class Epoch:
    """One epoch of a pipeline. A sample is the tuple of its columns, or the value itself if there is one column."""

    rows: Rows
    number: int
    orders: dict[tuple[str, ...], None]
    """Collects the column names of the rows that are read."""
    has_batch_operations: bool
    """Whether they follow. They may rename the columns, and take dicts."""

    def __getitem__(self, index: int) -> Any:
        columns = self.rows.row(index, self.number)
        if self.has_batch_operations:
            return tuple(columns.values())
        self.orders[tuple(columns)] = None
        row = tuple(np.asarray(value) for value in columns.values())
        return row if len(row) > 1 else row[0]

    def read_ahead(self, ids: Ids) -> None:
        """Prefetch these samples. Some sources read a batch as fast as one sample."""
        wanted: dict[Source, list[int]] = defaultdict(list)
        for index in ids.tolist():
            for source, row in self.rows.locate(index, self.number):
                wanted[source].append(row)
        for source, rows in wanted.items():
            source.read_ahead(np.array(rows))


class Pipeline:
    """A pipeline as a dataset. Indexing it reads the first epoch."""

    IS_MUSTER_PIPELINE = True
    """Lets `is_pipeline` recognize this class without importing it, and with it MindSpore."""
    is_even = False
    """Whether an epoch's last step is divided equally among all micro-batches, as a script's workers divide it."""

    def __init__(self, dataset: Any) -> None:
        """Keep the dataset seed that `build` has left: reading a sample changes it."""
        self.original = dataset
        self._seed = int(config.get_seed())
        self._shuffle = True
        self._scope = Scope.EPOCH
        self._repeats = 1
        """The passes in one of MindSpore's epochs, due to repeat() after batch(). An endless one counts as one."""
        self.orders: dict[tuple[str, ...], None] = {}
        """The column names of the rows that have been read. They may differ between the inputs of a concat()."""
        self._root, self._batches = self._split(dataset)
        self.forms_batches = _changes_batches(self._batches)
        """Whether its batches are more than stacked samples, so that `form_batch` must make them."""
        self.batch_size = 1
        """The job's micro-batch size."""
        self.drops_remainder = any(getattr(each, "drop_remainder", False) for each in self._batches)

    @staticmethod
    def _split(dataset: Any) -> tuple[Any, list[Any]]:
        """See split_at_batch. Consecutive plain batch() calls count as one."""
        root, batches = split_at_batch(dataset)
        while (inner := split_at_batch(root))[1] and not _changes_batches(inner[1] + batches):
            root = inner[0]
            batches = inner[1] + batches
        if any(isinstance(each, operations.RepeatDataset) and each.count != 1 for each in batches):
            raise ProgramError(Reason.of("refused_pipeline", why=Reason.of("refused_repeat")))
        return root, batches

    @cached_property
    def _builder(self) -> TreeBuilder:
        if any(isinstance(each, BATCHES) for each in walk(self._root)):
            raise ProgramError(Reason.of("refused_pipeline", why=Reason.of("refused_after_batch")))
        return TreeBuilder(self.original if self.forms_batches else self._root, self._seed, self._shuffle)

    @cached_property
    def has_native_rows(self) -> bool:
        """Whether only C++ operators make the rows that `form_batch` gets."""
        return not may_run_python(self._root)

    @cached_property
    def _batcher(self) -> Batcher | None:
        return Batcher(self._batches[0]) if self._batches and isinstance(self._batches[0], BATCHES) else None

    @cached_property
    def _batch_nodes(self) -> list[ColumnNode]:
        changes = (each for each in self._batches if isinstance(each, COLUMN_OPERATIONS))
        return [self._builder.build_columns(each, self._rows) for each in changes]

    def form_batch(self, rows: Sequence[Row], first: int, epoch: int, seed: int) -> tuple[Any, ...]:
        """Run the batch operation and those after it on rows, of which the first has the index `first`."""
        info = BatchInfo(lambda: epoch // self._repeats, partial(self._number_batch, first, epoch, seed))
        [batch] = rows if self._batcher is None else [self._batcher.join(rows, info)]
        for node in self._batch_nodes:
            batch = node.apply(batch)
        self.orders[tuple(batch)] = None
        return tuple(batch.values())

    def _number_batch(self, first: int, epoch: int, seed: int) -> int:
        is_shuffled = self._shuffle and self._scope is Scope.EPOCH
        position = int(np.argmax(map_permutation(seed, epoch, len(self)) == first)) if is_shuffled else first
        return position // self.batch_size

    @cached_property
    def _rows(self) -> Rows:
        count = self._builder.count(self._root)
        kept = self._count_evaluated(count) if self._scope is Scope.EVALUATION else count
        shuffled_order = Order.ANY if kept == count else Order.FIXED
        order = shuffled_order if self._shuffle else Order.EXACT
        rows = self._builder.build(self._root, Need(order, self._scope))
        return rows if kept == count else SubsetNode(rows, range(kept))

    def _count_evaluated(self, count: int) -> int:
        """Return how many rows the pipeline's own batch() keeps. An evaluation is never left empty."""
        batch = self._batches[0] if self._batches else None
        if batch is None or not batch.drop_remainder or not isinstance(batch.batch_size, int):
            return count
        return (count - count % batch.batch_size) or count

    def configure(self, *, shuffle: bool, is_evaluation: bool, batch_size: int = 1) -> None:
        """Set the job's `shuffle`, the pipeline's purpose and the micro-batch size, before any sample is read."""
        is_batch_order_random = any(isinstance(each, operations.ShuffleDataset) for each in self._batches)
        if is_batch_order_random and not shuffle and not is_evaluation:
            raise ProgramError(Reason.of("refused_order", what="batch().shuffle()"))
        self._shuffle = shuffle
        self.batch_size = batch_size
        self._scope = Scope.EVALUATION if is_evaluation else Scope.EPOCH

    def hold_out(self, evaluation: "Pipeline") -> None:
        """Treat take() and skip() as a split if the evaluation takes other positions of equally many shuffled rows."""
        theirs = list(evaluation._builder.list_windows(evaluation._root))
        for window in self._builder.list_windows(self._root):
            related = [other for other in theirs if other.total == window.total]
            if related and not any(map(window.overlaps, related)):
                self._builder.held_out.add(id(window.operation))
                self._builder.notes.append(Reason.of("note_held_out", rows=window.total))

    def follow_split(self) -> None:
        """Split as MindSpore does, because the evaluation may hold a part that `build` has copied into arrays."""
        self._builder.follow_split(self._root)

    def list_notes(self) -> list[Reason]:
        """Return what was decided about the pipeline. Raise ProgramError if it is unsupported."""
        len(self)  # builds the tree of nodes, which adds the notes
        own = self._batches[0].batch_size if self.forms_batches and self._batcher else self.batch_size
        sizes = [] if own == self.batch_size else [Reason.of("note_batch_size", own=own, size=self.batch_size)]
        return [*self._builder.notes, *sizes]

    @property
    def is_order_overridden(self) -> bool:
        """Whether the job shuffles rows that the pipeline yields in a fixed order, and no other note says so."""
        is_noted = Code.NOTE_SAMPLER_ORDER in map(kind_of, self.list_notes())
        return self._shuffle and not is_noted and not has_random_order(self.original)

    @property
    def is_drawn_per_epoch(self) -> bool:
        """Whether a position may hold another row in each epoch."""
        return len(self) > 0 and self._builder.is_drawn_per_epoch

    @property
    def selects_rows(self) -> bool:
        """Whether its operations, apart from the sources' samplers, drop or pair anything."""
        return (
            len(self) != self._builder.count(self._root)
            or Code.NOTE_PAIRED_OPERATORS in map(kind_of, self.list_notes())
            or depends_on_order(self._root)
        )

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> Any:
        return self.select_epoch(0)[index]

    def select_epoch(self, epoch: int) -> Epoch:
        """Return the samples of an epoch."""
        return Epoch(self._rows, epoch, self.orders, self.forms_batches)

    def name_rows(self, ids: Sequence[int], epoch: int) -> list[str]:
        """Name samples by their row in the source, or as `source:row` if there are several. A zip joins these by +."""
        sources = self.list_sources()

        def name_row(source: Source, row: int) -> str:
            return f"{sources.index(source)}:{row}" if len(sources) > 1 else str(row)

        return ["+".join(name_row(*place) for place in self._rows.locate(index, epoch)) for index in ids]

    def list_sources(self) -> list[Source]:
        """Return the sources from which the rows are read."""
        return list(self._builder.sources.values())


def split_at_batch(dataset: Any) -> tuple[Any, list[Any]]:
    """Return the pipeline's rows before its final batch operation, and the operations from there on, if it has one."""
    above = [dataset]
    while isinstance(above[0], AFTER_BATCH):
        above.insert(0, above[0].children[0])
    return (above[0].children[0], above) if isinstance(above[0], BATCHES) else (dataset, [])


def _changes_batches(batches: Sequence[Any]) -> bool:
    kinds = (*COLUMN_OPERATIONS, operations.PaddedBatchDataset)
    return any(isinstance(each, kinds) or getattr(each, "per_batch_map", None) is not None for each in batches)
