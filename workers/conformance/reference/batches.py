"""The user's samples and batches by the documented rules, and their comparison with the job's micro-batches.

The job's seeds are reused, so a dataset with an index must give the job's values exactly.
"""

import copy
import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason
from workers.conformance.generators import digest_global_generators
from workers.conformance.reference.building import is_pipeline
from workers.conformance.reference.pipelines import list_batch_operations, run_batch_operations
from workers.conformance.samples import FedBatch, list_values, unpack_columns
from workers.data.mixture import LONE_SOURCE, Combined, has_prefetch, is_token_dataset
from workers.data.seeding import seed_sample
from workers.numerics.state import Array
from workers.program import Program

SEEDS = 32
LABELS = "label", "labels", "target", "targets", "y"
Collate = Callable[[Sequence[Any]], Any]
Names = tuple[str, ...]
"""The network's argument for each column, or "" for the label. Empty if the columns are passed by position."""


@dataclass(frozen=True, slots=True)
class PlainBatch:
    """The columns that the network and the loss get."""

    columns: Sequence[Array]
    names: Names
    is_random: bool
    """Whether `transform` or `collate` drew random numbers that cannot be reproduced."""


class Indexed:
    """Plain indexing of a dataset that is not a pipeline."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._columns = _find_columns(dataset)

    def __len__(self) -> int:
        return len(self._columns[0] if self._columns else self._dataset)

    def __getitem__(self, index: int) -> Any:
        if not self._columns:
            return self._dataset[index]
        values = tuple(column[index] for column in self._columns)
        if isinstance(self._dataset, Mapping):
            return dict(zip(map(str, self._dataset), values, strict=True))
        return values if isinstance(self._dataset, tuple | list) else values[0]


class ProgramData:
    """The training or the evaluation data of a program."""

    def __init__(self, program: Program, seed: int, *, is_training: bool) -> None:
        evaluation = None if is_training else program.evaluate
        self.dataset = program.dataset if evaluation is None else evaluation.dataset
        self.indexed = None if is_pipeline(self.dataset) else Indexed(self.dataset)
        self._given = _find_sources(self.dataset, is_training=is_training)
        self.sources = {name: None if is_pipeline(each) else Indexed(each) for name, each in self._given.items()}
        """The named sources of what `ctx.mixture` returns, with None for a pipeline."""
        self.name = Reason.of("conformance_training_set" if is_training else "conformance_evaluation_set")
        self._network = program.network
        self._seed = seed if is_training else 0
        self._transform = program.transform if is_training else None
        evaluation_collate = None if evaluation is None else evaluation.collate
        self._collate: Collate = evaluation_collate or program.collate or _stack
        self._has_label = program.loss is not None
        self._is_training = is_training
        self._is_inherited = evaluation is not None and evaluation.collate is None and program.collate is not None
        self._unmixes: bool | None = None

    def read(self, job: FedBatch) -> PlainBatch:
        """Return the batch that the program makes of a micro-batch's samples. Begin with the first micro-batch."""
        if operations := list_batch_operations(self.dataset):
            return self._read_pipeline_batch(operations, job)
        items = []
        is_random = False
        for position, (index, (indexed, row)) in enumerate(zip(job.ids, self._locate(job), strict=True)):
            seed_sample(self._seed, job.epoch, index)
            if indexed is None:
                values = unpack_columns(job.rows[position])
                item = tuple(values) if len(values) > 1 else values[0]
            else:
                item = indexed[row]
            item, has_drawn = self._apply_transform(item, job.epoch, index)
            items.append(item)
            is_random |= has_drawn and indexed is None
        if self._is_inherited and self._unmixes is None:
            self._unmixes = _mixes_samples(self._collate, items)
        seed_sample(self._seed, job.epoch, job.ids[0], len(job.ids))
        before = digest_global_generators()
        batch = self._collate_unmixed(items) if self._unmixes else self._collate(items)
        has_drawn = not self._unmixes and digest_global_generators() != before
        # In the job, a pipeline's own operators advance the generators first, and an evaluation may unmix a batch.
        is_random |= has_drawn and self._is_inherited
        columns, names = self._bind(batch)
        return PlainBatch([np.asarray(column) for column in columns], names, is_random)

    def _read_pipeline_batch(self, operations: Sequence[Any], job: FedBatch) -> PlainBatch:
        """Run the pipeline's batch operations in MindSpore. The survey cannot store rows that have dicts."""
        columns = None
        before = digest_global_generators()
        if not any("O" in column.dtype for row in job.rows for column in row):
            columns = run_batch_operations(operations, [*map(unpack_columns, job.rows)])
        is_random = columns is None or digest_global_generators() != before
        return PlainBatch(columns or unpack_columns(job.columns), (), is_random)

    def _locate(self, job: FedBatch) -> list[tuple[Indexed | None, int]]:
        """Return the dataset and index of each sample. The job says which of a mixture's samples a position means."""
        if not job.origins:
            return [(self.indexed, index) for index in job.ids]
        for name, _, row in job.origins:
            if has_prefetch(self._given[name]):
                self._given[name].prefetch([row])
        return [(self.sources[name], row) for name, _, row in job.origins]

    @property
    def is_unsearchable(self) -> bool:
        """Whether it is too large or too remote to search for samples that it shares with another dataset."""
        return bool(self.sources) or is_token_dataset(self.dataset)

    def _collate_unmixed(self, items: Sequence[Any]) -> Any:
        batches = [self._collate([_copy_arrays(item), _copy_arrays(item)]) for item in items]
        columns = [[column[0] for column in each] for each in zip(*map(_list_arrays, batches), strict=True)]
        return dict(zip(batches[0], columns, strict=True)) if isinstance(batches[0], Mapping) else columns

    def _apply_transform(self, item: Any, epoch: int, index: int) -> tuple[Any, bool]:
        """Return the transformed sample, and whether that was random. User code may write into its argument."""
        if self._transform is None:
            sample = item if self._collate is _stack else _copy_arrays(item)
            return sample, False
        rng = np.random.Generator(np.random.Philox(key=np.array([self._seed ^ (epoch << 32), index], np.uint64)))
        before = digest_global_generators(), repr(rng.bit_generator.state)
        item = self._transform(_copy_arrays(item), rng)
        return item, before != (digest_global_generators(), repr(rng.bit_generator.state))

    def _bind(self, batch: Any) -> tuple[list[Any], Names]:
        """Match named columns to the arguments of `construct`, in their order. The label comes last."""
        if not isinstance(batch, Mapping):
            return list_values(batch), ()
        arguments = inspect.signature(self._network.construct).parameters.values()
        variadic = inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD
        names = [item.name for item in arguments if item.name in batch and item.kind not in variadic]
        if not names:
            return list(batch.values()), ()
        others = [name for name, column in batch.items() if name not in names and _is_numeric(column)]
        if self._has_label and others:
            return [batch[name] for name in (*names, others[-1])], (*names, "")
        optional = [item.name for item in arguments if item.name in names and item.default is not item.empty]
        labels = [name for name in optional if name in LABELS]
        may_withhold_label = self._has_label or not self._is_training
        if may_withhold_label and labels and names[-1] not in LABELS:
            names.append(names.pop(names.index(labels[-1])))
        if self._has_label:  # the loss gets the last column in any case
            return [batch[name] for name in names], (*names[:-1], "")
        return [batch[name] for name in names], tuple(names)


def compare_batch(source: ProgramData, job: FedBatch, plain: PlainBatch) -> Reason | None:
    """Return the difference between a micro-batch of the job and the program's own, if there is one."""
    columns = unpack_columns(job.columns)
    if len(columns) != len(plain.columns):
        names = ", ".join(filter(None, plain.names)) or "-"
        counts = {"job": len(columns), "plain": len(plain.columns)}
        return Reason.of(Code.CONFORMANCE_COLUMNS, dataset=source.name, names=names, **counts)
    for number, (own, other) in enumerate(zip(columns, plain.columns, strict=True)):
        if not plain.is_random and not _are_close(own, other):
            place = {"column": number + 1, "sample": job.ids[0], "epoch": job.epoch + 1}
            return Reason.of(Code.CONFORMANCE_BATCH, dataset=source.name, **place)
    return None


def compare_prompts(source: ProgramData, job: FedBatch) -> Reason | None:
    """Return a difference unless the ids of each generated sample, in the first column, begin with its prompt."""
    rollouts = source.dataset
    for index, ids in zip(job.ids, unpack_columns(job.columns)[0], strict=True):
        prompt = rollouts.text.train[index // rollouts.group_size].ids
        if not np.array_equal(ids[: len(prompt)], prompt):
            return Reason.of(Code.CONFORMANCE_BATCH, dataset=source.name, column=1, sample=index, epoch=job.epoch + 1)
    return None


def _mixes_samples(collate: Collate, items: Sequence[Any]) -> bool:
    """Return whether `collate` is random only in how it mixes samples, as mixup is. An evaluation must not mix."""
    if len({tuple(map(np.shape, list_values(item))) for item in items}) > 1:
        return False
    mixed = _collate_with_seeds(collate, items, 4)
    if all(_are_equal(mixed[0], batch) for batch in mixed):
        return False
    try:
        alone = _collate_with_seeds(collate, [items[0]] * len(items), SEEDS)
        pairs = [_collate_with_seeds(collate, [item, item], 1)[0] for item in items]
    except (ValueError, IndexError, AssertionError):  # it needs different samples, or a full batch
        return False
    if _list_rows(mixed) <= _list_rows(pairs):  # it only picks other samples, such as negatives
        return False
    has_same_shapes = [column.shape for column in alone[0]] == [column.shape for column in mixed[0]]
    return has_same_shapes and all(_are_equal(alone[0], batch) for batch in alone)


def _collate_with_seeds(collate: Collate, items: Sequence[Any], count: int) -> list[list[Array]]:
    batches = []
    for seed in range(count):
        seed_sample(seed)
        batches.append(_list_arrays(collate(list(map(_copy_arrays, items)))))
    return batches


def _list_rows(batches: Sequence[Sequence[Array]]) -> set[bytes]:
    return {np.asarray(row).tobytes() for batch in batches for column in batch for row in column}


def _list_arrays(batch: Any) -> list[Array]:
    return [np.asarray(column) for column in list_values(batch)]


def _are_equal(one: Sequence[Array], other: Sequence[Array]) -> bool:
    """Return whether two batches are equal up to a few rounding errors."""
    pairs = zip(one, other, strict=True)
    return all(
        x.shape == y.shape and (np.allclose(x, y, 1e-6, 1e-7) if x.dtype.kind == "f" else np.array_equal(x, y))
        for x, y in pairs
    )


def _are_close(job: Array, plain: Array) -> bool:
    """Kernels in user code may round differently on another CPU thread count or alignment."""
    if job.shape != plain.shape:
        return False
    if job.dtype.kind != "f":
        return bool(np.array_equal(job, plain))
    largest = np.abs(job[np.isfinite(job)]).max(initial=0)
    return np.allclose(job, plain.astype(job.dtype), rtol=0, atol=1e-4 * largest, equal_nan=True)


def _find_sources(dataset: Any, *, is_training: bool) -> Mapping[str, Any]:
    """Return the datasets that the program passed to `ctx.mixture`. A token dataset is trained as a mixture of one."""
    if isinstance(dataset, Combined):
        return dataset.given
    return {LONE_SOURCE: dataset} if is_training and is_token_dataset(dataset) else {}


def _find_columns(dataset: Any) -> list[Any]:
    """Return the columns of a dataset that consists of columns."""
    if isinstance(dataset, Mapping):
        return [_convert_column(column) for column in dataset.values()]
    if _is_array(dataset):
        return [_convert_column(dataset)]
    if not isinstance(dataset, tuple | list):
        return []
    is_tuple = isinstance(dataset, tuple)
    if not all(_is_array(part) or (is_tuple and isinstance(part, list)) for part in dataset):
        return []
    is_array_tuple = is_tuple and all(isinstance(part, np.ndarray) for part in dataset)
    has_columns = is_array_tuple or len(dataset) <= len(dataset[0])
    return [_convert_column(column) for column in dataset] if has_columns else []


def _is_array(value: Any) -> bool:
    is_typed = hasattr(value, "dtype") or hasattr(value, "to_numpy")
    return is_typed and bool(getattr(value, "shape", ())) and hasattr(value, "__getitem__")


def _convert_column(column: Any) -> Any:
    """Return tensors as arrays, and lists and tables of numbers as arrays with 32-bit types."""
    if hasattr(column, "asnumpy"):
        return column.asnumpy()
    if not isinstance(column, list) and not hasattr(column, "to_numpy"):
        return column
    try:
        array = np.asarray(column) if isinstance(column, list) else column.to_numpy()
    except ValueError:  # rows of different lengths
        return column
    if array.dtype == np.float64:
        return array.astype(np.float32)
    if array.dtype == np.int64 and np.array_equal(array.astype(np.int32), array):
        return array.astype(np.int32)
    return column if isinstance(column, list) and array.dtype.kind in "OUS" else array


def _is_numeric(column: Any) -> bool:
    first = column[0] if isinstance(column, list) and column else column
    return np.asarray(first).dtype.kind not in "OUS"


def _copy_arrays(item: Any) -> Any:
    if type(item) in (tuple, list):
        return type(item)(map(_copy_arrays, item))
    if isinstance(item, dict):
        return {name: _copy_arrays(value) for name, value in item.items()}
    return copy.copy(item) if isinstance(item, np.ndarray) else item


def _stack(items: Sequence[Any]) -> Any:
    """Group samples by column. Only the columns that are used become arrays."""
    if isinstance(items[0], Mapping):
        return {name: [_convert_tensor(item[name]) for item in items] for name in items[0]}
    return [list(map(_convert_tensor, column)) for column in zip(*map(list_values, items), strict=True)]


def _convert_tensor(value: Any) -> Any:
    return value.asnumpy() if hasattr(value, "asnumpy") else value
