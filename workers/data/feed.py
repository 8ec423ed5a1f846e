"""The data loader: reads, transforms and collates samples into micro-batches.

Each batch carries the ids that were actually read, from which the sample ledger is computed.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.collate import (
    NUMBERS,
    KeywordProgram,
    Keywords,
    match_columns,
    read_signature,
    stack,
    transpose,
)
from workers.data.column_order import Order, check_orders
from workers.data.dataset import Columns, as_indexable, is_pipeline, list_fields
from workers.data.labels import select_labels
from workers.data.mixture import Combined, Mixture, is_token_dataset, naming_source
from workers.data.seeding import GENERATOR_MONITOR, seed_operators, seed_sample
from workers.numerics.flat_buffer import aligned_empty
from workers.numerics.sampling import Ids
from workers.numerics.state import Array
from workers.program import Program

UNSEEDED = Reason.of("refused_reread")


@dataclass(frozen=True, slots=True)
class LoadedBatch:
    """A batch, and the ids of the samples in it, in order."""

    ids: Ids
    arrays: tuple[Array, ...]


def to_aligned(array: Array) -> Array:
    """Return the array contiguous and 64-byte aligned, since kernel results can depend on alignment."""
    plain = np.asarray(array, order="C")
    if plain.ctypes.data % 64 == 0:
        return plain
    copy = aligned_empty(plain.shape, plain.dtype)
    np.copyto(copy, plain)
    return copy


def _take_rows(column: Array, ids: Ids) -> Array:
    """Return the column's rows with these ids, copied once, into an aligned array."""
    # With "clip" numpy writes into `out` without a buffer. The sampler's ids are never out of range.
    return column.take(ids, axis=0, out=aligned_empty((len(ids), *column.shape[1:]), column.dtype), mode="clip")


class Feed:
    """Reads batches out of a dataset of any kind."""

    def __init__(self, dataset: Any, program: Program, seed: int, training: bool = True) -> None:
        self.dataset = as_indexable(dataset)
        self._transform = program.transform if training else None
        own_collate = None if training or program.evaluate is None else program.evaluate.collate
        self.forms_batches = is_pipeline(self.dataset) and self.dataset.forms_batches
        """Whether the pipeline's own operations make the batches."""
        self._collate = own_collate or (None if self.forms_batches and not training else program.collate)
        self.has_collate = self._collate is not None or self.forms_batches
        self._signature = read_signature(program.network, has_label=program.loss is not None)
        has_sums = not training and program.evaluate is not None and program.evaluate.sums is not None
        self._order_signature = replace(self._signature, has_label=True) if has_sums else self._signature
        self._program = program
        self._is_training = training
        sources = self.dataset.sources.values() if isinstance(self.dataset, Combined) else [self.dataset]
        self._ordered_sources = [each for each in sources if is_pipeline(each) or isinstance(each, Columns)]
        has_batch_operations = any(is_pipeline(each) and each.forms_batches for each in sources)
        if has_batch_operations and not (self.forms_batches and self.keeps_order):
            raise ProgramError(Reason.of("refused_batch_operations"))
        self.keywords: Keywords = ()
        """Those of the last batch."""
        self.orders: tuple[Order, ...] = ()
        """The names of the last batch's columns, if they have names but are passed by position."""
        self.column_notes: list[Reason] | None = None
        """How named columns were matched to the network's arguments. None until a batch has been read."""
        self._names: Sequence[str] = ()
        self._column_count = 0
        self._seed = seed
        self._first: tuple[Ids, int, tuple[Array, ...]] | None = None
        self.length = len(self.dataset)
        if self.length == 0:
            raise ProgramError(Reason.of("refused_empty"))

    @cached_property
    def is_plain(self) -> bool:
        """Whether a batch is a copy of array rows, which runs no user code and seeds no RNG."""
        return self.keeps_order and isinstance(self.dataset, Columns) and self.dataset.is_plain

    @property
    def keeps_order(self) -> bool:
        """Whether the columns reach the network in the dataset's order, because no user code rearranges them."""
        return not (self._transform or self._collate)

    @cached_property
    def can_prefetch(self) -> bool:
        """Whether the dataset reads announced samples in background threads."""
        return self.dataset.can_prefetch if isinstance(self.dataset, Combined) else is_token_dataset(self.dataset)

    def announce(self, ids: Iterable[int]) -> None:
        """Let the dataset begin to read samples that will be fetched soon, in this order. It returns at once."""
        if self.can_prefetch:
            self.dataset.prefetch([*map(int, ids)])

    def fetch(self, ids: Ids, epoch: int) -> LoadedBatch:
        """Return the batch of `ids`. All random numbers in it depend on (seed, epoch, index) alone."""
        if self.is_plain:
            return LoadedBatch(
                ids, tuple(_take_rows(column, ids) for column in self._order_columns(self.dataset.batch()))
            )
        if self._first is None and isinstance(self.dataset, Mixture):
            self._check_sources(self.dataset, len(ids))
        before = GENERATOR_MONITOR.states(self)
        fed = self.read(ids, epoch)
        if GENERATOR_MONITOR.needs_recheck(before):
            with GENERATOR_MONITOR.aside():
                again = self.read(ids, epoch)
            if not are_equal(fed.arrays, again.arrays):
                raise ProgramError(UNSEEDED)
        if self._first is None:
            self._first = fed.ids, epoch, tuple(array.copy() for array in fed.arrays)
        return fed

    def find_labels(self) -> tuple[int, list[Reason]]:
        """Return which of the last batch's columns has the labels, and notes. A separate loss's are last."""
        if self._signature.has_label:
            return self._column_count - 1, []
        parameters = () if self.keywords else self._signature.positional
        return select_labels(self._column_count, (self._names, parameters))

    def announce_first_batch(self) -> None:
        """Prepare `verify_first_batch`, so that it does not wait for remote samples."""
        if self._first is not None:
            self.announce(self._first[0])

    def verify_first_batch(self) -> None:
        """Read the first batch again; ProgramError if it changed. Two reads in a row would not show a slow drift."""
        if self._first is None:
            return
        ids, epoch, arrays = self._first
        with GENERATOR_MONITOR.aside():
            again = self.read(ids, epoch)
        if not are_equal(arrays, again.arrays):
            raise ProgramError(Reason.of("heard_samples_changed"))

    def sample(self, index: int) -> Any:
        """Return one item for the digest of the data. Jobs of all releases store it, so its form must not change."""
        if isinstance(self.dataset, Columns) and isinstance(self.dataset.values[0], np.ndarray):
            return tuple(value[index] for value in self.dataset.values)
        return self.dataset[index]

    def read(self, ids: Ids, epoch: int) -> LoadedBatch:
        """Return the batch of `ids`, without the checks of `fetch`."""
        indices = ids.tolist()
        if self.forms_batches:
            arrays = self._run_pipeline(ids, epoch)
        else:
            arrays = self._form_batch(self.read_items(ids, epoch), epoch, indices[0])
        if arrays and arrays[0].shape[:1] in ((), (0,)):
            raise ProgramError(Reason.of("refused_first_column", shape=str(arrays[0].shape)))
        return LoadedBatch(np.array(indices, np.int64), arrays)

    def _run_pipeline(self, ids: Ids, epoch: int) -> tuple[Array, ...]:
        samples = self.dataset.select_epoch(epoch)
        samples.read_ahead(ids)
        rows = []
        seed_row = seed_operators if self.dataset.has_native_rows else seed_sample
        for index in ids.tolist():
            seed_row(self._seed, epoch, index)
            rows.append(samples.rows.row(index, epoch))
        seed_sample(self._seed, epoch, int(ids[0]), len(ids))
        arrays = [*map(np.asarray, self._order_columns(self.dataset.form_batch(rows, int(ids[0]), epoch, self._seed)))]
        for place, array in enumerate(arrays):
            if array.dtype.kind not in NUMBERS:
                raise ProgramError(Reason.of("refused_part_kind", place=place, kind=array.dtype.name))
        return tuple(map(to_aligned, arrays))

    def _form_batch(self, items: list[Any], epoch: int, first: int) -> tuple[Array, ...]:
        count = len(items)
        if self._collate is None:
            batch = stack(self._order_columns(transpose(items), items[0]))
        else:
            sample = items[0]
            seed_sample(self._seed, epoch, first, count)
            batch = self._order_columns(self._collate(items), sample)
        arrays = tuple(to_aligned(np.asarray(array)) for array in batch)
        _refuse_lost_samples(arrays, count)
        return arrays

    def _check_sources(self, mixture: Mixture, size: int) -> None:
        """Raise ProgramError unless all sources give the same kind of batch: a rare one may first occur after days."""
        forms: dict[str, str] = {}
        with GENERATOR_MONITOR.aside():
            for name, source in mixture.announce_examples().items():
                with naming_source(name):
                    forms.setdefault(self._describe_batch(source, size), name)
        if len(forms) > 1:
            (one, first), (other, second), *_ = forms.items()
            raise ProgramError(Reason.of("mixture_sources_differ", first=first, one=one, second=second, other=other))

    def _describe_batch(self, source: Any, size: int) -> str:
        """Return the columns that a source gives. `collate` may pad each batch to other lengths."""
        is_collated = self._collate is not None
        item = self._read_item(source, 0, 0)
        count = size if is_collated else 1
        try:  # copies save reads
            arrays = self._form_batch([copy_sample(item) for _ in range(count)], 0, 0)
        except Exception:  # noqa: BLE001 - `collate` may need distinct samples; its own errors recur
            arrays = self._form_batch([self._read_item(source, at % len(source), 0) for at in range(count)], 0, 0)
        shapes = [["?"] * (array.ndim - 1) if is_collated else map(str, array.shape[1:]) for array in arrays]
        columns = ", ".join(f"{array.dtype}[{', '.join(shape)}]" for array, shape in zip(arrays, shapes, strict=True))
        has_names = isinstance(item, Mapping) and not is_collated
        return f"{{{', '.join(map(str, item))}}} = ({columns})" if has_names else f"({columns})"

    def read_items(self, ids: Ids, epoch: int) -> list[Any]:
        """Return samples as `collate` receives them."""
        samples = self.dataset.select_epoch(epoch) if is_pipeline(self.dataset) else self.dataset
        if hasattr(samples, "read_ahead"):
            samples.read_ahead(ids)
        else:
            self.announce(ids)
        return [self._read_item(samples, index, epoch) for index in ids.tolist()]

    def name_rows(self, ids: Sequence[int], epoch: int) -> list[str]:
        """Return the indices under which the user finds these samples: for a pipeline, the rows of its sources."""
        return self.dataset.name_rows(ids, epoch) if is_pipeline(self.dataset) else [*map(str, ids)]

    def _read_item(self, samples: Any, index: int, epoch: int) -> Any:
        seed_sample(self._seed, epoch, index)
        item = samples[index]
        if self._transform or self._collate:
            item = copy_sample(item)
        if self._transform is None:
            return item
        key = np.array([self._seed ^ (epoch << 32), index], dtype=np.uint64)
        return self._transform(item, np.random.Generator(np.random.Philox(key=key)))

    def _order_columns(self, batch: Any, sample: Any = None) -> tuple[Any, ...]:
        """Return a batch's columns in the network's argument order. `sample` is one that it was collated from."""
        if isinstance(batch, Mapping):
            match = match_columns(batch, self._signature, is_training=self._is_training)
            self.column_notes = match.notes
            self._column_count = len(match.names)
            self._names = [*map(str, match.names)]
            self._set_keywords(match.keywords)
            return tuple(batch[name] for name in match.names)
        columns = tuple(batch) if isinstance(batch, tuple | list) else (batch,)
        orders, is_final = self._find_orders(batch, sample)
        self.orders = tuple(order for order in orders if len(order) == len(columns))
        self.column_notes = [*check_orders(self.orders, self._order_signature, is_final=is_final)] if orders else []
        self._column_count = len(columns)
        self._names = self.orders[0] if is_final and self.orders else ()
        self._set_keywords(())
        return columns

    def _find_orders(self, batch: Any, sample: Any) -> tuple[Sequence[Order], bool]:
        """Return the names that a batch's columns last had, and whether no user code has handled them since."""
        if orders := list_fields(batch):
            return orders, True
        if orders := list_fields(sample):
            return orders, self._collate is None
        return [order for source in self._ordered_sources for order in source.orders], self.keeps_order

    def _set_keywords(self, keywords: Keywords) -> None:
        """Raise ProgramError if a batch needs other keywords than the first, with which the network is called."""
        self.keywords = keywords
        program = self._program
        if isinstance(program, KeywordProgram) and keywords != (first := program.read_keywords(self._is_training)):
            found, wanted = (", ".join(filter(None, each)) or "-" for each in (keywords, first))
            raise ProgramError(Reason.of("refused_varying_columns", found=found, wanted=wanted))


def _refuse_lost_samples(arrays: Sequence[Array], count: int) -> None:
    """Raise ProgramError if all columns lack the same number of rows, unless they are time-major sequences."""
    lengths = {array.shape[:1] for array in arrays}
    if len(lengths) == 1 and () < min(lengths) < (count,) and any(array.shape[1:2] != (count,) for array in arrays):
        raise ProgramError(Reason.of("refused_collated", found=len(arrays[0]), wanted=count))


def copy_sample(item: Any) -> Any:
    """Return an item with copies of its arrays, since a program may write into them: the dataset must not change."""
    match item:
        case np.ndarray():
            return item.copy()
        case tuple() if type(item) is tuple:
            return tuple(map(copy_sample, item))
        case list():
            return list(map(copy_sample, item))
        case dict():
            return {name: copy_sample(part) for name, part in item.items()}
        case _:
            return item


def are_equal(one: tuple[Array, ...], two: tuple[Array, ...]) -> bool:
    """Return whether two batches are bitwise identical."""
    return all(a.shape == b.shape and a.tobytes() == b.tobytes() for a, b in zip(one, two, strict=True))
