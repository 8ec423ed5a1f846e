"""What the structure of a `mindspore.dataset` pipeline says about the comparisons that apply to its rows."""

import copy
import re
from collections.abc import Iterator, Sequence
from itertools import combinations
from typing import Any
from unittest.mock import Mock

import mindspore.dataset as ds
from mindspore.dataset.engine import datasets as nodes
from mindspore.dataset.transforms.transforms import TensorOperation

ANNOTATION = re.compile(r"mask|label|seg|target|depth|annot|(?<![a-z])gt(?![a-z])", re.IGNORECASE)
BATCHES = nodes.BatchDataset, nodes.PaddedBatchDataset
COLUMN_OPERATIONS = nodes.MapDataset, nodes.RenameDataset, nodes.ProjectDataset
MIXING = ds.vision.MixUp, ds.vision.MixUpBatch, ds.vision.CutMixBatch
EXCHANGEABLE_SAMPLERS = (
    ds.SequentialSampler,
    ds.RandomSampler,
    ds.SubsetSampler,
    ds.SubsetRandomSampler,
    ds.WeightedRandomSampler,
)
"""The samplers whose choice in the job is one that MindSpore makes with some seed."""


def prepare(dataset: Any) -> Any:
    """Remove the final batch() and shuffle(), which the job spec overrides, and use threads instead of processes."""
    if operations := list_batch_operations(dataset):
        dataset = operations[0].children[0]
    while isinstance(dataset, nodes.BatchDataset | nodes.ShuffleDataset) or _is_single_repeat(dataset):
        dataset = dataset.children[0]
    for node in walk(dataset):
        del node.parent[1:]  # MindSpore refuses a node with two consumers, even if only one of them is iterated
        if hasattr(node, "python_multiprocessing"):
            node.python_multiprocessing = False
        if isinstance(node, ds.GeneratorDataset):  # the workers of a map() decide which numbers its operators draw
            node.num_parallel_workers = 1
    return dataset


def list_batch_operations(dataset: Any) -> list[Any]:
    """Return the last batch operation and those after it, unless they only stack samples."""
    found = [dataset]
    while isinstance(found[0], (*COLUMN_OPERATIONS, nodes.ShuffleDataset, nodes.RepeatDataset)):
        found.insert(0, found[0].children[0])
    kinds = (*COLUMN_OPERATIONS, nodes.PaddedBatchDataset)
    has_changes = any(isinstance(node, kinds) or getattr(node, "per_batch_map", None) for node in found)
    return found if isinstance(found[0], BATCHES) and has_changes else []


def run_batch_operations(operations: Sequence[Any], rows: Sequence[Sequence[Any]]) -> list[Any] | None:
    """Return MindSpore's batch of some rows, or None if it depends on BatchInfo or on a random operator."""
    info = Mock(**{"get_epoch_num.return_value": 0, "get_batch_num.return_value": 0})
    dataset = ds.GeneratorDataset([*map(tuple, rows)], prepare(operations[-1]).get_col_names(), shuffle=False)
    for operation in (each for each in operations if isinstance(each, (*BATCHES, *COLUMN_OPERATIONS))):
        own = copy.copy(operation)
        own.children = [dataset]
        own.parent = []
        own.python_multiprocessing = False
        if isinstance(own, BATCHES):
            own.batch_size = len(rows)
        if (function := getattr(own, "per_batch_map", None)) is not None:
            own.per_batch_map = lambda *columns, function=function: function(*columns[:-1], info)
        dataset = own
    [batch] = dataset.create_tuple_iterator(num_epochs=1, output_numpy=True)
    operators = [item for node in operations for item in getattr(node, "operations", ())]
    return None if info.method_calls or is_random(operators) else batch


def is_random(operators: Sequence[Any]) -> bool:
    """Return whether one of MindSpore's own operators among these draws random numbers."""
    return any(_describe_random(operators)) or any(isinstance(item, MIXING) for item in operators)


def find_dropped_multiple(dataset: Any) -> int:
    """Return the size of a `batch()` with `drop_remainder`, or 1."""
    batches = (node for node in walk(dataset) if isinstance(node, BATCHES) and node.drop_remainder)
    return next((node.batch_size for node in batches if isinstance(node.batch_size, int)), 1)


def is_fixed_part(dataset: Any, held_out: Any) -> bool:
    """Return whether this may be a part of a split. The job keeps its members, even if MindSpore reshuffles them."""
    everything = [*walk(dataset)]
    has_split_sampler = any(len(_list_samplers(node)) > 1 for node in everything)
    is_cut = any(map(_is_cut, everything)) and any(map(_is_cut, walk(held_out)))
    has_split_shuffle = any(getattr(node, "reshuffle_each_epoch", None) is False for node in everything)
    has_skip = any(isinstance(node, nodes.SkipDataset) for node in everything)
    return has_split_sampler or has_split_shuffle or has_skip or is_cut


def has_arbitrary_members(dataset: Any) -> bool:
    """Return whether the job may choose or zip rows that MindSpore chooses with no seed.

    MindSpore shuffles within a buffer and interleaves files, but the job permutes all rows and reads files in order.
    """
    everything = [*walk(dataset)]
    if any(_is_cut(node) and node.children[0].is_shuffled() for node in everything):
        return True
    if any(type(sampler) not in EXCHANGEABLE_SAMPLERS for node in everything for sampler in _list_samplers(node)):
        return True
    files = [node for node in everything if not node.children and _has_own_order(node)]
    depends_on_order = any(_is_cut(node) or isinstance(node, nodes.ZipDataset) for node in everything)
    return bool(files) and (depends_on_order or any(map(_is_sampled, files)))


def has_builtin_operators(dataset: Any) -> bool:
    """Return whether a `map()` has one of MindSpore's own operators."""
    maps = (node for node in walk(dataset) if isinstance(node, nodes.MapDataset))
    return any(type(item).__module__.startswith("mindspore.") for node in maps for item in node.operations)


def has_independent_draws(dataset: Any) -> bool:
    """Return whether the job may draw separately for `map()` calls that MindSpore correlates through its one seed.

    The job pairs only equal operators, and not those on contrastive views. Only its name tells a mask from a view.
    """
    maps = (node for node in walk(dataset) if isinstance(node, nodes.MapDataset))
    random = [(node, found) for node in maps if (found := set(_describe_random(node.operations)))]
    if len(random) < 2:
        return False
    if any(one.isdisjoint(other) for (_, one), (_, other) in combinations(random, 2)):
        return True
    columns = {name for node, _ in random for name in node.input_columns}.intersection(dataset.get_col_names())
    return not any(map(ANNOTATION.search, columns))


def _describe_random(operations: Any) -> Iterator[str]:
    for item in operations:
        name = type(item).__name__
        inner = getattr(item, "transforms", None)
        if isinstance(inner, list | tuple):
            yield from _describe_random(inner)
        draws = name.startswith("Random") or "Augment" in name or name.endswith(("CutOut", "Masking"))
        if isinstance(item, TensorOperation) and draws:
            yield f"{name}{vars(item)}"


def _has_own_order(source: Any) -> bool:
    return isinstance(source, ds.MindDataset) or not isinstance(source, nodes.MappableDataset)


def _is_sampled(source: Any) -> bool:
    samplers = _list_samplers(source)
    is_whole = all(type(item) in EXCHANGEABLE_SAMPLERS[:2] and not item.num_samples for item in samplers)
    return bool(getattr(source, "num_samples", None)) or len(samplers) > 1 or not is_whole


def _list_samplers(node: Any) -> list[Any]:
    samplers = []
    sampler = getattr(node, "sampler", None)
    while sampler is not None:
        samplers.append(sampler)
        sampler = getattr(sampler, "child_sampler", None)
    return samplers


def _is_cut(node: Any) -> bool:
    return isinstance(node, nodes.TakeDataset | nodes.SkipDataset)


def _is_single_repeat(node: Any) -> bool:
    return isinstance(node, nodes.RepeatDataset) and node.count == 1


def walk(node: Any) -> Iterator[Any]:
    """Yield a pipeline's operations, each before its inputs."""
    if isinstance(node, ds.Dataset):
        yield node
        for child in node.children:
            yield from walk(child)
