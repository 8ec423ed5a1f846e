"""The script's own dataset iterator in the job's order of samples, and the comparison of its batches with the job's.

A pipeline with a fixed order runs as it is. Otherwise, a sampler with the job's rows replaces whatever selects them.

MindSpore seeds an operator once, and the job seeds each sample, so random columns cannot be reproduced. They are found
from the operators and from the use of the global generators. Two plain readings would miss a rare augmentation.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import count, islice
from typing import Any

import mindspore.dataset as ds
import numpy as np
from mindspore.dataset.engine import datasets as nodes

from workers.common.messages.reason import NOTHING, Reason, abridge
from workers.conformance.generators import digest_global_generators
from workers.conformance.recordings import ScriptRecording, WorkerBatch
from workers.conformance.reference.pipelines import BATCHES, COLUMN_OPERATIONS, has_builtin_operators, is_random, walk
from workers.conformance.samples import unpack_columns
from workers.numerics.state import Array

SELECTIONS = nodes.ShuffleDataset, nodes.TakeDataset, nodes.SkipDataset, nodes.RepeatDataset
TOLERANCE = 1e-4
BUILTIN_TOLERANCE = 2e-2
"""Relative to a column's norm. MindSpore's own operators round differently on single samples, also to whole pixels."""


class ScriptData:
    """Reads the batches of worker 0. `batches` are the job's, by recorded step."""

    def __init__(self, dataset: Any, recording: ScriptRecording, batches: Sequence[WorkerBatch]) -> None:
        self._batches = batches
        self._pass_steps = recording.pass_steps
        self._is_reordered = not _has_fixed_order(dataset)
        self._iterator: Iterator[Any] | None = None
        self._pipeline = None
        self.compared = 0
        self.omission = NOTHING
        """Why some batches or columns were not compared."""
        if recording.first_step > 0:
            self.omission = Reason.of("conformance_script_late", step=recording.first_step + 1)
        elif not self._is_reordered:
            self._pipeline = _copy_tree(dataset)
        elif _can_reorder(dataset) and _fits_source(dataset, rows := _list_rows(batches[: self._pass_steps])):
            self._pipeline = _reorder(_copy_tree(dataset), rows)
        else:
            self.omission = Reason.of("conformance_script_order")

    def start(self, create_iterator: Callable[[Any], Any]) -> None:
        """Start the pipeline, if it can be compared."""
        if self._pipeline is not None:
            helper = create_iterator(self._pipeline)
            self._iterator = (batch for _ in count() for batch in helper)

    def abandon(self, why: Reason) -> None:
        """Compare no further batch."""
        self._iterator = None
        self.omission = why

    def compare_next(self, number: int) -> Reason | None:
        """Read the batch of a recorded step, and return its difference from the job's, if any."""
        batch = self._batches[number]
        if self._iterator is None:
            return None
        if self._is_reordered and batch.rows != self._batches[number % self._pass_steps].rows:
            self._iterator = None  # the sampler has one order, and a large dataset has only one pass here either
            return None
        plain = [np.asarray(column.asnumpy()) for column in next(self._iterator)]
        job = unpack_columns(batch.columns)
        self.compared += 1
        tolerance = BUILTIN_TOLERANCE if has_builtin_operators(self._pipeline) else TOLERANCE
        if len(job) != len(plain):
            return Reason.of("conformance_script_columns", job=len(job), plain=len(plain))
        for place, (own, other) in enumerate(zip(job, plain, strict=True)):
            distance = _measure_distance(own, other)
            if not distance <= tolerance and place not in self._random_columns:
                return Reason.of("conformance_script_column", column=place + 1, distance=f"{100 * distance:.4g}")
        return None

    @cached_property
    def _random_columns(self) -> set[int]:
        """Found only after a difference, because a further iterator may advance the state of a source."""
        pipeline: Any = self._pipeline
        before = digest_global_generators()
        batches = list(islice(pipeline.create_dict_iterator(num_epochs=1, output_numpy=True), self.compared))
        names = list(batches[0])
        random = set(names) if digest_global_generators() != before else _list_random_columns(pipeline)
        if found := [name for name in names if name in random or "*" in random]:
            self.omission = Reason.of("conformance_script_random", names=abridge(found))
        if len(found) == len(names):
            self._iterator = None
        return {names.index(name) for name in found}


def _measure_distance(job: Array, plain: Array) -> float:
    """Return the distance relative to the norm. Integers other than pixels are labels or ids, and must be equal."""
    if job.shape != plain.shape:
        return np.inf
    if job.dtype.kind != "f" and job.dtype != np.uint8:
        return 0.0 if np.array_equal(job, plain) else max(1.0, _divide_norms(job, plain))
    return _divide_norms(job, plain)


def _divide_norms(job: Array, plain: Array) -> float:
    own, other = (np.nan_to_num(each.astype(np.float64), posinf=0, neginf=0) for each in (job, plain))
    return float(np.linalg.norm(own - other) / (np.linalg.norm(other) or 1))


def _list_random_columns(node: Any) -> set[str]:
    """Return the columns that MindSpore's own random operators affect, or "*" for all."""
    found = {name for child in node.children for name in _list_random_columns(child)}
    if isinstance(node, nodes.RenameDataset):
        pairs = zip(node.input_column_names, node.output_column_names, strict=True)
        return found | {new for old, new in pairs if old in found}
    if not (isinstance(node, nodes.MapDataset) or getattr(node, "per_batch_map", None)):
        return found
    inputs = node.input_columns
    has_random_input = bool(found.intersection(inputs) if inputs else found)
    if has_random_input or is_random(getattr(node, "operations", ())):
        return found.union(node.output_columns or inputs or "*")
    return found


def _has_index(source: Any) -> bool:
    is_generated = isinstance(source, ds.GeneratorDataset) and not hasattr(source.source, "__getitem__")
    return isinstance(source, nodes.MappableDataset) and not is_generated


def _has_fixed_order(dataset: Any) -> bool:
    """Return whether the job promises MindSpore's order. It does not for shards and for several files."""
    for node in walk(dataset):
        is_generated = isinstance(node, ds.GeneratorDataset) and not _has_index(node)
        samplers = [] if is_generated else [x for x in vars(node).values() if isinstance(x, ds.samplers.BuiltinSampler)]
        if any(type(each) is not ds.SequentialSampler or each.get_child() for each in samplers):
            return False
        if isinstance(node, nodes.ShuffleDataset | ds.MindDataset):
            return False
        is_sequential = not node.children and not isinstance(node, nodes.MappableDataset)
        if is_sequential and (node.is_shuffled() or node.is_sharded() or len(getattr(node, "dataset_files", ())) != 1):
            return False
    return True


def _can_reorder(dataset: Any) -> bool:
    """Return whether this is a chain of operations on one source with an index, with at most one batch()."""
    *operations, source = walk(dataset)
    is_chain = all(isinstance(node, (*SELECTIONS, *COLUMN_OPERATIONS, *BATCHES)) for node in operations)
    return is_chain and _has_index(source) and sum(isinstance(node, BATCHES) for node in operations) <= 1


def _list_rows(batches: Sequence[WorkerBatch]) -> list[int]:
    return [int(row) for batch in batches for name in batch.rows for row in name.split("+")]


def _fits_source(dataset: Any, rows: Sequence[int]) -> bool:
    """A sampler yields at most as many rows as its source has, and only a Python source can claim more."""
    return isinstance([*walk(dataset)][-1], ds.GeneratorDataset) or len(rows) <= max(rows) + 1


def _reorder(dataset: Any, rows: list[int]) -> Any:
    """Make a chain read `rows` in each pass. A repeat() stays only if nothing but the final batches are repeated."""
    *operations, below = walk(dataset)
    below.sampler = ds.SubsetSampler(rows)
    if isinstance(below, ds.GeneratorDataset):
        below.source_len = max(below.source_len, len(rows))
    ends_pass = (nodes.TakeDataset, nodes.SkipDataset, *BATCHES)
    last = next((place for place, node in enumerate(operations) if isinstance(node, ends_pass)), len(operations))
    for place, node in reversed([*enumerate(operations)]):
        if not isinstance(node, SELECTIONS) or (isinstance(node, nodes.RepeatDataset) and place < last):
            node.children = [below]
            below = node
    return below


def _copy_tree(dataset: Any) -> Any:
    """Return a pipeline with copies of all operations, each on one thread of this process."""
    own = copy.copy(dataset)
    own.children = [*map(_copy_tree, dataset.children)]
    own.parent = []
    own.dataset_size = None
    own.python_multiprocessing = False
    if getattr(own, "num_parallel_workers", None):
        own.num_parallel_workers = 1
    return own
