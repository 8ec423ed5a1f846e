"""The training data of an elastic script: the batches that each of its workers would read under msrun.

The script builds the pipeline of worker 0. The other workers get copies of it with their own shard ids.
"""

import copy
import hashlib
import math
import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import mindspore.dataset as ds
import numpy as np
from mindspore.dataset.engine import datasets as operations

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data import samplers
from workers.data.batching import count_batches
from workers.data.digests import data_digest
from workers.data.feed import Feed
from workers.data.nodes import DrawNode, Rows, SubsetNode, WorkerNode
from workers.data.order import map_permutation
from workers.data.pipeline import Pipeline, split_at_batch
from workers.data.seeding import preserving_generators, seed_sample
from workers.data.sequential import SequentialSource
from workers.data.sources import Row, Source, is_generated, open_unsharded
from workers.data.structure import (
    Need,
    Order,
    Scope,
    TreeBuilder,
    has_random_order,
    may_run_python,
    walk,
)
from workers.numerics.sampling import Ids, permutation
from workers.program import Program

GLOBAL_SHUFFLE_FLAG = 2
BLOCK_VARIABLE = "MS_DEV_MINDRECORD_SHARD_BY_BLOCK"
FUNCTION_OPTIONS = "per_batch_map", "operations"
Attribute = tuple[str, str]
"""The class of a Python sampler, and the name of one of its integers."""


@dataclass(frozen=True, slots=True)
class WorkerSummary:
    """What shows whether a worker reads the data that Muster gives it."""

    digest: str
    attributes: dict[Attribute, int]


class ScriptPipeline(Pipeline):
    """The pipelines of all workers as one dataset, which has the first batch of each, then the second, and so on."""

    is_even = True

    def __init__(self, worker_pipelines: Sequence[Any], seed: int) -> None:
        """Workers that read the whole dataset have the same pipeline."""
        super().__init__(worker_pipelines[0])
        self.worker_pipelines = worker_pipelines
        self.forms_batches = True
        self.batch_size = int(self._batches[0].batch_size) if self._batcher else 1
        self._seed = seed
        self._shuffle = False
        self._repeats = math.prod(
            abs(each.count) for each in self._batches if isinstance(each, operations.RepeatDataset)
        )

    @staticmethod
    def _split(dataset: Any) -> tuple[Any, list[Any]]:
        """Without a final batch(), the rows are batches already."""
        root, above = split_at_batch(dataset)
        if above:
            return root, above
        while isinstance(root, operations.RepeatDataset):
            above.append(root)
            root = root.children[0]
        return root, above

    @cached_property
    def _builders(self) -> dict[Any, TreeBuilder]:
        pipelines = dict.fromkeys(self.worker_pipelines)
        return {each: TreeBuilder(_find_top(each), self._seed, False, self._open) for each in pipelines}

    @cached_property
    def _builder(self) -> TreeBuilder:
        return self._builders[self.original]

    @cached_property
    def _rows(self) -> Rows:
        need = Need(Order.EXACT, Scope.EPOCH, self._repeats)
        trees = {each: builder.build(self._split(each)[0], need) for each, builder in self._builders.items()}
        parts = [self._reorder(trees[each], worker) for worker, each in enumerate(self.worker_pipelines)]
        multiple = self.batch_size if self.drops_remainder else 1
        if len(lengths := sorted({len(rows) - len(rows) % multiple for rows in parts})) > 1:
            raise ProgramError(Reason.of("elastic_uneven_shards", least=lengths[0], most=lengths[-1]))
        return WorkerNode([SubsetNode(rows, range(lengths[0])) for rows in parts], self.batch_size)

    def _open(self, dataset: Any) -> Source:
        """Open a source with an index once for all workers. MindSpore reads each shard of any other."""
        if not isinstance(dataset, operations.MappableDataset):
            return SequentialSource(dataset, interleaves=not dataset.is_shuffled())
        if not dataset.opened:
            dataset.opened.append(open_unsharded(dataset))
        return dataset.opened[0]  # type: ignore[no-any-return]

    def _reorder(self, rows: Rows, worker: int) -> Rows:
        """Give each reader of the whole dataset an order of its own, and apply a shuffle() that follows batch()."""
        seed = self._seed + worker
        length = len(rows)
        has_sampler_order = any(isinstance(each, ds.Sampler | ds.PKSampler) for each in _list_samplers(self._root))
        if worker and len(self._builders) == 1 and has_random_order(self._root) and not has_sampler_order:
            rows = DrawNode(rows, length, lambda epoch: map_permutation(seed, epoch, length))
        if any(isinstance(each, operations.ShuffleDataset) for each in self._batches):
            rows = DrawNode(rows, length, partial(_shuffle_batches, length, self.batch_size, seed))
        return rows

    @property
    def seed(self) -> int:
        """The seed of mindspore.dataset at the training call."""
        return self._seed

    @property
    def is_endless(self) -> bool:
        """Whether it ends with a repeat() without a count."""
        return any(isinstance(each, operations.RepeatDataset) and each.count < 0 for each in self._batches)

    @property
    def runs_user_code(self) -> bool:
        """Whether Python code, which could keep state, takes part in selecting or reading the rows."""
        has_sampler = any(isinstance(each, ds.Sampler) for each in _list_samplers(self._root))
        has_functions = any(getattr(each, name, None) for each in self._batches for name in FUNCTION_OPTIONS)
        return has_sampler or has_functions or may_run_python(self._root)

    def list_sources(self) -> list[Source]:
        """Return the distinct sources of all workers' pipelines."""
        return list(dict.fromkeys(source for each in self._builders.values() for source in each.sources.values()))

    def _number_batch(self, first: int, epoch: int, seed: int) -> int:
        return first // (len(self.worker_pipelines) * self.batch_size)

    def form_batch(self, rows: Sequence[Row], first: int, epoch: int, seed: int) -> tuple[Any, ...]:
        """See Pipeline. The columns' names are forgotten, since `Model.train` passes them by position."""
        batch = super().form_batch(rows, first, epoch, seed)
        self.orders.clear()
        return batch

    def configure(self, **options: Any) -> None:
        """Do nothing: the script has decided how its data is read."""

    def count_pass_steps(self) -> int:
        """Return the batches of one worker in one pass, which is an epoch of the job."""
        rows = len(self) // len(self.worker_pipelines)
        return count_batches(self._batches[0], rows) if self._batcher else rows

    def count_steps(self) -> int:
        """Return the batches of one worker in one of the script's epochs."""
        return self._repeats * self.count_pass_steps()


@dataclass(frozen=True, slots=True)
class WorkerData:
    """A program's dataset, of which micro-batch `w` of each step is the batch of worker `w`."""

    dataset: ScriptPipeline
    batch_size: int
    batch_count: int
    """The batches of one worker in one of the script's epochs."""
    notes: tuple[Reason, ...] = ()


def divide_data(pipeline: Any, workers: int, where: Reason, ask_last: Callable[[], WorkerSummary]) -> WorkerData:
    """Take the pipeline of worker 0, which the script passes to `Model.train` at `where`.

    `ask_last` runs the script as the last worker, which is needed only if MindSpore does not shard every source.
    """
    seed = int(ds.config.get_seed())
    try:
        with preserving_generators():
            copies = _copy_for_workers(_copy_checked(pipeline), workers, seed, ask_last)
            dataset = ScriptPipeline(copies, seed)
            steps = dataset.count_steps()
            if steps != (wanted := pipeline.get_dataset_size()):
                if any(getattr(each, "class_indexing", None) for each in _list_operations(pipeline)):
                    raise ProgramError(Reason.of("elastic_omitted_classes", found=steps, wanted=wanted))
                raise ProgramError(Reason.of("elastic_other_length", found=steps, wanted=wanted))
    except ProgramError as error:
        raise ProgramError(Reason.of("elastic_data", where=where, why=Reason.from_error(error))) from error
    is_unsharded = len(set(copies)) < workers
    notes = (Reason.of("elastic_unsharded", where=where, workers=workers),) if is_unsharded else ()
    return WorkerData(dataset, dataset.batch_size, steps, notes)


def _copy_for_workers(pipeline: Any, workers: int, seed: int, ask_last: Callable[[], WorkerSummary]) -> list[Any]:
    sharded = [_is_sharded(each, workers) for each in _list_operations(pipeline) if not each.children]
    ranks = _find_ranks(pipeline, workers - 1, ask_last()) if workers > 1 and not all(sharded) else set()
    if any(sharded) or ranks:
        return [_copy_for_worker(pipeline, worker, ranks, seed) for worker in range(workers)]
    return [_copy_for_worker(pipeline, 0, ranks, seed)] * workers


def summarize_worker(pipeline: Any, worker: int) -> WorkerSummary:
    """Summarize the pipeline that the script has built as this worker."""
    pipeline = _copy_checked(pipeline)
    return WorkerSummary(_digest_worker(pipeline, worker, ()), _read_attributes(pipeline))


def _find_ranks(pipeline: Any, last: int, theirs: WorkerSummary) -> set[Attribute]:
    """Return the samplers' attributes that grow with the rank. Raise ProgramError unless only these divide the data."""
    ranks = {key for key, value in _read_attributes(pipeline).items() if theirs.attributes.get(key) == value + last}
    if _digest_worker(pipeline, last, ranks) != theirs.digest:
        raise ProgramError(Reason.of("elastic_own_shards", worker=last))
    return ranks


def _digest_worker(pipeline: Any, worker: int, ranks: Collection[Attribute]) -> str:
    """Digest a worker's samples and first batch under a fixed seed, since many scripts add the rank to theirs."""
    dataset = ScriptPipeline([_copy_for_worker(pipeline, worker, ranks, 0)], 0)
    feed = Feed(dataset, Program(None, list, dataset), 0)
    batch = feed.fetch(np.arange(min(dataset.batch_size, feed.length)), 0).arrays
    seed_sample(0)
    return f"{data_digest(feed, 0)} {hashlib.sha256(b''.join(array.tobytes() for array in batch)).hexdigest()}"


def _read_attributes(pipeline: Any) -> dict[Attribute, int]:
    owners = (samplers.unwrap(each) for each in _list_samplers(pipeline) if isinstance(each, ds.Sampler))
    items = ((type(owner).__name__, *item) for owner in owners for item in getattr(owner, "__dict__", {}).items())
    return {(kind, name): value for kind, name, value in items if type(value) is int}


def _is_sharded(source: Any, workers: int) -> bool:
    """Return whether MindSpore shards a source. Raise ProgramError unless that is the first of `workers` shards."""
    is_mappable = isinstance(source, operations.MappableDataset)
    chain = [each for each in samplers.list_samplers(source) if isinstance(each, ds.DistributedSampler)]
    parts = [(each.num_shards, each.shard_id) for each in (chain if is_mappable else [source]) if each.num_shards > 1]
    if parts and parts != [(workers, 0)]:
        raise ProgramError(Reason.of("elastic_other_shards", count=parts[-1][0], shard=parts[-1][1], workers=workers))
    return bool(parts)


def _copy_tree(dataset: Any, change: Callable[[Any], None]) -> Any:
    """Return a pipeline with copies of all operations, each of which `change` may modify."""
    own = copy.copy(dataset)
    own.children = [_copy_tree(child, change) for child in dataset.children]
    own.parent = []
    own.dataset_size = None
    change(own)
    return own


def _copy_checked(pipeline: Any) -> Any:
    """Return a copy whose further copies share the `opened` sources. Raise ProgramError for unsupported options."""

    def change(own: Any) -> None:
        own.opened = []
        has_shards = any(isinstance(each, ds.DistributedSampler) and each.num_shards > 1 for each in vars(own).values())
        if own.children and has_shards:
            raise ProgramError(Reason.of("elastic_data_option", option="concat().use_sampler(DistributedSampler)"))
        if getattr(own, "num_padded", 0):
            raise ProgramError(Reason.of("elastic_data_option", option="padded_sample"))
        if _is_sharded_by_block(own):
            raise ProgramError(Reason.of("elastic_data_option", option=f"{BLOCK_VARIABLE}=True with shuffle=False"))
        if own.get_init_step():
            raise ProgramError(Reason.of("elastic_data_option", option="set_init_step()"))

    return _copy_tree(pipeline, change)


def _is_sharded_by_block(source: Any) -> bool:
    """Return whether each worker reads consecutive rows. After a shuffle, either division gives it random rows."""
    is_enabled = isinstance(source, ds.MindDataset) and os.environ.get(BLOCK_VARIABLE, "").lower() == "true"
    return is_enabled and source.is_sharded() and not has_random_order(source)


def _copy_for_worker(pipeline: Any, worker: int, ranks: Collection[Attribute], seed: int) -> Any:
    """Return a worker's pipeline. It shuffles all rows where the script shuffles only files or parts."""

    def change(own: Any) -> None:
        if isinstance(own, operations.MappableDataset) and not is_generated(own):
            own.sampler = _copy_sampler(own.sampler, worker, ranks, seed)
        elif not own.children and not is_generated(own):
            own.shard_id = worker if own.is_sharded() else 0
            own.shuffle_flag = GLOBAL_SHUFFLE_FLAG if own.is_shuffled() else 0

    return _copy_tree(pipeline, change)


def _copy_sampler(sampler: Any, worker: int, ranks: Collection[Attribute], seed: int) -> Any:
    if sampler is None:
        return None
    own = copy.copy(sampler)
    own.child_sampler = _copy_sampler(sampler.get_child(), worker, ranks, seed)
    if isinstance(own, ds.DistributedSampler) and own.num_shards > 1:
        own.__class__ = samplers.WorkerShard
        own.shard_id = worker
    if isinstance(own, ds.DistributedSampler):
        own.seed = seed
    if isinstance(own, ds.DistributedSampler | ds.RandomSampler) and own.shuffle != ds.Shuffle.FALSE:
        own.shuffle = ds.Shuffle.GLOBAL
    for name in (name for kind, name in ranks if kind == samplers.name_sampler(sampler)):
        if samplers.unwrap(own) is not own:
            own.sampler = copy.copy(own.sampler)
        vars(samplers.unwrap(own))[name] += worker
    return own


def _find_top(pipeline: Any) -> Any:
    """Return the pipeline without a final repeat(), which may be endless."""
    while isinstance(pipeline, operations.RepeatDataset):
        pipeline = pipeline.children[0]
    return pipeline


def _list_operations(pipeline: Any) -> list[Any]:
    return list(walk(_find_top(pipeline)))


def _list_samplers(pipeline: Any) -> list[Any]:
    return [sampler for each in _list_operations(pipeline) for sampler in samplers.list_samplers(each)]


def _shuffle_batches(length: int, size: int, seed: int, epoch: int) -> Ids:
    """Return positions that put the full batches in a random order. A short batch stays last."""
    positions = np.arange(length)
    full = positions[: length - length % size].reshape(-1, size)
    full[...] = full[permutation(seed, epoch, len(full))]
    return positions
