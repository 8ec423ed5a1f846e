"""Random access to the samples of a mindspore.dataset pipeline, by epoch and position.

Each sample is read from the sources and transformed individually. The pipeline's batch operation is skipped, because
the job forms the batches. Operations that prevent random access, such as filter, are refused.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from mindspore.dataset import config
from mindspore.dataset.engine import datasets as operations

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kind_of
from workers.data.nodes import Rows, SubsetNode
from workers.data.sources import Source
from workers.data.structure import Need, Order, Scope, TreeBuilder, depends_on_order, has_random_order
from workers.numerics.sampling import Ids


@dataclass(frozen=True, slots=True)
class Epoch:
    """One epoch of a pipeline. A sample is the tuple of its columns, or the value itself if there is one column."""

    rows: Rows
    number: int
    orders: dict[tuple[str, ...], None]
    """Collects the column names of the rows that are read."""

    def __getitem__(self, index: int) -> Any:
        columns = self.rows.row(index, self.number)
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

    def __init__(self, dataset: Any) -> None:
        """Keep the dataset seed that `build` has left: reading a sample changes it."""
        self.original = dataset
        self._seed = int(config.get_seed())
        self._shuffle = True
        self._scope = Scope.EPOCH
        self.orders: dict[tuple[str, ...], None] = {}
        """The column names of the rows that have been read. They may differ between the inputs of a concat()."""
        self._root, self._batches = _strip_batches(dataset)
        self.drops_remainder = any(getattr(each, "drop_remainder", False) for each in self._batches)

    @cached_property
    def _builder(self) -> TreeBuilder:
        return TreeBuilder(self._root, self._seed, self._shuffle)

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

    def configure(self, *, shuffle: bool, is_evaluation: bool) -> None:
        """Set the job's `shuffle` and the pipeline's purpose, before any sample is read."""
        is_batch_order_random = any(isinstance(each, operations.ShuffleDataset) for each in self._batches)
        if is_batch_order_random and not shuffle and not is_evaluation:
            raise ProgramError(Reason.of("refused_order", what="batch().shuffle()"))
        self._shuffle = shuffle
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
        return self._builder.notes

    @property
    def is_order_overridden(self) -> bool:
        """Whether the job shuffles rows that the pipeline yields in a fixed order, and no other note says so."""
        is_noted = "note_sampler_order" in map(kind_of, self.list_notes())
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
            or "note_paired_operators" in map(kind_of, self.list_notes())
            or depends_on_order(self._root)
        )

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> Any:
        return self.select_epoch(0)[index]

    def select_epoch(self, epoch: int) -> Epoch:
        """Return the samples of an epoch."""
        return Epoch(self._rows, epoch, self.orders)

    def name_rows(self, ids: Sequence[int], epoch: int) -> list[str]:
        """Name samples by their row in the source, or as `source:row` if there are several. A zip joins these by +."""
        sources = list(self._builder.sources.values())

        def name_row(source: Source, row: int) -> str:
            return f"{sources.index(source)}:{row}" if len(sources) > 1 else str(row)

        return ["+".join(name_row(*place) for place in self._rows.locate(index, epoch)) for index in ids]


def _strip_batches(dataset: Any) -> tuple[Any, list[Any]]:
    """Return the pipeline's rows before batch(), and the operations from there on. Refuse those that change batches."""
    above = []
    root = dataset
    batches = []
    while isinstance(dataset, operations.BatchDataset | operations.ShuffleDataset | operations.RepeatDataset):
        above.append(dataset)
        dataset = dataset.children[0]
        if isinstance(above[-1], operations.BatchDataset):
            root = dataset
            batches = above[::-1]
    for operation in batches:
        if getattr(operation, "per_batch_map", None) is not None:
            raise ProgramError(Reason.of("refused_per_batch"))
        if isinstance(operation, operations.RepeatDataset) and operation.count != 1:
            raise ProgramError(Reason.of("refused_pipeline", why=Reason.of("refused_repeat")))
    return root, batches
