"""Converts a mindspore.dataset pipeline to a tree of nodes with random access.

A shuffle is skipped if nothing depends on its order, because the job's sampler shuffles each epoch. Otherwise MindSpore
runs it on indices (draws.py). Whatever is below a `split()` is drawn once, so that the parts stay disjoint.
"""

from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any

import mindspore.dataset as ds
import numpy as np
from mindspore.dataset.engine import datasets as operations

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.data import samplers
from workers.data.batching import BATCHES, BatchNode, count_batches
from workers.data.chains import can_chain, chain_operators
from workers.data.conversion import converts_values, list_input_steps, list_steps
from workers.data.draws import derive_seed, digest_sampler, run_sampler, run_shuffle
from workers.data.generated import name_code
from workers.data.nodes import (
    ColumnNode,
    ConcatNode,
    DrawNode,
    MapNode,
    RenameNode,
    RepeatNode,
    Rows,
    SourceNode,
    SubsetNode,
    ZipNode,
)
from workers.data.order import map_permutation
from workers.data.pairing import Operators, pair_operators
from workers.data.samplers import Draw, SamplerChain
from workers.data.seeding import preserving_generators, seed_sample
from workers.data.sources import Source, open_source
from workers.numerics.sampling import Ids

REFUSED = {
    "FilterDataset": Reason.of("refused_filter"),
    "BucketBatchByLengthDataset": Reason.of("refused_buckets"),
    "SyncWaitDataset": Reason.of("refused_sync"),
}
COLUMN_OPERATIONS = (operations.MapDataset, operations.RenameDataset, operations.ProjectDataset)
RANGE_OPERATIONS = (operations.TakeDataset, operations.SkipDataset)
SUPPORTED = (
    *COLUMN_OPERATIONS,
    *RANGE_OPERATIONS,
    *BATCHES,
    operations.ShuffleDataset,
    operations.RepeatDataset,
    operations.ConcatDataset,
    operations.ZipDataset,
)
ORDER_OPTIONS = "count", "buffer_size", "reshuffle_each_epoch", "batch_size"
PARTIAL_SHUFFLES = {1: "FILES", 3: "INFILE", 4: "PARTIAL"}
"""The values of a sequential source's `shuffle_flag` that do not shuffle all rows."""


class Order(Enum):
    """The order in which a node must provide its rows."""

    ANY = auto()
    """Nothing depends on it. It is the order of 0.3.0, on which the weights depend."""
    EXACT = auto()
    """MindSpore's order."""
    FIXED = auto()
    """One permutation stands for all shuffles. Releases up to 0.3.0 used it, so it keeps their splits."""


class Scope(Enum):
    """How often a node's random choices are made."""

    EPOCH = auto()
    EVALUATION = auto()
    """Once, so that evaluations are comparable."""
    SPLIT = auto()
    """Once, and without replacement, so that parts are disjoint."""


@dataclass(frozen=True, slots=True)
class Need:
    """What the operations above a node require of it."""

    order: Order
    scope: Scope
    repeats: int = 1
    """How often they read it in one of MindSpore's epochs."""


@dataclass(frozen=True, slots=True)
class Window:
    """The positions that consecutive take() and skip() operations select from `total` shuffled rows."""

    operation: Any
    total: int
    positions: range

    def overlaps(self, other: "Window") -> bool:
        """Return whether both have a position in common."""
        return max(self.positions.start, other.positions.start) < min(self.positions.stop, other.positions.stop)


class TreeBuilder:
    """Builds the nodes of one pipeline. `shuffle` is the job's field, and `seed` the program's dataset seed."""

    def __init__(self, root: Any, seed: int, shuffle: bool, opener: Callable[[Any], Source] = open_source) -> None:
        self._seed = seed
        self._shuffle = shuffle
        self._permutes = shuffle
        """Whether a fixed draw uses the order FIXED instead of MindSpore's."""
        self.sources = {id(each): opener(each) for each in list(walk(root)) if not each.children}
        self._operators: Operators = {}
        self.notes: list[Reason] = []
        self.held_out: set[int] = set()
        """The ids of the take() and skip() operations that act as a split."""
        self.is_drawn_per_epoch = False
        self._chains: dict[Hashable, SamplerChain] = {}
        self._converts = True
        self._choose_conversion(root)
        self._operators, notes = pair_operators(root, self._read_first_row)
        self.notes += notes
        self.notes += [
            Reason.of("note_dataset_callback", name=name_code(each)) for each in list_dataset_callbacks(root)
        ]

    def _choose_conversion(self, root: Any) -> None:
        """Pass objects between map() calls unconverted, as releases up to 0.4.0 did, if only that can read a row."""
        calls = [each for each in walk(root) if isinstance(each, operations.MapDataset)]
        if not any(converts_values(call) for call in calls[:-1]) or self._can_read(root):
            return
        self._converts = False
        if self._can_read(root):
            self.notes.append(Reason.of("note_unconverted_values"))
        else:
            self._converts = True

    def _can_read(self, dataset: Any) -> bool:
        try:
            with preserving_generators():
                seed_sample(0)
                self._read_first_row(dataset, {})
        except MemoryError:  # the choice must not depend on free memory
            raise
        except Exception:  # noqa: BLE001 - the job reports the error when it reads the row
            return False
        return True

    def _read_first_row(self, dataset: Any, operators: Operators) -> None:
        self._operators = operators
        rows = self.build(dataset, Need(Order.ANY, Scope.EVALUATION))
        if not len(rows):
            raise ProgramError(Reason.of("refused_empty"))
        rows.row(0, 0)

    def follow_split(self, root: Any) -> None:
        """Give the parts of a `split()` MindSpore's own members, since `build` may have read another part."""
        if any(map(_is_split_shuffle, walk(root))):
            self._permutes = False

    def build(self, dataset: Any, need: Need) -> Rows:  # noqa: PLR0911 - one for each operation
        """Return the rows of an operation. Raise ProgramError if it is unsupported."""
        match dataset:
            case operations.MapDataset() | operations.RenameDataset() | operations.ProjectDataset():
                return self.build_columns(dataset, self._build_input(dataset, need))
            case operations.BatchDataset() | operations.PaddedBatchDataset():
                return BatchNode(self._build_input(dataset, need), dataset, need.repeats)
            case operations.RepeatDataset():
                trees = dataset.count if has_random_order(dataset) else 1
                need = replace(need, repeats=need.repeats * dataset.count)
                return RepeatNode([self._build_input(dataset, need) for _ in range(trees)] * (dataset.count // trees))
            case operations.TakeDataset() | operations.SkipDataset():
                return self._build_range(dataset, need)
            case operations.ShuffleDataset():
                return self._build_shuffle(dataset, need)
            case operations.ConcatDataset():
                return self._build_concat(dataset, need)
            case operations.ZipDataset():
                return self._build_zip(dataset, need)
        return self._build_source(dataset, need)

    def build_columns(self, dataset: Any, below: Rows) -> ColumnNode:
        """Return the node of a map(), rename() or project()."""
        if isinstance(dataset, operations.RenameDataset):
            return RenameNode(below, dict(zip(dataset.input_column_names, dataset.output_column_names, strict=True)))
        if isinstance(dataset, operations.ProjectDataset):
            return RenameNode(below, {name: name for name in dataset.columns}, True)
        replaced = self._operators.get(id(dataset))
        steps = list_steps(dataset, replaced) if self._converts else replaced or dataset.operations
        steps = [*list_input_steps(dataset), *chain_operators(steps)]
        return MapNode(below, steps, dataset.input_columns, dataset.output_columns)

    def _build_input(self, dataset: Any, need: Need) -> Rows:
        return self.build(dataset.children[0], need)

    def count(self, dataset: Any) -> int:
        """Return the number of rows of an operation. `get_dataset_size` ignores `class_indexing`."""
        counts = [self.count(child) for child in dataset.children]
        match dataset:
            case operations.TakeDataset() | operations.SkipDataset():
                return len(_select_positions(dataset, range(counts[0])))
            case operations.RepeatDataset():
                return counts[0] * int(dataset.count)
            case operations.ZipDataset():
                return min(counts)
            case operations.BatchDataset() | operations.PaddedBatchDataset():
                return count_batches(dataset, counts[0])
        if counts:
            return sum(counts)
        chain = _drop_last_permutations(samplers.list_samplers(dataset))
        return len(self._run_chain(dataset, len(chain)).first if chain else self.sources[id(dataset)])

    def list_windows(self, dataset: Any) -> Iterator[Window]:
        """Yield the windows on rows that are shuffled in each epoch."""
        ranges = []
        while isinstance(dataset, COLUMN_OPERATIONS + RANGE_OPERATIONS):
            if isinstance(dataset, RANGE_OPERATIONS):
                ranges.append(dataset)
            dataset = dataset.children[0]
        if ranges and has_random_order(dataset) and not _is_split_shuffle(dataset):
            total = self.count(dataset)
            positions = range(total)
            for operation in reversed(ranges):
                positions = _select_positions(operation, positions)
            yield Window(ranges[0], total, positions)
        for child in dataset.children:
            yield from self.list_windows(child)

    def _build_permuted(self, dataset: Any, need: Need) -> Rows:
        """Return an operation's rows in the order FIXED."""
        return _permute(self.build(dataset, replace(need, order=Order.ANY)))

    def _build_range(self, dataset: Any, need: Need) -> Rows:
        child = dataset.children[0]
        is_part = _is_split_part(dataset)
        if is_part and need.order is Order.FIXED:
            return self._build_permuted(dataset, need)
        if id(dataset) in self.held_out:
            need = replace(need, scope=Scope.SPLIT)
        total = self.count(child)
        positions = _select_positions(dataset, range(total))
        if len(positions) == total and need.order is Order.ANY:
            return self._build_permuted(child, need) if child.is_shuffled() else self.build(child, need)
        rows = SubsetNode(self.build(child, replace(need, order=self._choose_order(child, need))), positions)
        return self._reshuffle_part(rows, need) if is_part and has_random_order(child) else rows

    def _choose_order(self, dataset: Any, need: Need) -> Order:
        """Return the order in which an operation's rows are taken or skipped."""
        is_drawn_once = need.scope is not Scope.EPOCH or not has_random_order(dataset)
        is_permuted = need.order is Order.FIXED or (is_drawn_once and self._permutes)
        return Order.FIXED if is_permuted else Order.EXACT

    def _build_shuffle(self, dataset: Any, need: Need) -> Rows:
        child = dataset.children[0]
        if _is_split_shuffle(dataset):
            is_permuted = self._permutes and need.order is not Order.ANY
            need = Need(Order.FIXED if is_permuted else need.order, Scope.SPLIT, need.repeats)
        if need.order is Order.ANY:
            return self.build(child, need)
        if need.order is Order.FIXED:
            return self._build_permuted(child, need)
        return self._run_shuffle(self.build(child, need), dataset.buffer_size, need)

    def _run_shuffle(self, rows: Rows, buffer_size: int, need: Need) -> Rows:
        length = len(rows)
        if length < 2:
            return rows
        return self._draw(
            rows, length, lambda epoch: run_shuffle(buffer_size, length, derive_seed(self._seed, epoch)), need
        )

    def _draw(self, rows: Rows, length: int, draw: Draw, need: Need) -> Rows:
        if need.scope is not Scope.EPOCH:
            return SubsetNode(rows, draw(0))
        self.is_drawn_per_epoch = True
        return DrawNode(rows, length, draw)

    def _reshuffle_part(self, rows: Rows, need: Need) -> Rows:
        """Return a part of shuffled data. Its rows are fixed, but their order differs between epochs."""
        if need.order is not Order.EXACT or need.scope is not Scope.EPOCH:
            return rows
        return self._draw(rows, len(rows), partial(_shuffle_later_epochs, len(rows), self._seed), need)

    def _build_concat(self, dataset: Any, need: Need) -> Rows:
        if _is_shuffled_concat(dataset) and need.order is Order.EXACT:
            raise ProgramError(Reason.of("refused_order", what="concat().use_sampler()"))
        if _is_shuffled_concat(dataset) and need.order is Order.FIXED:
            return self._build_permuted(dataset, need)
        return ConcatNode([self.build(child, need) for child in dataset.children])

    def _build_zip(self, dataset: Any, need: Need) -> Rows:
        # MindSpore gives all operations the same seed, so inputs with the same structure stay aligned.
        is_aligned = len({self._describe_order(child) for child in dataset.children}) == 1
        if is_aligned and has_random_order(dataset):
            self._add_note(Reason.of("note_aligned_zip"))
        if not is_aligned and need.order is Order.ANY:
            need = replace(need, order=Order.EXACT)
        return ZipNode([self.build(child, need) for child in dataset.children])

    def _describe_order(self, dataset: Any) -> Hashable:
        """Return a value that is equal for operations that select and order their rows alike."""
        below = tuple(map(self._describe_order, dataset.children))
        if isinstance(dataset, COLUMN_OPERATIONS):
            return below[0]
        if below:
            options = (getattr(dataset, name, None) for name in ORDER_OPTIONS)
            return type(dataset), *options, _is_shuffled_concat(dataset), below
        chain = samplers.list_samplers(dataset)
        digests = [id(each) if isinstance(each, ds.Sampler) else digest_sampler(each) for each in chain]
        return len(self.sources[id(dataset)]), *(digests or [dataset.is_shuffled()])

    def _build_source(self, dataset: Any, need: Need) -> Rows:
        if need.order is Order.FIXED and dataset.is_shuffled():
            return self._build_permuted(dataset, need)
        rows = SourceNode(self.sources[id(dataset)])
        if isinstance(dataset, operations.MappableDataset):
            return self._apply_samplers(dataset, rows, need)
        if not dataset.is_shuffled():
            return rows
        has_several_files = len(getattr(dataset, "dataset_files", ())) > 1
        if dataset.num_samples and has_several_files and need.scope is Scope.EPOCH:
            raise ProgramError(Reason.of("refused_shuffled_files", source=type(dataset).__name__))
        if need.order is Order.ANY:
            return rows
        if mode := PARTIAL_SHUFFLES.get(dataset.shuffle_flag):
            raise ProgramError(Reason.of("refused_order", what=f"shuffle=Shuffle.{mode}"))
        return self._run_shuffle(rows, max(2, len(rows)), need)

    def _apply_samplers(self, dataset: Any, rows: Rows, need: Need) -> Rows:
        chain = samplers.list_samplers(dataset)
        fixed = samplers.count_split_samplers(chain)
        self._check_split_samplers(chain if need.scope is Scope.SPLIT else chain[:fixed])
        if self._shuffle and need.scope is Scope.EPOCH:
            self._note_shuffled_sampler(chain)
        is_random = any(map(samplers.is_random, chain[fixed:]))
        is_part_of_shuffled = not is_random and any(map(samplers.is_random, chain[:fixed]))
        if need.order is Order.ANY or not (is_random or fixed):
            chain = _drop_last_permutations(chain)
        if not chain:
            return rows
        drawn = self._run_chain(dataset, len(chain))
        varies_by_epoch = drawn.varies and need.scope is Scope.EPOCH
        if need.order is Order.ANY and not varies_by_epoch:
            return SubsetNode(rows, np.sort(drawn.first))
        if is_random:
            return self._draw(rows, len(drawn.first), drawn.draw, need)
        part = SubsetNode(rows, drawn.first)
        return self._reshuffle_part(part, need) if is_part_of_shuffled else part

    def _note_shuffled_sampler(self, chain: list[Any]) -> None:
        """Say that the job shuffles the output of a sampler whose order may be meant to form the batches."""
        for sampler in chain[-1:]:
            if isinstance(sampler, ds.Sampler | ds.PKSampler):
                self._add_note(Reason.of(Code.NOTE_SAMPLER_ORDER, sampler=samplers.name_sampler(sampler)))

    def _run_chain(self, dataset: Any, count: int) -> SamplerChain:
        """Run the first `count` samplers of a source."""
        if (id(dataset), count) not in self._chains:
            chain = samplers.list_samplers(dataset)
            fixed = samplers.count_split_samplers(chain)
            source: Source = self.sources[id(dataset)]
            self._chains[id(dataset), count] = SamplerChain(source, chain[:count], fixed, self._seed)
        return self._chains[id(dataset), count]

    def _check_split_samplers(self, chain: list[Any]) -> None:
        """Refuse the samplers below a split that would make its parts overlap, and note those that select rows."""
        for sampler in filter(samplers.is_random, chain):
            name = samplers.name_sampler(sampler)
            if samplers.may_repeat_rows(sampler):
                raise ProgramError(Reason.of("refused_split_replacement", sampler=name))
            if sampler.num_samples or isinstance(sampler, ds.Sampler):
                self._add_note(Reason.of("note_split_sampler", sampler=name))

    def _add_note(self, note: Reason) -> None:
        if note not in self.notes:
            self.notes.append(note)


def list_dataset_callbacks(dataset: Any) -> list[Any]:
    """Return the `DSCallback`s of a pipeline. They count the rows of one iterator, which no rank runs."""
    own = getattr(dataset, "callbacks", ()) if isinstance(dataset, operations.MapDataset) else ()
    return [*(each for child in dataset.children for each in list_dataset_callbacks(child)), *own]


def depends_on_order(dataset: Any) -> bool:
    """Return whether a pipeline has take(), skip() or zip()."""
    return any(isinstance(each, (*RANGE_OPERATIONS, operations.ZipDataset)) for each in walk(dataset))


def may_run_python(dataset: Any) -> bool:
    """Return whether reading a row may run user code, or an operator that is written in Python."""
    if isinstance(dataset, ds.GeneratorDataset):
        is_sliced = type(dataset) is ds.NumpySlicesDataset
        return not (is_sliced and all(type(column) in (np.ndarray, list) for column in dataset.source.data))
    if isinstance(dataset, operations.MapDataset) and not all(map(can_chain, dataset.operations)):
        return True
    return isinstance(dataset, BATCHES) or any(map(may_run_python, dataset.children))


def walk(dataset: Any) -> Iterator[Any]:
    """Yield a pipeline's operations, inputs first. Raise ProgramError if one prevents random access."""
    name = type(dataset).__name__
    if isinstance(dataset, operations.RepeatDataset) and dataset.count < 0:
        raise ProgramError(Reason.of("refused_pipeline", why=Reason.of("refused_repeat")))
    if dataset.children and not isinstance(dataset, SUPPORTED):
        raise ProgramError(Reason.of("refused_pipeline", why=REFUSED.get(name) or Reason.of("refused_has", name=name)))
    for child in dataset.children:
        yield from walk(child)
    yield dataset


def _select_positions(dataset: Any, positions: range) -> range:
    """Apply take() or skip() to a range."""
    if isinstance(dataset, operations.SkipDataset):
        return positions[dataset.count :]
    return positions[: dataset.count] if dataset.count >= 0 else positions


def _permute(rows: Rows) -> Rows:
    return SubsetNode(rows, map_permutation(len(rows), 0, len(rows)))


def _shuffle_later_epochs(length: int, seed: int, epoch: int) -> Ids:
    return run_sampler(ds.RandomSampler(), length, derive_seed(seed, epoch)) if epoch else np.arange(length)


def _drop_last_permutations(chain: list[Any]) -> list[Any]:
    while chain and samplers.is_permutation(chain[-1]):
        chain = chain[:-1]
    return chain


def _is_split_shuffle(dataset: Any) -> bool:
    return isinstance(dataset, operations.ShuffleDataset) and not dataset.reshuffle_each_epoch


def _is_split_part(dataset: Any) -> bool:
    """Return whether this is a part of a `split()` after other operations: `shuffle().skip().take()`."""
    child = dataset.children[0]
    below = child.children[0] if isinstance(child, operations.SkipDataset) else child
    return isinstance(dataset, operations.TakeDataset) and _is_split_shuffle(below)


def _is_shuffled_concat(dataset: Any) -> bool:
    """Return whether this is a concat() with a RandomSampler, for which MindSpore has no public attribute."""
    is_concat = isinstance(dataset, operations.ConcatDataset)
    return is_concat and any(isinstance(value, ds.RandomSampler) for value in vars(dataset).values())


def has_random_order(dataset: Any) -> bool:
    """Return whether an operation's rows or their order differ between MindSpore's epochs."""
    if isinstance(dataset, operations.MappableDataset):
        return any(map(samplers.is_random, samplers.list_samplers(dataset)))
    if not dataset.children:
        return bool(dataset.is_shuffled())
    is_shuffle = isinstance(dataset, operations.ShuffleDataset) and not _is_split_shuffle(dataset)
    return is_shuffle or _is_shuffled_concat(dataset) or any(map(has_random_order, dataset.children))
